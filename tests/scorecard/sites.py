"""The scorecard's rows for simulated sites, whose nodes must measure their own capacity."""

from __future__ import annotations

import logging
from collections.abc import Iterator

from benchmarks.serving.sites.generator import NAMED_SITES
from benchmarks.serving.sites.nodes import play_drlctl
from tests.scorecard.scores import Score


def score_sites() -> Iterator[tuple[str, Score]]:
    logging.disable(logging.WARNING)
    for name, site in NAMED_SITES.items():
        for mode in ("hard", "soft"):
            physics = play_drlctl(site._replace(has_hard_deadlines=mode == "hard"), seed=1)
            yield f"site {name} / {mode}", Score(physics.compute_on_time_percent())
