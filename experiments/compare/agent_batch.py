"""A user's agent as a policy of the compiled simulator."""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from numpy.typing import NDArray

from drlctl.agents.policy import Agent, Asker, NoDecision
from drlctl.envs.observation_batch import JOB_ROW, RawState
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.simulator import VectorSim


def find_agent(policy: object) -> Agent | None:
    """The agent inside a custom policy (agents/own_policies.py); None for any other policy."""
    inner = getattr(policy, "inner", None)
    return inner if isinstance(inner, Agent) else None


class AgentBatch:
    """An agent in the present episodes of a simulator, which tells it whose requests it decides.

    It has `choose` of a `BatchPolicy`, and is the `TauRule` of the agent's own taus.
    """

    def __init__(
        self, agent: Agent, sim: VectorSim, scenario: Scenario, seeds: Sequence[int]
    ) -> None:
        self._agent = agent
        self._sim = sim
        self._scenario = scenario
        self._seeds = seeds
        self._taus = np.zeros(len(seeds), np.int64)

    def reset(self, seed: int) -> None:
        """Start all episodes, of which `seed` is the first."""
        self._agent.start_episodes(self._seeds, self._scenario.topology.num_devices)

    def choose(self, raw: RawState) -> NDArray[np.int64]:
        """The agent's decisions. A request that needs none stays out of its history, as on a site.

        Raises NoDecision for a tau that the scenario's training job does not have.
        """
        is_asked = self._sim.needs_decision
        if raw.job is not None:
            is_asked = is_asked | (raw.job[JOB_ROW["tau_due"]] > 0)
        episodes = np.flatnonzero(is_asked)
        chosen = np.zeros(len(raw), np.int64)
        if not len(episodes):
            return chosen

        devices = self._sim.request_ids[episodes] // self._scenario.workload.num_requests
        askers = list(map(Asker, episodes.tolist(), devices.tolist(), strict=True))
        asked = raw if is_asked.all() else raw.part(episodes)
        chosen[episodes], taus = self._agent.choose_for(asked, askers)

        job = self._scenario.job
        if taus is not None and job is not None:
            if not {*taus.tolist()} <= {*job.taus}:
                raise NoDecision("the agent has chosen a tau that is not among job.taus")
            self._taus[episodes] = taus
        return chosen

    def choose_taus(self, raw: RawState) -> NDArray[np.int64]:
        """The taus of the last call of `choose`."""
        return self._taus
