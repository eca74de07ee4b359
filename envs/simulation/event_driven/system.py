"""The event-driven simulator as a `System`, for single episodes and replays."""

from __future__ import annotations

from collections.abc import Callable, Mapping

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.envs.simulation.event_driven.episode import EventEpisode
from drlctl.envs.system import JobReport, SystemStep
from drlctl.runtime.artifacts.examples import Examples
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.messages import Decision, Outcome, TauSpec
from drlctl.runtime.profiling.profile import Profile


class EventSystem:
    """A simulated `TrainingSystem`.

    For the same seed, arrivals, inputs, link rates, jitter and background load are those of the
    live system.

    The caller decides the requests of all devices, in the order in which those ask. Their ids are
    those of envs/workload.py.
    Raises InvalidProfile if the profile does not fit the scenario.
    """

    def __init__(
        self,
        scenario: Scenario,
        profile: Profile,
        *,
        split: str = "validation",
        examples: Examples | None = None,
    ) -> None:
        """`examples` are the split's images. If None, they are loaded when they are needed."""
        self.scenario = scenario
        self.profile = profile
        self.cost_model = build_cost_model(profile, scenario, split=split)
        self._constants = SimulationConstants(scenario, profile, split, examples)
        self._episode: EventEpisode | None = None
        self._request_id = -1

    def reset(self, seed: int, tau: TauSpec | None = None) -> SystemStep:
        """Start an episode with empty queues.

        `tau` is the rule that sets the training job's tau. If it is None, decisions set it.
        """
        self._episode = EventEpisode(self._constants, seed, tau)
        return self._advance(self._episode)

    def play_pinned(
        self,
        seed: int,
        decision: Decision,
        tau: TauSpec | None,
        count: Callable[[int], None] | None,
    ) -> SystemStep:
        """Run a whole episode whose requests come with this decision, and return all outcomes."""
        self._episode = EventEpisode(self._constants, seed, tau, self._validate(decision))
        return self._advance(self._episode)

    def execute(self, decision: Decision) -> SystemStep:
        """Execute a decision, and simulate until a request needs the next.

        Raises InvalidDecision if the model cannot execute it.
        """
        if self._episode is None or self._request_id < 0:
            raise SystemFailure("no request awaits a decision; call reset first")
        self._episode.decide(self._request_id, self._validate(decision))
        return self._advance(self._episode)

    def close(self) -> None:
        """End the episode."""
        self._episode = None
        self._request_id = -1

    def job_report(self) -> JobReport | None:
        """Results so far of the training job in this episode; None without a job or an episode."""
        if self._episode is not None and self._episode.job is not None:
            return self._episode.job.rounds.report(0)
        return None

    def replay(
        self, seed: int, decisions: Mapping[int, Decision], tau: TauSpec | None = None
    ) -> tuple[Outcome, ...]:
        """Simulate the episode of `seed` with `decisions[i]` for request i.

        Returns the outcomes in the order in which requests ended.

        Requests without a decision end as if the device had refused them. `tau` is the rule that
        sets the training job's tau.
        """
        valid = {request_id: self._validate(decision) for request_id, decision in decisions.items()}
        # One pinned decision for all requests has come with them, so no device has asked for it.
        first, *others = set(valid.values()) or [None]
        pinned = first if first is not None and first.pin is not None and not others else None

        episode = EventEpisode(self._constants, seed, tau, pinned)
        for observation in iter(episode.take_next_observation, None):
            request_id = observation.request_id
            if request_id in valid:
                episode.decide(request_id, valid[request_id])
            else:
                episode.abandon(request_id)
        self.close()
        return episode.take_ended()

    def _validate(self, decision: Decision) -> Decision:
        """Return the decision, or raise InvalidDecision if the profiled model cannot execute it."""
        self.cost_model.find(decision)
        return decision

    def _advance(self, episode: EventEpisode) -> SystemStep:
        observation = episode.take_next_observation()
        self._request_id = observation.request_id if observation is not None else -1
        return SystemStep(
            observation=observation,
            outcomes=episode.take_ended(),
            loss_drop=episode.take_loss_drop(),
        )
