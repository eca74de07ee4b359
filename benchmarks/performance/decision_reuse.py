"""The share of reused decisions, and of those that the network would have made otherwise.

    python -m benchmarks.performance.decision_reuse --first 300000 --count 20

SIMULATED on generated sites, with drlctl's real state machines and the pretrained policy. The
network also decides each request whose decision is reused. Generated sites are busy, so each is
also played with a quarter of its load.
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
from drlctl.policy.stable_decisions import StableDecisions
from drlctl.runtime.messages import Decision, Observation

LOAD_SHARES = {"as generated": 1.0, "a quarter": 0.25}


@contextmanager
def audit_reuse() -> Iterator[Counter[str]]:
    """Count the decisions during the block: `all`, `reused`, and of those the `different` ones."""
    counts = Counter[str]()
    decide = StableDecisions.decide

    def decide_twice(stable: StableDecisions, observation: Observation) -> Decision:
        with patch.object(stable.network, "decide", wraps=stable.network.decide) as asked:
            decision = decide(stable, observation)
        counts["all"] += 1
        if not asked.called:
            counts["reused"] += 1
            counts["different"] += stable.network.decide(observation) != decision
        return decision

    with patch.object(StableDecisions, "decide", decide_twice):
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
        {"load": "", "reused": "", "the network would have decided otherwise": ""},
    )
    for name, share in LOAD_SHARES.items():
        with audit_reuse() as counts:
            for site in map(draw_site, range(given.first, given.first + given.count)):
                rates_per_s = tuple(share * rate_per_s for rate_per_s in site.rates_per_s)
                duration_s = max(site.duration_s, given.seconds)
                play_drlctl(site._replace(rates_per_s=rates_per_s, duration_s=duration_s), seed=1)

        num_reused = counts["reused"]
        table.add(name, Share(num_reused, counts["all"]), Share(counts["different"], num_reused))


if __name__ == "__main__":
    main()
