"""The rivals of drlctl: ways to serve a model without it, each with one pinned decision.

device-only         the full model on the device
edge-only           the full model on a server, like cloud-only
small-model         a cheaper variant or exit on the device
timeout-fallback    the server, and after a failure or a timeout a model on the device

Their server, image format, model and timeout are those with the best `score_rival` in simulated
episodes.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from contextlib import suppress
from functools import cached_property, partial

from msgspec.structs import replace

from drlctl.agents.heuristics.one_tier import make_one_tier
from drlctl.agents.heuristics.queue_price import QueuePrice
from drlctl.agents.heuristics.selection import Server, Static, is_plain, list_accurate_formats
from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.model import CostModel
from drlctl.envs.scenario import Scenario
from drlctl.experiments.compare.report.gains import SMALL_MODEL, TIMEOUT_FALLBACK, score_rival
from drlctl.experiments.compare.simulated_episodes import choose_simulator, simulate
from drlctl.runtime.errors import InvalidDecision
from drlctl.runtime.host.progress import Progress, ignore_progress
from drlctl.runtime.messages import Decision, Pin
from drlctl.runtime.profiling.profile import Profile

TUNING_SEEDS = {"compiled": range(650_000, 650_032), "event-driven": range(650_000, 650_004)}
"""Simulator -> the episodes in which the rivals are tuned. No evaluation uses them."""
TIMEOUT_SHARES = (0.5, 0.1, 0.3, 0.7, 0.9)
"""The timeouts that are tried, as shares of the time that the backup leaves of the SLO.

The backup is chosen with the first.
"""


class Rivals:
    """Makes the rivals for a scenario. They use only decisions that it allows."""

    def __init__(self, scenario: Scenario, profile: Profile, all_decisions: CostModel) -> None:
        self._scenario = scenario
        self._profile = profile
        self._all_decisions = all_decisions
        self._backups_s = _list_backups_s(all_decisions)
        self._small = [each for each in self._backups_s if not _is_full_model(each, all_decisions)]

    def list_names(self) -> list[str]:
        """The rivals that can take part, with only the better one of edge-only and cloud-only."""
        names = ["device-only"]
        if self._small:
            names.append(SMALL_MODEL)
        if self._server is not None:
            names += [self._server.name, TIMEOUT_FALLBACK]
        return names

    def make_server_only(self, server: Server) -> Static:
        """The full model on a server, with the best image format that keeps its accuracy.

        Raises InvalidDecision if that is not allowed.
        """
        usual = make_one_tier(self._all_decisions, server)
        plain = replace(usual.decisions[0], codec="identity")
        formats = list_accurate_formats(self._all_decisions, plain)
        return self._choose([Static(usual.name, replace(each, pin=Pin())) for each in formats])

    def make_small_model(self) -> Static:
        """The best cheaper model on the device. Raises InvalidDecision if none is allowed."""
        if not self._small:
            raise InvalidDecision(
                f"{SMALL_MODEL} needs a cheaper variant or an early exit, but the scenario allows"
                " none for this model; build them from samples, and allow them in [lossy]"
            )
        return self._choose([Static(SMALL_MODEL, replace(each, pin=Pin())) for each in self._small])

    def make_timeout_fallback(self) -> Static:
        """The best server, with the best backup and timeout.

        Raises InvalidDecision if no server may get the input.
        """
        if self._server is None:
            raise InvalidDecision(f"{TIMEOUT_FALLBACK} needs a server that may get the input")
        offload = self._server.decision

        def make(backup: Decision, share: float) -> Static:
            slack_s = max(0.0, self._scenario.workload.deadline_s - self._backups_s[backup])
            pin = Pin(backup=(backup.variant, backup.exit), timeout_s=round(share * slack_s, 3))
            return Static(TIMEOUT_FALLBACK, replace(offload, pin=pin))

        backup = max(self._backups_s, key=lambda each: self._score(make(each, TIMEOUT_SHARES[0])))
        return self._choose([make(backup, share) for share in TIMEOUT_SHARES])

    @cached_property
    def _server(self) -> Static | None:
        """The better one of edge-only and cloud-only; None if the scenario allows neither."""
        servers = []
        for server in ("edge", "cloud") if self._profile.has_cloud else ("edge",):
            with suppress(InvalidDecision):  # for privacy, or because the profile lacks its times
                servers.append(self.make_server_only(server))
        return self._choose(servers) if servers else None

    def _choose(self, policies: Sequence[Static]) -> Static:
        return policies[0] if len(policies) == 1 else max(policies, key=self._score)

    def _score(self, policy: Static) -> float:
        """A policy's score in the episodes of the tuning."""
        seeds = TUNING_SEEDS[choose_simulator(self._scenario, [policy])]
        seeds = seeds[: self._scenario.scale_episodes(len(seeds))]
        unused_fallback = QueuePrice(self._all_decisions.restrict(policy.decisions))
        simulated = simulate(self._scenario, self._profile, {"": [policy]}, seeds, unused_fallback)
        return score_rival(simulated.results[""])


TUNED_RIVALS: dict[str, Callable[[Rivals], Static]] = {
    "edge-only": partial(Rivals.make_server_only, server="edge"),
    "cloud-only": partial(Rivals.make_server_only, server="cloud"),
    SMALL_MODEL: Rivals.make_small_model,
    TIMEOUT_FALLBACK: Rivals.make_timeout_fallback,
}
"""Name -> factory."""


def list_rivals(
    scenario: Scenario, profile: Profile, progress: Progress = ignore_progress
) -> list[str]:
    """The names of the rivals in a scenario from `adapt_for_evaluation`."""
    progress("choosing the ways to serve without drlctl", 0.0)
    return Rivals(scenario, profile, build_cost_model(profile, scenario)).list_names()


def _list_backups_s(cost_model: CostModel) -> dict[Decision, float]:
    """The variants and exits on the device with their times, from the most accurate to the fastest.

    Each is faster than the one before.
    """
    times_s = cost_model.mean("device_s")
    errors = cost_model.mean("expected_error")
    backups_s: dict[Decision, float] = {}
    for index in sorted(range(len(times_s)), key=lambda index: (errors[index], times_s[index])):
        decision = cost_model.decisions[index]
        is_local = decision.cuts[0] == cost_model.exit_ends[decision.exit]
        is_fixed = not decision.early_exit and decision.first is None
        if is_local and is_fixed and all(times_s[index] < each for each in backups_s.values()):
            backups_s[decision] = float(times_s[index])
    return backups_s


def _is_full_model(decision: Decision, cost_model: CostModel) -> bool:
    return is_plain(decision) and decision.exit == len(cost_model.exit_ends) - 1
