"""Tests of the choice of a profile: the given file, the user's own, the shipped one, or a new
measurement.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from drlctl.envs.make import load_shipped_profile
from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.experiments.profiles import files, profiling
from drlctl.experiments.profiles.files import choose_profile_path, find_pair, get_profile_path
from drlctl.runtime.errors import InvalidConfig, InvalidProfile
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.profiling.profile import Profile, save_profile
from tests.support.envs.profiles import make_profile
from tests.support.envs.recordings import OWN_SCENARIO

CONGESTED = load_scenario("congested")
SHIPPED = load_shipped_profile("digits-cnn")


@pytest.fixture(autouse=True)
def folder(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Path:
    """An empty current folder."""
    monkeypatch.chdir(tmp_path)
    return tmp_path


@pytest.mark.slow
def test_own_profiles_come_before_the_shipped_one(capsys: pytest.CaptureFixture[str]) -> None:
    """The shipped profile is used, with a note, until the user has measured one; a given file is
    used in any case.
    """
    assert find_pair(CONGESTED) == (CONGESTED, SHIPPED)
    assert "comes with drlctl" in capsys.readouterr().err
    own, given = (
        msgspec.structs.replace(make_profile(), measured_on=name) for name in ("own", "given")
    )
    save_profile(own, get_profile_path("digits-cnn"))
    assert find_pair(CONGESTED) == (CONGESTED, own)
    save_profile(given, Path("given.json"))
    assert find_pair(CONGESTED, path=Path("given.json")) == (CONGESTED, given)
    assert capsys.readouterr().err == ""


def test_a_profile_decides_the_model() -> None:
    """With another model's profile, requests use that model; MODEL must not contradict it."""
    save_profile(
        msgspec.structs.replace(SHIPPED, model="other", host_full_model_s=0.005), Path("other.json")
    )
    found = find_pair(CONGESTED, path=Path("other.json"))
    assert found is not None
    assert (found.scenario.model, found.scenario.workload.deadline_s) == ("other", 0.4)
    with pytest.raises(
        InvalidProfile,
        match=r"other.json is the profile of model 'other', but requests should use 'digits-cnn'",
    ):
        find_pair(CONGESTED, "digits-cnn", Path("other.json"))


def test_a_model_that_was_built_again_needs_a_new_profile(
    digits_model: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """A profile with a variant that the model no longer has is not used."""
    variants = {**SHIPPED.variants, "pruned": SHIPPED.variants["int8"]}
    path = get_profile_path("digits-cnn")
    save_profile(msgspec.structs.replace(SHIPPED, variants=variants), path)
    with pytest.raises(InvalidProfile, match=r"built again .*drlctl profile digits-cnn"):
        find_pair(CONGESTED, path=path)
    assert find_pair(CONGESTED) == (CONGESTED, SHIPPED)
    assert (
        "profiles/digits-cnn.json does not fit: model 'digits-cnn' was built again"
        in capsys.readouterr().err
    )


def test_a_users_model_is_built_before_its_profile_is_checked(
    digits_model: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """If the build after an update has other stages, the old profile is not used."""
    built: list[str] = []

    def build(name: str, progress: Progress) -> Path:
        built.append(name)
        return digits_model

    monkeypatch.setattr(files, "ensure_model", build)
    # This host's build has other weights.
    monkeypatch.setattr(files, "_has_results_of", lambda profile, directory: True)
    mine = msgspec.structs.replace(SHIPPED, model="mine", host_full_model_s=0.005)
    save_profile(
        msgspec.structs.replace(mine, exit_ends=tuple(end + 1 for end in SHIPPED.exit_ends)),
        get_profile_path("mine"),
    )
    assert find_pair(CONGESTED, "mine") is None
    assert choose_profile_path("mine", CONGESTED) == get_profile_path("mine")
    save_profile(mine, get_profile_path("mine"))
    assert find_pair(CONGESTED, "mine") is not None
    assert choose_profile_path("mine", CONGESTED) != get_profile_path("mine")
    assert set(built) == {"mine"}


@pytest.mark.slow
def test_a_missing_profile_is_measured_once(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """If no profile fits, one is measured and saved, and the next command finds it."""
    measured = []

    def measure(scenario: Scenario, progress: Progress) -> tuple[Profile, None]:
        measured.append(scenario)
        return make_profile(scenario), None

    monkeypatch.setattr(profiling, "profile_live", measure)
    assert find_pair(OWN_SCENARIO) is None
    for _ in range(2):
        assert profiling.ensure_pair(OWN_SCENARIO) == (OWN_SCENARIO, make_profile(OWN_SCENARIO))
    assert measured == [OWN_SCENARIO]
    printed = capsys.readouterr().err
    assert "does not fit: scenario 'mine' uses the real uplink" in printed
    assert "profile: profiles/digits-cnn.json, measured in 0 s" in printed


@pytest.mark.slow
def test_a_measurement_for_one_scenario_replaces_no_other(monkeypatch: pytest.MonkeyPatch) -> None:
    """If the model's profile lacks a measurement that a scenario needs, this scenario gets a
    profile of its own.
    """
    monkeypatch.setattr(
        profiling, "profile_live", lambda scenario, progress: (make_profile(scenario), None)
    )
    save_profile(SHIPPED, get_profile_path("digits-cnn"))
    assert profiling.ensure_pair(OWN_SCENARIO) == (OWN_SCENARIO, make_profile(OWN_SCENARIO))
    assert find_pair(OWN_SCENARIO) == (OWN_SCENARIO, make_profile(OWN_SCENARIO))
    assert find_pair(CONGESTED) == (CONGESTED, SHIPPED)
    assert sorted(path.name for path in Path("profiles").iterdir()) == [
        "digits-cnn.json",
        "digits-cnn.mine.json",
    ]


@pytest.mark.slow
def test_a_deadline_that_cannot_be_met_is_not_measured_again() -> None:
    """Another measurement would not help, so the command ends with the reason."""
    hasty = msgspec.structs.replace(
        CONGESTED, workload=msgspec.structs.replace(CONGESTED.workload, deadline_s=0.004)
    )
    with pytest.raises(InvalidConfig, match="no decision can meet the deadline"):
        profiling.ensure_pair(hasty)


def test_only_a_profile_with_much_steal_time_has_a_warning() -> None:
    unknown, little, much = (
        msgspec.structs.replace(SHIPPED, host_steal=steal).describe_steal()
        for steal in (None, 0.01, 0.2)
    )
    assert unknown == little == []
    assert "steal time was 20%" in " ".join(much)
