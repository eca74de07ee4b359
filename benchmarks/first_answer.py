"""Benchmark of a system that nobody has measured or trained for: a slow device and one server, started by hand.  Needs Linux and root.

    python -m benchmarks.first_answer WORK MODEL_DIR PHOTOS

drlctl emulates nothing.  The kernel shapes the link (network.py), and gives the device a share of one core (cgroup v1 or v2).  There is no
controller, bundle or scenario, and the deadline is that of ordinary clients.
"""

from __future__ import annotations

import argparse
import itertools
import os
import random
import time
from collections import Counter
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np

from benchmarks.network import Network, Site, become_device
from drlctl.experiments.running.placement import placement
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.messages import Decision, Outcome

PERIOD_US = 10_000
DEADLINE_S = 2.0
CGROUPS = Path("/sys/fs/cgroup")


class Quota:
    """A control group that limits the processor time of its processes."""

    def __init__(self, path: Path) -> None:
        self.path = path

    def set(self, share: float) -> None:
        if (self.path / "cpu.max").exists():
            (self.path / "cpu.max").write_text(f"{share * PERIOD_US:.0f} {PERIOD_US}")
        else:
            (self.path / "cpu.cfs_period_us").write_text(str(PERIOD_US))
            (self.path / "cpu.cfs_quota_us").write_text(f"{share * PERIOD_US:.0f}")

    @contextmanager
    def for_new_processes(self) -> Iterator[None]:
        """Processes that start during the block stay in the group."""
        (self.path / "cgroup.procs").write_text(str(os.getpid()))
        try:
            yield
        finally:
            (self.path.parent / "cgroup.procs").write_text(str(os.getpid()))


class Experiment:
    def __init__(self, site: Site, model_dir: Path, photos: Path, quota: Quota) -> None:
        self._site = site
        self._model_dir = model_dir
        self._manifest = load_manifest(model_dir)
        self._photos = [np.fromfile(path, np.uint8) for path in sorted(photos.rglob("*.jpg"))[:300]]
        self._quota = quota
        self._rng = random.Random(1)

    def start(self, tier: str, *options: object) -> None:
        self._site.start(
            tier, tier, "node", "--tier", tier, "--model-dir", self._model_dir, "--set=workload.max_changed_answers=1", *options
        )

    def play(self, label: str, number: int = 20, decision: Decision | None = None) -> None:
        """Send a photograph each second, and print who decided, where it was computed, and the speeds that the device knows."""
        outcomes: list[Outcome] = []
        with self._site.client() as session:
            for due_s in itertools.islice(itertools.count(time.monotonic(), 1.0), number):
                time.sleep(max(0.0, due_s - time.monotonic()))
                outcomes.append(session.infer(self._manifest.model, self._rng.choice(self._photos), DEADLINE_S, decision))
            status = session.status()
        answered = [one for one in outcomes if one.status == "ok" and one.decision is not None]
        places = Counter(f"{placement(one.decision, self._manifest.exit_ends)} {one.decision.variant}" for one in answered if one.decision)
        speeds = [f"{node.tier} {speed.slowdown:.1f}" for node in status.telemetry for speed in node.speeds.values()]
        latency_ms = np.median([one.latency_s if one.status == "ok" else DEADLINE_S for one in outcomes]) * 1e3
        by_policy = sum(one.decided_by == "policy" for one in outcomes)
        cells = (
            label,
            f"{len(answered)} of {number}",
            f"{by_policy}" + "".join(f", drift of the {drift.part}" for drift in status.drift if drift.is_beyond_limit),
            ", ".join(f"{count} {place}" for place, count in places.most_common()),
            f"{latency_ms:.0f}",
            ", ".join(speeds),
        )
        print(f"| {' | '.join(cells)} |")

    def until_tiers(self, number: int) -> None:
        with self._site.client() as session:
            while len(session.status().telemetry) != number:
                time.sleep(0.1)

    def run(self, share: float) -> None:
        network = self._site.network
        end = self._manifest.num_stages
        alone = Decision(model=self._manifest.model, variant="fp32", cuts=(end, end), exit=len(self._manifest.exit_ends) - 1)
        print("| | in time | decided by the policy | computed on | median ms | slowdowns |\n" + "|---" * 6 + "|")
        self.start("edge")
        self._quota.set(share)
        with self._quota.for_new_processes():
            self.start("device", "--upstream", self._site.address("edge"))
        self.until_tiers(2)
        self.play("the first request, at 20 Mbit/s", 1)
        self.play("the next ones")
        self.play("the client keeps fp32 on the device", 8, alone)
        network.set_link(0.05)
        self.play("the link falls to 0.05 Mbit/s")
        network.set_link(20)
        self._site.kill("edge")
        self.until_tiers(1)
        self.play("the server is gone")
        self.start("edge")
        self.until_tiers(2)
        self.play("a server is back, at 20 Mbit/s")
        network.set_link(2, round_trip_s=0.15)
        self.play("2 Mbit/s, round trip 150 ms")
        self._quota.set(1.0)
        self.play("the device gets a whole core; the next minute", 60)
        self.play("after that")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    for name in ("work", "model_dir", "photos"):
        parser.add_argument(name, type=lambda text: Path(text).absolute())
    parser.add_argument("--share", type=float, default=0.1, help="of one core that the device gets")
    given = parser.parse_args()
    become_device()
    given.work.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        group = (CGROUPS / "cpu" if (CGROUPS / "cpu").is_dir() else CGROUPS) / f"drlctl-{os.getpid()}"
        group.mkdir()
        stack.callback(group.rmdir)
        site = Site(Network(stack), given.work, given.model_dir)
        Experiment(site, given.model_dir, given.photos, Quota(group)).run(given.share)


if __name__ == "__main__":
    main()
