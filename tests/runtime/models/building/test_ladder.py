"""Which resolutions a build drops, and which of the finer codecs it keeps."""

from __future__ import annotations

from drlctl.envs.lossy import DEFAULT_CODECS
from drlctl.envs.pairing import adopt_image_codecs
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.artifacts.losses import Evidence, select_image_codecs
from drlctl.runtime.models.building.ladder import find_useless_rungs


def measured(agreement: float, time: float = 1.0, num: int = 400) -> Evidence:
    return Evidence(
        techniques=(),
        num_examples=num,
        num_changed=round(num * (1 - agreement)),
        saved_time=1 - time,
        saved_traffic=0.0,
    )


def find_dropped(variants: dict[str, Evidence], *, are_named: bool = False) -> dict[str, str]:
    resolutions = [name for name in variants if "-" in name]
    return find_useless_rungs(variants, resolutions, () if are_named else resolutions)


def test_a_rung_gives_way_to_a_pair_unless_that_may_be_noise_or_the_user_has_named_it() -> None:
    def make(num: int) -> dict[str, Evidence]:
        points = {"int8": (0.95, 0.5), "int8-128": (0.55, 0.2), "int8-96": (0.5, 0.1)}
        return {name: measured(*point, num=num) for name, point in points.items()}

    assert find_dropped(make(400)) == {
        "int8-128": "taking turns between int8-96 and int8 agrees with the full model more often"
        " in the same time"
    }
    assert not find_dropped(make(20))
    assert not find_dropped(make(400), are_named=True)


def test_a_rung_below_the_line_stays_for_devices_that_have_no_time_for_the_next() -> None:
    points = {"int8": (0.95, 0.6), "int8-160": (0.62, 0.35), "int8-128": (0.55, 0.25)}
    variants = {name: measured(*point) for name, point in points.items()}
    assert list(find_dropped(variants | {"student": measured(0.48, 0.08)})) == ["int8-128"]


def test_a_rung_stays_if_it_pays_on_another_processor() -> None:
    """Here int8 gains nothing, so fp32 and the student beat int8-160. With VNNI they do not."""
    variants = {
        "int8": measured(0.8, 1.1),
        "int8-160": measured(0.69, 0.55),
        "student": measured(0.6, 0.1),
    }
    assert not find_dropped(variants)
    assert list(find_dropped(variants | {"int8-160": measured(0.61, 0.55)})) == ["int8-160"]


def test_a_rung_that_degradation_cannot_use_replaces_none() -> None:
    variants = {
        "int8": measured(0.95, 0.5),
        "int8-96": measured(0.4, 0.2),
        "int8-64": measured(0.3, 0.05),
    }
    assert list(find_dropped(variants)) == ["int8-64"]


def test_a_model_has_the_codecs_that_its_build_has_tested() -> None:
    older = {"jpeg75": measured(0.75), "webp30": measured(0.6)}
    assert select_image_codecs(older) == select_image_codecs(None) == ("jpeg75", "webp30")
    newer = older | {"webp75": measured(0.8), "jpeg90": measured(0.9), "int8": measured(0.9)}
    assert select_image_codecs(newer) == ("jpeg90", "jpeg75", "webp75", "webp30")


def test_a_scenario_with_the_default_codecs_gets_those_of_the_model() -> None:
    def adopt(evidence: dict[str, Evidence], *settings: str) -> tuple[str, ...]:
        scenario = adopt_image_codecs(load_scenario("camera", settings=settings), evidence)
        return scenario.techniques.image_codecs

    newer = {"webp75": measured(0.8)}
    assert adopt(newer) == ("jpeg75", "webp75", "webp30")
    assert not adopt_image_codecs(load_scenario("camera"), newer).forbids_camera
    assert adopt(newer, 'lossy.always=["jpeg20"]') == ("jpeg75", "webp75", "webp30", "jpeg20")
    assert adopt(newer, 'codecs=["jpeg75"]') == ("jpeg75",)
    assert adopt({"jpeg75": measured(0.75)}) == DEFAULT_CODECS
