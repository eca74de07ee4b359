"""`drlctl video` as a function: train the networks, start nodes, and run every policy on the same frames."""

from __future__ import annotations

import contextlib
from collections.abc import Iterator
from pathlib import Path

import msgspec
import numpy as np

from drlctl.envs.scenario import Scenario
from drlctl.experiments.studies.video.agreement import f1
from drlctl.experiments.studies.video.frames import load_frames
from drlctl.experiments.studies.video.geometry import CELL, Region
from drlctl.experiments.studies.video.knobs import GOLDEN, Knobs, View
from drlctl.experiments.studies.video.live import Application, LiveCamera, at_tier, await_tiers
from drlctl.experiments.studies.video.measure import Analysis, Measured, measure
from drlctl.experiments.studies.video.policy import Reprofiling, cheapest
from drlctl.experiments.studies.video.pseudo_labels import background, moving_pixels, occupied_cells
from drlctl.experiments.studies.video.strategies import Analyse, run_fixed, run_oracle, run_reprofiled, survey
from drlctl.experiments.studies.video.table import Row, row_of
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.extras import require
from drlctl.runtime.messages import Tier
from drlctl.runtime.node.launch import launch_nodes
from drlctl.runtime.progress import Progress
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context

TEACHING_END = 0.4
"""Share of training in the progress.  The number of requests that follow is not known beforehand."""


class VideoReport(msgspec.Struct, frozen=True, kw_only=True):
    """The results of `drlctl video`."""

    folder: str
    num_teaching: int
    """Number of training frames, at the beginning.  All settings are measured on them too."""
    num_played: int
    """Number of the other frames, on which the policies are compared."""
    grid: tuple[int, int]
    busy: Region
    tier: Tier
    """The tier on which every network ran."""
    policy: Reprofiling
    pseudo_label_f1: float
    """F1 of the golden setting against pseudo-labels, which are no ground truth either."""
    emulation: tuple[str, ...]
    learnt: tuple[Measured, ...]
    """Measurements of all settings on the training frames."""
    rows: tuple[Row, ...]

    def notes(self) -> list[str]:
        """Lines of text about the conditions of the comparison."""
        rows, columns = self.grid
        return [
            f"policies are compared on {self.num_played} frames{' (FEW)' if self.num_played < 500 else ''} of one camera, after"
            f" {self.num_teaching} frames for training and for measuring all settings; there are no intervals",
            f"accuracy is agreement with the golden setting over {rows}x{columns} cells of {CELL} pixels, not with the truth; the golden"
            f" setting has F1 {self.pseudo_label_f1:.3f} against PSEUDO-LABELS (moving pixels)",
            f"busy region: {self.busy.rows} rows and {self.busy.columns} columns of cells from row {self.busy.top}, column"
            f" {self.busy.left}; every network runs on the {self.tier}",
            f"target: F1 {self.policy.target:g} at the least {self.policy.cost}; costs are means per frame of the camera and include"
            " measuring settings; energy is MODELLED; latency is that of one request",
            "fixed, as learnt: the cheapest setting on the training frames, where cheap settings may be more accurate than on new frames",
            "oracle: the best setting of each window in hindsight, a bound and not a policy",
            *self.emulation,
        ]


def run_video(
    folder: Path,
    scenario: Scenario,
    policy: Reprofiling,
    *,
    knobs: Knobs = Knobs(),  # noqa: B008  # frozen
    tier: Tier = "edge",
    seed: int = 0,
    progress: Progress,
) -> VideoReport:
    """Train on the first half of a folder's frames, then run every strategy on the second half through the scenario's nodes.

    Only the tiers and links of the scenario are used.  Raises InvalidDataset for a folder without enough frames, InvalidInput if
    nothing moves in them, MissingExtra without the extra `train`, SystemFailure if a node does not start.
    """
    frames = load_frames(folder, CELL)
    require("train")
    from drlctl.experiments.studies.video.teaching import teach

    half = len(frames) // 2
    application = teach(frames[:half], knobs, seed=seed, progress=lambda text, share: progress(text, share * TEACHING_END))
    with _camera(frames, application, scenario, tier) as camera:
        learnt, rows, golden = _run_all(camera, policy, knobs, range(half), range(half, len(frames)), application.grid, progress)
    moving = moving_pixels(frames[half:], background(frames[:half]))
    return VideoReport(
        folder=str(folder),
        num_teaching=half,
        num_played=len(frames) - half,
        grid=application.grid,
        busy=application.regions["busy"],
        tier=tier,
        policy=policy,
        pseudo_label_f1=f1(occupied_cells(moving, CELL), golden),
        emulation=tuple(scenario.topology.emulation_notice()),
        learnt=learnt,
        rows=rows,
    )


def _run_all(
    camera: Analyse, policy: Reprofiling, knobs: Knobs, teaching: range, frames: range, grid: tuple[int, int], progress: Progress
) -> tuple[tuple[Measured, ...], tuple[Row, ...], np.ndarray]:
    """(measurements of all settings on the training frames, the figures of each strategy, the golden report)"""
    blank = np.zeros(grid, dtype=np.bool_)
    analyse = _with_progress(camera, progress)
    learnt = measure(knobs.settings, survey(knobs.views, teaching, analyse), blank)
    fixed = cheapest(learnt, policy.target, policy.cost)
    golden = run_fixed("golden", GOLDEN, frames, analyse, blank)
    others = (
        run_fixed("fixed, as learnt", fixed, frames, analyse, blank),
        run_reprofiled("reprofiled", policy, learnt, frames, analyse, blank),
        run_oracle("oracle", policy, knobs.settings, survey(knobs.views, frames, analyse), blank),
    )
    return learnt, tuple(row_of(each, golden.reports, policy.target) for each in (golden, *others)), golden.reports


@contextlib.contextmanager
def _camera(frames: np.ndarray, application: Application, scenario: Scenario, tier: Tier) -> Iterator[LiveCamera]:
    """The scenario's nodes with all networks, and a client that analyses frames on them."""
    topology = scenario.topology.without_reuse()
    folders = tuple(application.model_dirs.values())
    with launch_nodes(topology, *folders) as nodes, Context() as context, Session(context, nodes.device_address) as session:
        await_tiers(session)
        yield LiveCamera(
            session,
            frames,
            application,
            at_tier(application.model_dirs, tier),
            prepare_slowdown=topology.device.slowdown_for(load_manifest(folders[0]).full_reference_s),
            compute_power=topology.compute_power,
        )


def _with_progress(camera: Analyse, progress: Progress) -> Analyse:
    """The same function, with progress."""
    taken = 0

    def analyse(view: View, frame: int) -> Analysis:
        nonlocal taken
        taken += 1
        progress(f"request {taken}, frame {frame}: {view.name}", min(0.99, TEACHING_END + (1 - TEACHING_END) * taken / (taken + 200)))
        return camera(view, frame)

    return analyse
