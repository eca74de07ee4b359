"""Any scenario runs with any profile; a pair that does not fit is refused with the reason and a
command or key.
"""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.make import load_shipped_profile, resolve
from drlctl.envs.pairing import describe_stretch, pair, stretch_to_model
from drlctl.envs.scenario import Scenario, Techniques, load_scenario
from drlctl.runtime.core.topology import LinkConfig, TierConfig, Topology
from drlctl.runtime.errors import DrlctlError, InvalidConfig, InvalidProfile
from drlctl.runtime.profiling.profile import Profile
from tests.support.envs.profiles import make_profile, with_techniques

SHIPPED = load_shipped_profile("digits-cnn")
LINK = LinkConfig()


def device_s(profile: Profile) -> float:
    """Seconds of all fp32 stages on the device."""
    return sum(profile.variants["fp32"].stage_s["device"])


def slower_model(host_full_model_s: float = 0.0101) -> Profile:
    """A profile of another model, which this host runs in that time."""
    return msgspec.structs.replace(SHIPPED, model="big", host_full_model_s=host_full_model_s)


@pytest.mark.parametrize("name", ["congested", "calm", "cellular"])
def test_shipped_pairs_stay_as_they_are(name: str) -> None:
    """The shipped scenarios and profile have the same machines, so all their numbers stay."""
    assert resolve(name, None) == (load_scenario(name), SHIPPED)


def test_times_are_converted_to_the_scenario_s_machines() -> None:
    """The scenario `levels` has a device that takes 16 ms in place of 60 ms."""
    scenario, profile = resolve("levels", None)
    assert scenario == load_scenario("levels")
    assert device_s(profile) == pytest.approx(device_s(SHIPPED) * 16 / 60)
    assert profile.variants["int8"].head_s["edge"][0] == pytest.approx(
        SHIPPED.variants["int8"].head_s["edge"][0] * 4 / 10
    )
    assert pair(scenario, profile) == (scenario, profile)


def test_a_scenario_without_speeds_has_the_profile_s_machines() -> None:
    """Tiers are then as fast as in the profile, and emulated if they were."""
    scenario, profile = pair(
        Scenario(name="mine", topology=Topology(uplink=LINK, wan=LINK)), SHIPPED
    )
    assert profile == SHIPPED
    assert [
        tier.full_model_s
        for tier in (scenario.topology.device, scenario.topology.edge, scenario.topology.cloud)
    ] == [
        0.06,
        0.01,
        0.003,
    ]


def test_a_slowdown_counts_from_the_profiling_host() -> None:
    """A device with slowdown 20 takes 20 times as long as the host on which the profile was
    measured.
    """
    slow = Scenario(
        name="mine", topology=Topology(device=TierConfig(slowdown=20), uplink=LINK, wan=LINK)
    )
    _, profile = pair(slow, msgspec.structs.replace(SHIPPED, host_full_model_s=0.0015))
    assert device_s(profile) == pytest.approx(device_s(SHIPPED) * 0.030 / 0.060)
    with pytest.raises(
        InvalidProfile, match=r"topology.device.slowdown .*set topology.device.full_model_s"
    ):
        pair(slow, msgspec.structs.replace(SHIPPED, host_full_model_s=0.0))


def test_a_slower_model_stretches_the_scenario() -> None:
    """This host takes 10.1 ms for the model, and the cloud should take 3 ms, so all times are four
    times as long.
    """
    congested = load_scenario("congested")
    scenario, profile = pair(congested, slower_model())
    assert (scenario.model, scenario.topology.device.full_model_s, device_s(profile)) == (
        "big",
        0.24,
        pytest.approx(4 * device_s(SHIPPED)),
    )
    load, background = scenario.workload, scenario.background
    assert (load.deadline_s, load.rate_per_s, load.calm_s, background.burst_rate_per_s) == (
        0.8,
        12.5,
        2.4,
        30.0,
    )
    assert (
        scenario.objective.latency_per_s,
        scenario.objective.energy_per_joule,
        scenario.objective.miss,
    ) == (1.0, 0.05, 1.0)
    assert scenario.topology.uplink == congested.topology.uplink
    assert (
        "stretched by 4: deadline 0.8 s, 12.5 requests/s, 20 in bursts"
        in describe_stretch(congested, scenario)[0]
    )


def test_no_other_model_changes_the_load() -> None:
    """The scenario's own model, a fast one, and scenarios without emulation keep their times."""
    congested, real = load_scenario("congested"), Scenario(name="real")
    assert stretch_to_model(congested, "digits-cnn", 1.0) == congested
    assert stretch_to_model(congested, "small", 0.002) == congested.replace_model("small")
    assert stretch_to_model(real, "big", 1.0) == real.replace_model("big")
    assert describe_stretch(congested, congested) == []


