"""Finds the constants of the rules for tau that cost least in simulated episodes.

A rule sets tau, the local steps per round of a training job, while the queue price decides the
requests. A `TauControl` is a rule with its constants. Each constant has a row of values to try. A
coordinate search moves one constant at a time along its row, as long as that saves cost.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import cache, cached_property
from typing import Any

from msgspec.structs import replace

from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.tau_rules import DecreasingTau, RoundTimeTau, TauControl, ThresholdTau
from drlctl.agents.tuning.cross_entropy import FIRST_SEED
from drlctl.agents.tuning.held_out import HeldOut
from drlctl.envs.cost.ranges import compute_median_rate
from drlctl.envs.job_config import make_adaptive_tau, make_decided_tau, make_fixed_tau
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.supported import list_event_driven_features
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.runtime.profiling.profile import Profile

NUM_EPISODES = 128
"""Number of tuning episodes in the compiled simulator."""
NUM_EPISODES_SLOW = 6
"""Number of tuning episodes in the event-driven simulator."""
STEPS = (1, -1, 2, -2)
"""Moves along a row. A move by two places can skip a value that costs about the same."""
USUAL_ROUND_STEPS = 50
"""The time of a usual round, in local steps."""
PHIS = tuple(10.0**-power for power in (1, 2, 3, 4, 5, 6, 8, 10, 12, 15, 20, 25, 30, 40, 60, 100))
"""Values to try for phi, which weighs the number of steps against client drift.

