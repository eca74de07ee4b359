"""Health warnings for a node whose recent requests fail, or use the fallback, too often.

NodeMachine calls `find` periodically, and puts the sentences into its Condition, which goes into
its status and its reports.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Mapping

from drlctl.runtime.messages import Tier
from drlctl.runtime.messages.health import ProblemKind

# The tuning constants are judgements, and do not come from measurements.
RECENT_S = 60.0
"""The requests of this last stretch of time count as recent.

A minute is long enough for someone to see a warning, and the warning still ends soon after its
cause.
"""
LONGEST_S = 3600.0
"""If fewer than ENOUGH_REQUESTS are recent, those of up to this long ago count too.

So a node with rare requests can be judged at all, and its warnings still end when requests stop.
"""
ENOUGH_REQUESTS = 20
"""The number of requests from which a share of faults means something.

Among this many, one failure is FAILED_SHARE. With many more, a quiet node would be judged by old
requests.
"""
FEWEST_FAULTS = 3
"""The fewest failures, or fallbacks, that are reported.

At 1, a single fault on a quiet node would cause a warning. With many more, such a node could fail
every request for a long time without one.
"""
FAILED_SHARE = 0.05
"""The share of the recent requests above which failures are reported, unless the SLO allows more.

The misses of a short burst stay below it, and one failure in twenty is enough for users to notice.
"""
FALLBACK_SHARE = 0.2
"""The share of the recent requests above which fallbacks are reported.

It is larger than FAILED_SHARE because such a request can still get its response.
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
"""Failures are blamed on a device's CPU if more than this share of its requests waited for it.

What they wait for is the event loop. One stall usually delays fewer than that. The distinction
matters because more servers cannot help such a device.
"""
SATURATED = (
    "its own CPU is saturated, so clients on it may count even more misses; reduce the load, or"
    " use a faster device"
)
FALLBACKS = ("no_decision", "bad_decisions", "decision_timeouts", "decided_again")
FRIGATE_LOST = (
    "has lost {} of Frigate's recent frames, which Frigate took for empty; the log of"
    " `drlctl frigate` says why"
)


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
        self._num_lost = 0
        """All frames that `drlctl frigate` has reported as lost."""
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
        allowed_share = max(FAILED_SHARE, 1 - (in_time or 1))
        if num_failed >= FEWEST_FAULTS and num_failed > allowed_share * num_ended:
            cause = max(self._failures, key=recent.__getitem__)
            verb = "missed the SLO for" if cause in ("failed_late", "unanswered") else "failed"
            is_saturated = recent["waited_for_cpu"] > SATURATED_SHARE * num_ended
            is_error = cause in ("failed_bad_input", "failed_internal")
            remedy = SATURATED if is_saturated and not is_error else REMEDIES[cause]
            faults["requests"] = (
                f"has {verb} {num_failed} of its last {num_ended} requests: {remedy}"
            )

        num_lost = recent["frigate_lost"]
        if num_lost >= FEWEST_FAULTS and num_lost > allowed_share * num_ended:
            sentences = (faults.get("requests"), FRIGATE_LOST.format(num_lost))
            faults["requests"] = ". It ".join(filter(None, sentences))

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
        num_ended = self._count_ended(counters)
        num_lost = counters.get("frigate_lost", 0)
        if (num_ended, num_lost) != (self._num_ended, self._num_lost):
            self._num_ended = num_ended
            self._num_lost = num_lost
            self._since.append((at_s, num_ended, dict(counters)))

        while self._since:
            changed_at_s, num_then, _ = self._since[0]
            has_enough = num_ended - num_then >= ENOUGH_REQUESTS
            if at_s - changed_at_s < (RECENT_S if has_enough else LONGEST_S):
                break
            self._before = self._since.popleft()[2]

        names = ("results", "waited_for_cpu", "frigate_lost", *self._failures, *FALLBACKS)
        return {name: counters.get(name, 0) - self._before.get(name, 0) for name in names}

    def _count_ended(self, counters: Mapping[str, int]) -> int:
        return sum([counters.get(name, 0) for name in ("results", *self._failures)])
