"""`drlctl video`."""

from __future__ import annotations

from pathlib import Path
from typing import Annotated, Literal

import typer

from drlctl.commands.options import JsonOption, SeedOption, WideOption
from drlctl.console.completion import complete_scenario

FRAMES = "video/frames"


def command(
    frames: Annotated[
        Path | None, typer.Argument(help=f"Folder with the frames of one fixed camera, as pictures [default: {FRAMES} in $DRLCTL_DATA].")
    ] = None,
    target: Annotated[float, typer.Option(min=0.01, max=1.0, help="Least accuracy: F1 score against the golden setting.")] = 0.9,
    cost: Annotated[Literal["energy", "bytes", "compute"], typer.Option(help="Cost to minimise.")] = "energy",
    tier: Annotated[Literal["device", "edge", "cloud"], typer.Option(help="Tier on which the networks run.")] = "edge",
    scenario: Annotated[
        str,
        typer.Option(
            help="Scenario whose tiers and links are used: a shipped one, or the path of a .toml file.", autocompletion=complete_scenario
        ),
    ] = "calm",
    window: Annotated[int, typer.Option(min=2, help="Number of frames after which settings are measured again.")] = 12,
    calibration: Annotated[
        int, typer.Option(min=1, help="Number of frames, at the beginning of a window, on which settings are measured.")
    ] = 4,
    keep: Annotated[int, typer.Option(min=1, help="Number of candidate settings that are measured in each window.")] = 3,
    seed: SeedOption = 0,
    wide: WideOption = False,
    as_json: JsonOption = False,
) -> None:
    """Tune a video application to an accuracy at the least cost.

    The application reports at every frame which cells of a fixed camera's picture are occupied.  A setting is a sampling period (every 1,
    2 or 3 frames), a resolution (1, 1/2 or 1/4) and a region (the whole frame, or the box with 95 % of the detections).  The golden
    setting analyses every frame, whole and in full resolution; accuracy is agreement with it.

    On the first half of the frames, small networks learn from pseudo-labels (moving pixels), and all 18 settings are measured.  On the
    second half four policies are compared: golden; the cheapest setting that reached the accuracy on the first half; reprofiling, which
    measures its candidates again in each window; and an oracle.  Every analysis is a request to real nodes.  The first run trains for a
    few minutes.
    """
    from drlctl.console.output import ProgressLine, print_json
    from drlctl.envs.scenario import load_scenario
    from drlctl.experiments.output.terminal import print_grid, print_lines
    from drlctl.experiments.studies.video.policy import Reprofiling
    from drlctl.experiments.studies.video.table import grid_of
    from drlctl.runtime.errors import InvalidInput
    from drlctl.workflows.studies.video import run_video

    try:
        policy = Reprofiling(target=target, cost=cost, window=window, calibration=calibration, num_kept=keep)
    except ValueError as exc:
        raise InvalidInput(str(exc)) from exc
    with ProgressLine() as progress:
        report = run_video(frames or _default(), load_scenario(scenario), policy, tier=tier, seed=seed, progress=progress)
    if as_json:
        print_json(report)
    else:
        print_lines(report.notes())
        print_grid(grid_of(report.rows), wide=wide)


def _default() -> Path:
    """The folder of frames in $DRLCTL_DATA.  Raises InvalidDataset if that is not set."""
    from drlctl.runtime.errors import InvalidDataset
    from drlctl.runtime.files import data_dir

    folder = data_dir()
    if folder is None:
        raise InvalidDataset("no frames: give a folder with the pictures of one fixed camera, or set DRLCTL_DATA")
    return folder / FRAMES