Phi belongs to the adaptive rule (Wang et al., JSAC 2019). The bound of that paper grows
exponentially with tau, so a tau of 50 can need a phi near 1e-20.
"""


def coordinate_search(
    cost_of: Callable[..., float], rows: Sequence[Sequence[Any]], start: Sequence[int]
) -> list[Any]:
    """One value of each row, such that no move in STEPS lowers `cost_of(*values)`.

    The search begins at the indices `start`, one for each row.
    """

    def get_values(point: tuple[int, ...]) -> list[Any]:
        return [row[index] for row, index in zip(rows, point, strict=True)]

    cost_at = cache(lambda point: cost_of(*get_values(point)))
    best = tuple(start)
    while True:
        before = best
        for axis, row in enumerate(rows):
            moved = [
                (*best[:axis], best[axis] + step, *best[axis + 1 :])
                for step in STEPS
                if 0 <= best[axis] + step < len(row)
            ]
            best = min([best, *moved], key=cost_at)
        if best == before:
            return get_values(best)


class TauTuner:
    """Tunes rules for the training job of a scenario. The same arguments give the same rules."""

    def __init__(
        self,
        scenario: Scenario,
        profile: Profile,
        most_episodes: int = NUM_EPISODES,
        varied_share: float = 0.0,
    ) -> None:
        """`varied_share` of the episodes have other links and loads than the scenario's."""
        is_slow = bool(list_event_driven_features(scenario))
        num_episodes = min(most_episodes, NUM_EPISODES_SLOW if is_slow else NUM_EPISODES)
        self._held_out = HeldOut(
            scenario, profile, None, num_episodes, first_seed=FIRST_SEED, varied_share=varied_share
        )

        job = self._held_out.cost_model.job
        assert job is not None, "rules for tau need a training job"
        self._job = job
        self._fit = scenario.fit
        self._workload = scenario.workload
        requests_per_s = compute_mean_rate_per_s(scenario.workload)
        self._episode_s = scenario.workload.num_requests / requests_per_s
        self._median_bytes_per_s = compute_median_rate(
            scenario.topology.uplink, profile.uplink, "uplink"
        )

    def tune_fixed(self) -> TauControl:
        """The best of the job's taus."""
        return TauControl(make_fixed_tau(self._fit, self._job.taus[self._best_index]))

    def tune_adaptive(self) -> TauControl:
        """The rule of Wang et al. with the best phi and budget.

        The job ends when its budget is spent.
        """

        def make_control(phi: float, budget_s: float) -> TauControl:
            return TauControl(replace(make_adaptive_tau(self._fit), phi=phi, budget_s=budget_s))

        budgets_s = [self._episode_s * 2.0**power for power in range(-2, 7)]
        return self._search(make_control, [PHIS, budgets_s], start=[PHIS.index(1e-8), 4])

    def tune_decreasing(self) -> TauControl:
        """AdaComm, which lowers tau as the loss falls, with the best first tau and interval."""
        job = self._job

        def make_control(first_tau: int, interval_s: float) -> TauControl:
            return TauControl(
                make_decided_tau(self._fit, first_tau),
                DecreasingTau(job.taus, first_tau, job.initial_loss, interval_s),
            )

        intervals_s = [self._episode_s * 2.0**power for power in range(-4, 2)]
        above_best_fixed = min(self._best_index + 1, len(job.taus) - 1)
        return self._search(make_control, [job.taus, intervals_s], start=[above_best_fixed, 3])

    def tune_threshold(self) -> TauControl:
        """The rule with a tau for each case of a slow or fast uplink and a busy or quiet device.

        The search has six rows: the four taus, then the thresholds for "slow" and "busy". It starts
        with the best fixed tau, which is also that of the first round, and with the middle
        thresholds.
        """
        first = make_decided_tau(self._fit, self._job.taus[self._best_index])

        def make_control(*values: Any) -> TauControl:
            return TauControl(first, ThresholdTau(values[:4], *values[4:]))

        load = self._workload
        slow_bytes_per_s = [self._median_bytes_per_s * 2.0**power for power in range(-3, 4)]
        busy_per_s = [
            load.rate_per_s + (load.burst_rate_per_s - load.rate_per_s) * share
            for share in (0, 0.15, 0.3, 0.5, 0.75)
        ]
        rows = [*[self._job.taus] * 4, slow_bytes_per_s, busy_per_s]
        return self._search(make_control, rows, start=[*[self._best_index] * 4, 3, 2])

    def tune_round_time(self) -> TauControl:
        """The rule that follows the time of a round, with the best power and factor.

        The rule is tau = factor * (a round's time in local steps) ** power, and the first round has
        the job's first tau. The search varies the tau for a round of USUAL_ROUND_STEPS instead of
        the factor, because its best value hardly depends on the power.
        """
        job = self._job

        def make_control(usual_tau: float, power: float) -> TauControl:
            factor = usual_tau / USUAL_ROUND_STEPS**power
            rule = RoundTimeTau(job.taus, job.step_s, factor, power)
            return TauControl(make_decided_tau(self._fit, job.tau), rule)

        usual_taus = [2 ** (index / 2) for index in range(16)]
        powers = (0.25, 0.5, 0.75, 1.0, 1.25)
        start = [usual_taus.index(16), powers.index(0.75)]
        return self._search(make_control, [usual_taus, powers], start=start)

    def tune_best_reactive(self) -> TauControl:
        """The better of the two rules without memory, which a network can therefore imitate."""
        return min(self.tune_threshold(), self.tune_round_time(), key=self._simulate_cost)

    @cached_property
    def _best_index(self) -> int:
        """The index of the cheapest fixed tau among the job's taus."""
        costs = [
            self._simulate_cost(TauControl(make_fixed_tau(self._fit, tau)))
            for tau in self._job.taus
        ]
        return costs.index(min(costs))

    def _search(
        self,
        make_control: Callable[..., TauControl],
        rows: Sequence[Sequence[Any]],
        start: Sequence[int],
    ) -> TauControl:
        """The cheapest control found. `make_control` takes one value from each row."""

        def cost_of(*values: Any) -> float:
            return self._simulate_cost(make_control(*values))

        return make_control(*coordinate_search(cost_of, rows, start))

    def _simulate_cost(self, control: TauControl) -> float:
        heuristic = QueuePrice(self._held_out.cost_model)
        return float(self._held_out.evaluate_policy(heuristic, tau=control).mean())


TUNED_TAUS: dict[str, Callable[[TauTuner], TauControl]] = {
    "best fixed tau": TauTuner.tune_fixed,
    "adaptive tau": TauTuner.tune_adaptive,
    "decreasing tau": TauTuner.tune_decreasing,
    "threshold tau": TauTuner.tune_threshold,
    "round-time tau": TauTuner.tune_round_time,
}
"""Name of a rule -> its tuning."""
