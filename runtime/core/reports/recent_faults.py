"""Health warnings from a node's counters: too many of its recent requests have failed, or were
decided by the fallback.

NodeMachine calls `find` periodically, and puts the sentences into its Condition, which goes into
its status and its reports.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from drlctl.runtime.messages import Tier
from drlctl.runtime.messages.health import ProblemKind

RECENT_S, LONGEST_S, ENOUGH_REQUESTS = 60.0, 3600.0, 20
"""The requests of the last RECENT_S count.

If there are fewer than ENOUGH_REQUESTS, those of up to LONGEST_S ago count too.
"""
FEWEST_FAULTS = 3
FAILED_SHARE, FALLBACK_SHARE = 0.05, 0.2
"""Shares of the recent requests above which failures, and fallbacks, are reported.

Each also needs FEWEST_FAULTS cases.
"""
REMEDIES = {
    "unanswered": "they still wait, or their clients gave up; reduce the load, or add a server",
    "failed_late": (
        "their responses were delivered late; raise workload.deadline_s, or add a server"
    ),
    "failed_deadline": "they timed out; raise their deadline, or add a server",
    "failed_overload": (
        "they were shed for lack of capacity or budget; raise their deadline, reduce the load, or"
        " add a server"
    ),
    "failed_peer_lost": "a server was lost; check the servers and the network",
    "failed_bad_input": "the inputs were invalid; see the errors that the application gets",
    "failed_internal": "the model failed; see the node's log, and try `drlctl rollback`",
}
SATURATED_SHARE = 0.2
"""If more of the recent requests have waited for the device's event loop, its CPU is the cause of
their failures.
"""
SATURATED = (
    "its own CPU is saturated, so clients on it may count even more misses; reduce the load, or"
    " use a faster device"
)
FALLBACKS = ("no_decision", "bad_decisions", "decision_timeouts", "decided_again")


class RecentFaults:
    """Compares a node's counters with earlier ones.

    On a server only errors count, because devices make up for its refusals.
    """

    def __init__(self, tier: Tier) -> None:
        self._failures = list(REMEDIES) if tier == "device" else ["failed_internal"]
        self._before: Mapping[str, int] = {}
        """The counters before the first request that still counts as recent."""
        self._since: deque[tuple[float, int, Mapping[str, int]]] = deque()
        """The time of each change, and the number of ended requests and the counters after it."""
        self._num_ended = 0
        self._slo_s: float | None = None

    def follow_slo(self, slo_s: float, counters: Mapping[str, int]) -> None:
        """Forget the requests so far if the SLO has changed."""
        if self._slo_s is not None and slo_s != self._slo_s:
            self._before = dict(counters)
            self._since.clear()
        self._slo_s = slo_s

    def find(
        self, counters: Mapping[str, int], in_time: float | None, at_s: float
    ) -> dict[ProblemKind, str]:
        """Kind of fault -> its description.

        Call it periodically. `in_time`: the site's goal, which may allow more failures.
        """
        recent = self._count_recent(counters, at_s)
        num_ended = self._count_ended(recent)
        num_failed = num_ended - recent["results"]
        num_fallbacks = sum([recent[name] for name in FALLBACKS])
        faults: dict[ProblemKind, str] = {}
        if (
            num_failed >= FEWEST_FAULTS
            and num_failed > max(FAILED_SHARE, 1 - (in_time or 1)) * num_ended
        ):
            cause = max(self._failures, key=recent.__getitem__)
            verb = "missed the SLO for" if cause in ("failed_late", "unanswered") else "failed"
            is_saturated = recent["waited_for_cpu"] > SATURATED_SHARE * num_ended and cause not in (
                "failed_bad_input",
                "failed_internal",
            )
            remedy = SATURATED if is_saturated else REMEDIES[cause]
            faults["requests"] = (
                f"has {verb} {num_failed} of its last {num_ended} requests: {remedy}"
            )
        if num_fallbacks >= FEWEST_FAULTS and num_fallbacks > FALLBACK_SHARE * num_ended:
            faults["fallback"] = (
                f"has fallen back {num_fallbacks} times in its last {num_ended} requests; its log"
                " says if the policy or a server fails"
            )
        return faults

    def _count_recent(self, counters: Mapping[str, int], at_s: float) -> dict[str, int]:
        """The growth of the counters over the recent requests.

        It stores a new change, and forgets those that are too old.
        """
        if (num_ended := self._count_ended(counters)) != self._num_ended:
            self._num_ended = num_ended
            self._since.append((at_s, num_ended, dict(counters)))

        while self._since:
            changed_at_s, num_then, _ = self._since[0]
            has_enough = num_ended - num_then >= ENOUGH_REQUESTS
            if at_s - changed_at_s < (RECENT_S if has_enough else LONGEST_S):
                break
            self._before = self._since.popleft()[2]

        names = ("results", "waited_for_cpu", *self._failures, *FALLBACKS)
        return {name: counters.get(name, 0) - self._before.get(name, 0) for name in names}

    def _count_ended(self, counters: Mapping[str, int]) -> int:
        return sum([counters.get(name, 0) for name in ("results", *self._failures)])
