"""`drlctl study video` as a function: train the networks, start nodes, and run every policy on the same frames."""

from __future__ import annotations

from pathlib import Path

import numpy as np

from drlctl.envs.scenario import Scenario
from drlctl.experiments.results.runs import RunFolder, create_run
from drlctl.experiments.running.device_session import device_session
from drlctl.experiments.studies.video.frames import load_frames
from drlctl.experiments.studies.video.geometry import CELL
from drlctl.experiments.studies.video.knobs import FrameView, Knobs
from drlctl.experiments.studies.video.live import LiveCamera
from drlctl.experiments.studies.video.measure import Analysis, f1, measure
from drlctl.experiments.studies.video.policy import Reprofiling
from drlctl.experiments.studies.video.pseudo_labels import background, moving_pixels, occupied_cells
from drlctl.experiments.studies.video.report import VIDEO_NAME, VideoRun, row_of
from drlctl.experiments.studies.video.strategies import Analyse, run_strategies, survey
from drlctl.runtime.extras import require
from drlctl.runtime.files import write_json
from drlctl.runtime.messages import Tier
from drlctl.runtime.progress import Progress, between
from drlctl.runtime.video import without_password

TEACHING_END = 0.4
"""Share of training in the progress."""


def run_video(
    source: Path | str,
    scenario: Scenario,
    policy: Reprofiling,
    *,
    knobs: Knobs = Knobs(),  # noqa: B008  # frozen
    tier: Tier = "edge",
    seed: int = 0,
    root: Path,
    run_name: str | None = None,
    progress: Progress,
) -> RunFolder:
    """Train on the first half of the source's frames, then run every strategy on the second half through the scenario's nodes.

    Only the tiers and links of the scenario are used.  Writes video.json into a run folder.  Raises InvalidDataset for a source without
    enough frames, InvalidInput if nothing moves in them, MissingExtra without the extra `train`, SystemFailure if a node does not start.
    """
    frames = load_frames(source, CELL)
    require("train")
    from drlctl.experiments.studies.video.teaching import teach

    half = len(frames) // 2
    application = teach(frames[:half], knobs, seed=seed, progress=between(progress, 0.0, TEACHING_END))
    run = create_run(root, scenario, seeds=[seed], name=run_name)
    topology = scenario.topology.without_reuse()
    blank = np.zeros(application.grid, dtype=np.bool_)
    with device_session(topology, application.model_dirs.values()) as session:
        analyse = _with_progress(LiveCamera(session, frames, application, tier, topology), between(progress, TEACHING_END, 1.0))
        learnt = measure(knobs.settings, survey(knobs.views, range(half), analyse), blank)
        streams = run_strategies(policy, knobs, learnt, range(half, len(frames)), analyse, blank)
    golden = streams[0].reports
    moving = moving_pixels(frames[half:], background(frames[:half]))
    results = VideoRun(
        folder=without_password(str(source)),
        num_teaching=half,
        num_played=len(frames) - half,
        grid=application.grid,
        busy=application.regions["busy"],
        tier=tier,
        policy=policy,
        pseudo_label_f1=f1(occupied_cells(moving, CELL), golden),
        emulation=tuple(scenario.topology.emulation_notice()),
        learnt=learnt,
        rows=tuple(row_of(stream, golden, policy.target) for stream in streams),
    )
    write_json(run.path / VIDEO_NAME, results)
    return run


def _with_progress(camera: Analyse, progress: Progress) -> Analyse:
    """The same function, with progress.  The number of requests is not known beforehand."""
    taken = 0

    def analyse(view: FrameView, frame: int) -> Analysis:
        nonlocal taken
        taken += 1
        progress(f"request {taken}, frame {frame}: {view.name}", taken / (taken + 200))
        return camera(view, frame)

    return analyse
