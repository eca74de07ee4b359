"""The share of reused decisions, and of those that the network would have made otherwise.

    python -m benchmarks.performance.decision_reuse --first 300000 --count 20

SIMULATED on generated sites, with drlctl's real state machines and the pretrained policy. The
network also decides each request whose decision is reused, from a tested range of observations or
from a precedent. Generated sites are busy, so each is also played with a quarter of its load.
"""

from __future__ import annotations

import argparse
import logging
from collections import Counter
from collections.abc import Iterator
from contextlib import contextmanager
from unittest.mock import patch

from benchmarks.serving.sites.generator import draw_site
from benchmarks.serving.sites.nodes import play_drlctl
from benchmarks.tables import Recorder, Share
from drlctl.agents.device.device_policy import RunningPolicy
from drlctl.agents.device.stable_decisions import StableDecisions
from drlctl.runtime.core.device.precedents import Precedents
from drlctl.runtime.core.device.request import DeviceRequest
from drlctl.runtime.core.request import Attempt
from drlctl.runtime.messages import Decision, Observation

LOAD_SHARES = {"as generated": 1.0, "a quarter": 0.25}


@contextmanager
def audit_reuse() -> Iterator[Counter[str]]:
    """Count the decisions during the block: `all`, and those from a `range` or a `precedent`.

    Of the reused ones, it also counts those that differ, such as `range, different`.
    """
    counts = Counter[str]()
    decide, follow = StableDecisions.decide, Precedents.follow

    def decide_twice(stable: StableDecisions, observation: Observation) -> Decision:
        with patch.object(stable.network, "decide", wraps=stable.network.decide) as asked:
            decision = decide(stable, observation)
        counts["all"] += 1
        if not asked.called:
            counts["range"] += 1
            counts["range, different"] += stable.network.decide(observation) != decision
        return decision

    def follow_and_decide(known: Precedents, request: DeviceRequest, at_s: float) -> Attempt | None:
        attempt = follow(known, request, at_s)
        if attempt is not None:
            _, observation = known._observer.observe(request, at_s)
            assert isinstance(request.policy, RunningPolicy)
            decision = request.policy._network.network.decide(observation)
            counts.update(("all", "precedent"))
            counts["precedent, different"] += decision != attempt.plan.decision
        return attempt

    with (
        patch.object(StableDecisions, "decide", decide_twice),
        patch.object(Precedents, "follow", follow_and_decide),
    ):
        yield counts


def main() -> None:
    formatter = argparse.RawDescriptionHelpFormatter
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=formatter)
    parser.add_argument("--first", type=int, default=300_000, help="the first site's number")
    parser.add_argument("--count", type=int, default=20)
    parser.add_argument("--seconds", type=float, default=20.0, help="the least of each site")
    given = parser.parse_args()

    logging.disable(logging.WARNING)
    table = Recorder().start_table(
        "decision-reuse",
        f"SIMULATED decisions of the pretrained policy on {given.count} generated sites",
        {"load": "", "source": "", "reused": "", "the network would have decided otherwise": ""},
    )
    for name, share in LOAD_SHARES.items():
        with audit_reuse() as counts:
            for site in map(draw_site, range(given.first, given.first + given.count)):
                rates_per_s = tuple(share * rate_per_s for rate_per_s in site.rates_per_s)
                duration_s = max(site.duration_s, given.seconds)
                play_drlctl(site._replace(rates_per_s=rates_per_s, duration_s=duration_s), seed=1)

        for source in ("range", "precedent"):
            different = Share(counts[f"{source}, different"], counts[source])
            table.add(name, source, Share(counts[source], counts["all"]), different)


if __name__ == "__main__":
    main()
