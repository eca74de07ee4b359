"""Scenarios with neighbours run in the event-driven simulator, and never in the compiled one."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.simulation.choose import choose_simulator
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.runtime.errors import InvalidConfig
from tests.support.envs.event_driven import DEVICE_ONLY, EDGE_ONLY, SEED
from tests.support.envs.profiles import make_profile


def make_scenario() -> Scenario:
    """Three devices, of which two share, behind an uplink that is too slow for any request."""
    settings = [
        "topology.num_devices=3",
        'topology.neighbours=["device", "device-1"]',
        'topology.uplink.rate={kind="constant", bytes_per_s=2000}',
        "topology.neighbour_link={delay_s=0.003}",
        "workload={num_requests=40, rate_per_s=8.0, burst_rate_per_s=8.0, deadline_s=0.1}",
    ]
    return load_scenario("calm", settings=settings)


@pytest.mark.slow
def test_a_neighbour_takes_the_time_of_a_device_over_its_own_link() -> None:
    profile = make_profile()
    system = EventSystem(make_scenario(), profile)
    offload = replace(EDGE_ONLY, cuts=(0, 7))
    step = system.reset(SEED)
    outcomes = list(step.outcomes)
    while (seen := step.observation) is not None:
        step = system.execute(offload if seen.route.startswith("device") else DEVICE_ONLY)
        outcomes += step.outcomes

    borrowed = [each for each in outcomes if each.is_on_neighbour and each.status == "ok"]
    assert borrowed
    assert all(each.route == ("device-1", "device")[each.request_id // 40] for each in borrowed)
    info = profile.variants["fp32"]
    rest_s = info.compute_s("device", 0, 7) + info.head_s["device"][2]
    for each in borrowed:
        assert each.breakdown.compute_s[1] == pytest.approx(rest_s)
        assert 0.006 <= each.breakdown.transfer_s[0] < 0.05


def test_the_compiled_simulator_refuses_neighbours() -> None:
    scenario = make_scenario()
    assert choose_simulator(scenario) is EventSim
    with pytest.raises(InvalidConfig, match=r"topology\.neighbours"):
        VectorSim(scenario, make_profile(), 1)
