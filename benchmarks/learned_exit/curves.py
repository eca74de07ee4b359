"""Learning curves of the learned exit: its share of the responses, the agreement with the untouched model, and the CPU time."""

from __future__ import annotations

import asyncio
import json
import sys
from collections.abc import Sequence
from pathlib import Path
from statistics import fmean

import msgspec

from benchmarks.busy_site.machines import Machines
from benchmarks.busy_site.play import send_all
from benchmarks.busy_site.situations import Arrival, Situation
from benchmarks.learned_exit.site import DEVICE, EDGE, Site
from drlctl.runtime.artifacts.losses import LEARNED

BLOCK = 100
"""The number of requests between two readings of the CPU time."""
LOAD = 0.7
"""Requests arrive so often that the full model would take this share of one core."""
DEADLINE_S = 5.0


class Block(msgspec.Struct):
    """Consecutive requests. One without a response counts as a disagreement."""

    phase: str
    num_requests: int
    num_learned: int
    num_agreed: int
    cpu_ratio: float
    """The CPU time of all processes on both machines, over that of the untouched model alone."""
    learning_ratio: float
    """The part of it that lessons took."""


def send_phase(machines: Machines, site: Site, model: str, full_s: float, phase: str, files: Sequence[Path]) -> list[Block]:
    """Send each file once. `full_s`: the CPU time of the untouched model for a file."""
    situation = Situation(0, 0, inputs="photos", model=model)
    answers = json.loads((machines.work / f"{model}.json").read_text())
    blocks = []
    for start in range(0, len(files), BLOCK):
        arrivals = [Arrival(index * full_s / LOAD, 0, file, DEADLINE_S) for index, file in enumerate(files[start : start + BLOCK])]
        cpu_before_s, learning_before_s = machines.read_cpu_s(EDGE, DEVICE), site.read_learning_s()
        replies = asyncio.run(send_all(site, situation, arrivals, [], answers, 1.0))
        cpu_s = machines.read_cpu_s(EDGE, DEVICE) - cpu_before_s
        learning_s = site.read_learning_s() - learning_before_s

        num_learned = sum(reply.is_in_time and LEARNED in reply.details["produced_by"] for reply in replies)
        num_agreed = sum(reply.is_in_time and reply.is_same for reply in replies)
        plain_s = full_s * len(replies)
        blocks.append(Block(phase, len(replies), num_learned, num_agreed, cpu_s / plain_s, learning_s / plain_s))
        print(f"{phase}, from request {start}: {describe(blocks[-1:])}", file=sys.stderr)
    return blocks


def summarise(blocks: Sequence[Block]) -> tuple[float, float, float, float]:
    """In percent: the responses of the learned exit, the agreement, the CPU time, and that of the lessons."""
    sizes = [block.num_requests for block in blocks]
    return (
        100 * sum(block.num_learned for block in blocks) / sum(sizes),
        100 * sum(block.num_agreed for block in blocks) / sum(sizes),
        100 * fmean([block.cpu_ratio for block in blocks], sizes),
        100 * fmean([block.learning_ratio for block in blocks], sizes),
    )


def describe(blocks: Sequence[Block]) -> str:
    return "{:.1f} % by the learned exit, {:.1f} % agreement, {:.0f} % of the CPU time, {:.1f} % for lessons".format(*summarise(blocks))


def plot_curve(blocks: Sequence[Block], path: Path, smoothing: int = 3) -> None:
    """Three panels over the requests. Each point covers up to `smoothing` blocks of one phase."""
    from matplotlib.figure import Figure

    figure = Figure(figsize=(7, 6), layout="constrained")
    panels = figure.subplots(3, sharex=True)
    sent = 0
    for phase in dict.fromkeys(block.phase for block in blocks):
        of_phase = [block for block in blocks if block.phase == phase]
        points = []
        for start in range(0, len(of_phase), smoothing):
            group = of_phase[start : start + smoothing]
            sent += sum(block.num_requests for block in group)
            points.append((sent, *summarise(group)))
        for row, panel in enumerate(panels, start=1):
            panel.plot([point[0] for point in points], [point[row] for point in points], "o-", label=phase)

    for panel, title in zip(panels, ("answered by the\nlearned exit, %", "agreement, %", "CPU time, % of\nthe full model"), strict=True):
        panel.set_ylabel(title)
        panel.grid(alpha=0.3)
    panels[0].set_ylim(0, 100)
    panels[0].legend(loc="upper left")
    panels[2].set_ylim(bottom=0)
    panels[2].set_xlabel("requests")
    figure.savefig(path, dpi=110)
