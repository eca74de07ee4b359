"""Tests of the choice between the two simulators."""

from __future__ import annotations

from typing import Any

import msgspec
import pytest

from drlctl.envs.cost.predictor import Predictor
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.choose import choose_simulator
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.envs.simulation.event_driven.system import EventSystem
from drlctl.envs.vector_env import OffloadVectorEnv
from drlctl.runtime.core.topology import LinkConfig
from drlctl.runtime.energy.radio_presets import RADIOS
from drlctl.runtime.inference.batching import BatchingConfig
from drlctl.runtime.inference.tenancy import TenancyConfig
from drlctl.runtime.messages import Decision
from drlctl.runtime.profiling.profile import Overheads
from drlctl.runtime.transport.link_rates import ConstantRate
from drlctl.workflows.environments import make_sim
from tests.support.envs.busy import busy_scenario, without_admission
from tests.support.envs.profiles import make_fixed_scenario, make_profile


def with_edge(**changes: Any) -> Scenario:
    """A scenario with few requests and these changes to the edge."""
    scenario = busy_scenario(20)
    edge = msgspec.structs.replace(scenario.topology.edge, **changes)
    return msgspec.structs.replace(
        scenario, topology=msgspec.structs.replace(scenario.topology, edge=edge)
    )


def test_the_compiled_simulator_is_preferred() -> None:
    """The compiled simulator is used for scenarios that it models."""
    assert choose_simulator(busy_scenario()) is VectorSim


@pytest.mark.slow
@pytest.mark.parametrize(
    "edge",
    [
        {"batching": BatchingConfig(max_batch=2, fixed_fraction=0.5)},
        {"tenancy": TenancyConfig(admission=False)},
    ],
)
def test_other_scenarios_are_simulated_by_events(edge: dict[str, Any]) -> None:
    """Other scenarios use the event-driven simulator, also in the registered environments."""
    scenario = with_edge(**edge)
    assert choose_simulator(scenario) is EventSim
    env = make_sim(scenario, make_profile())
    _, info = env.reset(seed=1)
    assert info["request_id"] == 0
    vector = OffloadVectorEnv(scenario, make_profile(), 2, autoreset_mode="SameStep")
    observation, _ = vector.reset(seed=1)
    for _ in range(20):
        observation, reward, done, _, infos = vector.step(vector.action_masks().argmax(axis=1))

    assert done.all()
    assert set(infos) >= {"num_ended", "num_answered", "final_obs"}
    assert observation["state"].shape[0] == len(reward) == 2


def test_radio_states_do_not_need_events() -> None:
    """Radio states alone do not need the event-driven simulator."""
    scenario = busy_scenario(20)
    topology = msgspec.structs.replace(
        scenario.topology, radio_power=RADIOS["lte"], radio=msgspec.UNSET
    )
    assert choose_simulator(msgspec.structs.replace(scenario, topology=topology)) is VectorSim


@pytest.mark.slow
@pytest.mark.parametrize("cut", [0, 1])
def test_energy_is_predicted_as_it_is_charged(cut: int) -> None:
    """Predicted energy equals the charged energy, even if the deadline passes during sending."""
    scenario = make_fixed_scenario()
    slow = LinkConfig(rate=ConstantRate(bytes_per_s=10_000))
    scenario = without_admission(
        msgspec.structs.replace(
            scenario, topology=msgspec.structs.replace(scenario.topology, uplink=slow, hedge=False)
        )
    )
    system = EventSystem(
        scenario, msgspec.structs.replace(make_profile(scenario), overheads=Overheads())
    )
    step = system.reset(1)
    assert step.observation is not None
    decision = Decision(model="digits-cnn", variant="fp32", cuts=(cut, 7), exit=2)
    prediction, index = (
        Predictor(system.cost_model).predict_one(step.observation),
        system.cost_model.find(decision),
    )
    (outcome,) = (one for one in system.replay(1, {0: decision}) if one.request_id == 0)
    assert (outcome.status, prediction.miss[index] > 0.8) == ("deadline", True)
    assert prediction.sending_s[index] > scenario.workload.deadline_s
    assert prediction.energy_joules[index] == pytest.approx(outcome.energy_joules)
