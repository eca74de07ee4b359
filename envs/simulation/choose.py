"""The choice between the two simulators for training and tuning.

    compiled       N environments in an event loop that numba compiles
                   (envs/simulation/compiled/simulator.py)
    event-driven   the nodes' state machines in virtual time
                   (envs/simulation/event_driven/batch.py), a hundred times slower

Comparisons make a choice of their own, which also depends on the policies
(experiments/compare/simulated_episodes.py).
"""

from __future__ import annotations

from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim
from drlctl.envs.simulation.event_driven.batch import EventSim
from drlctl.envs.simulation.supported import list_event_driven_features


def choose_simulator(scenario: Scenario) -> type[VectorSim | EventSim]:
    """The compiled simulator, unless the scenario uses a feature that it does not model.

    Both take the same arguments.
    """
    if list_event_driven_features(scenario):
        return EventSim
    return VectorSim
