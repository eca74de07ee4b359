"""Tests of the profile that is made of a site's reported speeds and recorded requests."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import pytest
from msgspec.structs import replace

from drlctl.agents.device.pretrained import measure_reference, restrict_to_profile
from drlctl.controller.recorder import Recorded
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.speeds import TierSpeed
from drlctl.envs.scenario import load_scenario
from drlctl.runtime.artifacts.losses import Evidence
from drlctl.runtime.artifacts.manifest import ImageInput, load_manifest, write_manifest
from drlctl.runtime.messages import Breakdown, Outcome, Speed
from drlctl.runtime.node.features.reports import summarise_outcome
from drlctl.runtime.profiling.profile import LinkProfile, Profile
from drlctl.runtime.profiling.profiler import complete_reference
from drlctl.runtime.profiling.reference import (
    USUAL_OVERHEADS,
    build_manifest_profile,
    build_reference_profile,
)
from drlctl.site.releases import ReleaseFolder
from drlctl.workflows.site.site_profile import fit_to_requests
from tests.support.core.machines import tiny_manifest
from tests.support.envs.profiles import make_observation

REFERENCE = build_manifest_profile(tiny_manifest())
"""The model takes 31 ms on the host that built it."""
LOCAL = load_scenario("local")


def record_on_edge(compute_s: float = 0.062, **seen: object) -> Recorded:
    """A request on a site without a cloud.

    Its link has an overhead of 3 ms, and its device one of 5 ms.
    """
    transfer_s = 10_000 / 2e5 + make_observation().response_bytes / 2.5e6 + 2 * 0.04 + 0.003
    parts = Breakdown(
        decision_s=0.005, compute_s=(0.0, compute_s, 0.0), transfer_s=(transfer_s, 0.0)
    )
    decision = REFERENCE.list_tier_decisions("fp32")[1]
    outcome = Outcome(
        request_id=1,
        status="ok",
        latency_s=parts.total_s(),
        deadline_s=2.0,
        decision=decision,
        breakdown=parts,
        link_bytes=(10_000, 0),
    )
    return Recorded(
        at_s=0.0,
        device="camera",
        observation=make_observation(
            cloud__reachable=False, uplink__rate_bytes_per_s=2e5, uplink__delay_s=0.04, **seen
        ),
        speeds={
            "device": TierSpeed(Speed((("fp32", 20.0),), decoding=5.0)),
            "edge": TierSpeed(Speed((("fp32", 2.0),))),
        },
        memory_bytes={"device": 10**8, "edge": 10**9},
        reason="policy",
        digest="",
        ended=summarise_outcome(1, outcome),
        cost=0.0,
    )


def test_two_machines_have_their_speeds_link_memory_and_overheads() -> None:
    profile = fit_to_requests(REFERENCE, LOCAL, [record_on_edge()] * 12)
    assert [profile.machines[tier].full_model_s for tier in ("device", "edge")] == pytest.approx(
        [0.62, 0.062]
    )
    assert (profile.uplink, profile.has_cloud) == (
        LinkProfile(rate_bytes_per_s=2e5, delay_s=0.04),
        False,
    )
    assert profile.memory_bytes == {"device": 10**8, "edge": 10**9}
    assert msgspec.structs.astuple(profile.overheads) == pytest.approx(
        (0.005, 0.003, USUAL_OVERHEADS.wan_s)
    )


def test_requests_correct_a_speed_by_less_than_nodes_report_and_a_stall_does_not() -> None:
    profile = fit_to_requests(
        REFERENCE, LOCAL, [record_on_edge(0.069)] * 11 + [record_on_edge(1.5)]
    )
    assert [profile.machines[tier].full_model_s for tier in ("device", "edge")] == pytest.approx(
        [0.62, 0.069]
    )


def test_slow_encoding_does_not_slow_the_model_on_a_device_that_never_ran_it(
    digits_model: Path,
) -> None:
    reference = build_reference_profile(digits_model, ["jpeg75"])
    scenario = load_scenario("local", settings=['codecs=["jpeg75"]', 'lossy.always=["all"]'])
    decision = replace(reference.list_tier_decisions("fp32")[1], codec="jpeg75")
    request = record_on_edge()
    ended = replace(request.ended, decision=decision, busy_s=(0.3, 0.062, 0.0))
    profile = fit_to_requests(reference, scenario, [replace(request, ended=ended)] * 12)
    assert profile.speeds is not None
    assert profile.speeds[0].decoding > 5
    assert profile.speeds[0].get_slowdown("fp32") == pytest.approx(20)


@pytest.mark.parametrize("compute_s", [0.0, 1e9])
def test_absurd_times_give_a_profile_that_can_be_read(compute_s: float) -> None:
    profile = fit_to_requests(REFERENCE, LOCAL, [record_on_edge(compute_s)] * 12)
    assert msgspec.json.decode(msgspec.json.encode(profile), type=Profile) == profile


def test_images_have_the_recorded_size_and_their_decoding_gains_nothing_from_threads() -> None:
    request = record_on_edge(file_bytes=300_000)
    request.speeds["edge"] = TierSpeed(Speed((("fp32", 0.5),), speedup=2.0), num_cores=4)
    profile = fit_to_requests(
        build_manifest_profile(replace(tiny_manifest(), images=ImageInput(decode_s=0.002))),
        LOCAL,
        [request],
    )
    assert profile.input_bytes == 300_000
    assert profile.machines["edge"].cores.speedup == pytest.approx((2 + 31) / (2 + 15.5))


def test_the_profile_of_an_emulated_site_says_so() -> None:
    profile = fit_to_requests(REFERENCE, load_scenario("calm"), [record_on_edge()] * 12)
    assert (profile.machines["edge"].emulated, profile.real_links) == (True, ())


@pytest.mark.long
def test_the_folder_of_the_site_has_all_that_the_simulators_need(
    digits_model: Path, tmp_path: Path
) -> None:
    folder = ReleaseFolder(tmp_path)
    site_config = load_scenario("local", settings=['codecs=["int8", "jpeg20"]'])
    folder.path.mkdir()
    model_dir = folder.get_model_dir(folder.add_model(digits_model))
    profile = fit_to_requests(
        complete_reference(measure_reference(model_dir, site_config), model_dir),
        site_config,
        [record_on_edge()],
    )
    assert list(profile.variants) == ["fp32", "int8"]
    for info in profile.variants.values():
        assert info.batch_fixed_fraction is not None
        assert 0 < info.leakage[-1] < 1
        assert info.exit_taken
        codec = info.codecs["jpeg20"]
        assert codec.encode_s["device"][0] == pytest.approx(5 * codec.encode_s["edge"][0])
        assert codec.correct["test"][0][-1].count("1") < info.correct["test"][-1].count("1")

    assert min(profile.lookup_s, profile.thumbnail_s, profile.edge_lookup_s_per_byte) > 0
    decisions = build_cost_model(profile, restrict_to_profile(site_config, profile)).decisions
    assert {decision.codec for decision in decisions} == {"identity", "int8", "jpeg20"}


def test_a_codec_loses_the_responses_that_the_evidence_says(
    digits_model: Path, tmp_path: Path
) -> None:
    model_dir = shutil.copytree(digits_model, tmp_path / "model")
    evidence = Evidence(
        techniques=("jpeg75",), num_examples=98, num_changed=24, saved_time=0, saved_traffic=0
    )
    write_manifest(replace(load_manifest(model_dir), evidence={"jpeg75": evidence}), model_dir)
    info = build_reference_profile(model_dir, ["jpeg75"]).variants["fp32"]
    assert info.codecs["jpeg75"].correct["test"][0][-1].count("1") == pytest.approx(
        0.75 * info.correct["test"][-1].count("1"), abs=1
    )


def test_a_pause_in_every_third_request_slows_the_machine() -> None:
    """A quota of processor time causes such pauses."""
    profile = fit_to_requests(
        REFERENCE, LOCAL, [record_on_edge(0.06)] * 8 + [record_on_edge(0.3)] * 4
    )
    assert profile.machines["edge"].full_model_s == pytest.approx(0.12)
