"""Rewrite the scorecard, or write it to the given file, and print how it has changed."""

from __future__ import annotations

import os
import platform
import sys
from pathlib import Path

BASELINE_KERNELS = {
    "OPENBLAS_CORETYPE": "Nehalem",
    "OPENBLAS_NUM_THREADS": "1",
    "NPY_ENABLE_CPU_FEATURES": "X86_V2",
}
"""Kernels that all x86-64 CPUs share. Others round differently, which can flip a close decision."""
FIXED_VERSION = "0.0.0.dev0+g00000000"
"""Nodes report their version, so its length would otherwise change the load on a full link."""


def main() -> None:
    if platform.machine() == "x86_64":
        os.environ.pop("NPY_DISABLE_CPU_FEATURES", None)
        os.environ.update(BASELINE_KERNELS)

    from drlctl.runtime.host import software

    software.SOFTWARE_VERSION = FIXED_VERSION

    # NumPy chooses its kernels, and the nodes read the version, when they are imported.
    from tests.scorecard.episodes import score_episodes
    from tests.scorecard.scores import COMMITTED, describe_changes, read_scores, write_scores
    from tests.scorecard.sites import score_sites

    path = Path(sys.argv[1]) if sys.argv[1:] else COMMITTED
    before = read_scores(COMMITTED)
    write_scores(path, dict(score_episodes()) | dict(score_sites()))
    print("\n".join(describe_changes(before, read_scores(path))) or "no change")


if __name__ == "__main__":
    main()