def test_background_requests_use_a_variant_that_the_other_model_has() -> None:
    """The scenario's variant, fp32, is of its own model."""
    only = msgspec.structs.replace(slower_model(), variants={"int8": SHIPPED.variants["int8"]})
    assert pair(load_scenario("congested"), only).scenario.background.variant == "int8"


def with_codec() -> Scenario:
    """A scenario with a codec that the shipped profile does not have."""
    return with_techniques(load_scenario("calm"), Techniques(codecs=("identity", "int8+zstd")))


def with_deadline() -> Scenario:
    """A scenario with an impossible deadline."""
    calm = load_scenario("calm")
    return msgspec.structs.replace(
        calm, workload=msgspec.structs.replace(calm.workload, deadline_s=0.005)
    )


def with_background() -> Scenario:
    """A scenario whose background requests run a variant that the model does not have."""
    calm = load_scenario("calm")
    return msgspec.structs.replace(
        calm, background=msgspec.structs.replace(calm.background, variant="pruned")
    )


@pytest.mark.parametrize(
    ("scenario", "kind", "reason"),
    [
        (
            with_codec(),
            InvalidProfile,
            (r"'int8\+zstd', which was not profiled on 'fp32'; .*drlctl profile digits-cnn calm"),
        ),
        (
            with_deadline(),
            InvalidConfig,
            r"no decision .*0.005 s: .* the fastest one takes 0.0\d+ s .*raise workload.deadline_s",
        ),
        (
            with_background(),
            InvalidConfig,
            "background.variant .*'pruned', but the profile .* has only fp32, int8",
        ),
        (
            load_scenario("rush-hours"),
            InvalidProfile,
            "another training job .*; measure it with `drlctl profile digits-cnn rush-hours`",
        ),
        (
            Scenario(name="mine"),
            InvalidProfile,
            "uses the real uplink, .*drlctl profile digits-cnn SCENARIO.toml",
        ),
    ],
    ids=["codec", "deadline", "background", "job", "real link"],
)
def test_a_pair_that_does_not_fit_is_refused(
    scenario: Scenario, kind: type[DrlctlError], reason: str
) -> None:
    """The error has the reason, and a command or a key to change.

    Only for InvalidProfile does a new measurement help.
    """
    with pytest.raises(kind, match=reason):
        pair(scenario, SHIPPED)


def test_profiles_of_version_0_1_work_with_their_scenario() -> None:
    """They do not contain the speeds of their machines, so they fit only the topology that they
    were measured on.
    """
    congested, earlier = load_scenario("congested"), make_profile()
    assert earlier.machines == {}
    assert pair(congested, earlier) == (congested, earlier)
    with pytest.raises(
        InvalidProfile,
        match=r"earlier version; measure a new one with `drlctl profile digits-cnn levels`",
    ):
        pair(load_scenario("levels"), earlier)


@pytest.mark.slow
@pytest.mark.parametrize("name", ["congested", "grocery"])
def test_a_slowed_cost_model_is_that_of_the_slowed_profile(name: str) -> None:
    """The controller, which has only a cost model, and the learner, which has the profile, mean the
    same by a slower tier.
    """
    scenario, profile = resolve(name, None)
    factors = {"device": 2.0, "edge": 0.5, "cloud": 3.0}
    of_profile = build_cost_model(profile.scale_times(factors), scenario)
    direct = build_cost_model(profile, scenario).slowed(factors)
    for times in ("device_s", "edge_s", "cloud_s"):
        assert getattr(direct, times) == pytest.approx(getattr(of_profile, times), rel=1e-12)
    assert direct.files == of_profile.files


def test_values_that_the_user_sets_are_never_stretched(tmp_path: Path) -> None:
    """The SLO equals that of the built-in scenario, and is still the user's."""
    path = tmp_path / "own.toml"
    path.write_text('extends = "congested"\nworkload.rate_per_s = 7\n')
    settings = ["workload.deadline_s=200ms", "topology.device.full_model_s=0.6"]
    given = load_scenario(path, settings=settings)

    chosen = pair(given, slower_model()).scenario
    workload = chosen.workload
    assert (workload.deadline_s, workload.rate_per_s, workload.burst_rate_per_s) == (0.2, 7, 20)
    assert (chosen.topology.device.full_model_s, chosen.topology.edge.full_model_s) == (0.6, 0.04)
    assert "stretched by 4: deadline 0.2 s" in describe_stretch(given, chosen)[0]


def test_a_scenario_that_was_stretched_already_reports_the_whole_factor() -> None:
    stretched = [load_scenario(name).stretch(3).topology.stretch for name in ("camera", "calm")]
    assert stretched == [6, 1]
