"""Training of the application's networks, one per resolution.  Needs the `train` extra.

The golden network learns pseudo-labels of the first frames.  The others learn the answers of the golden one, because their accuracy is
measured against it (distillation with hard targets: Hinton, Vinyals, Dean, arXiv:1503.02531, section 2).  The busy region has most of the
cells that the golden network reports.

The training crops are shifted by up to one cell, and half of them are mirrored, with their masks.
"""

from __future__ import annotations

from functools import partial
from pathlib import Path

import numpy as np
from PIL import Image

from drlctl.experiments.studies.video.geometry import CELL, Region, busy_region, cut_out, whole
from drlctl.experiments.studies.video.knobs import GOLDEN, Knobs, RegionName
from drlctl.experiments.studies.video.live import Application
from drlctl.experiments.studies.video.occupancy import answer_cells, cell_spec, train_cells
from drlctl.experiments.studies.video.pseudo_labels import background, moving_pixels, occupied_cells
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.progress import Progress, between

COPIES = 6
"""Training crops per frame."""
BUSY_SHARE = 0.95
"""Share of the occupied cells that the busy region has on the training frames."""


def teach(frames: np.ndarray, knobs: Knobs, *, seed: int, progress: Progress) -> Application:
    """Train networks on frames of one camera, uint8 [N, H, W, 3] of whole cells, or find them in the cache.

    Raises InvalidInput if nothing moves in the frames, MissingExtra without the `train` extra.
    """
    weights = _teach_scales(frames, knobs, seed, between(progress, 0.0, 0.5))
    golden = GOLDEN.view.scale
    answers = answer_cells(_at_scale(frames, golden), weights[golden], CELL // golden)
    grid = answers.shape[1:]
    regions: dict[RegionName, Region] = {"whole": whole(grid), "busy": busy_region(answers, BUSY_SHARE)}
    model_dirs = {}
    for number, view in enumerate(knobs.views):
        progress(f"building {view.name}", 0.5 + number / len(knobs.views) / 2)
        size = regions[view.region].size(view.scale)
        model_dirs[view] = build_spec(cell_spec(view.name, weights[view.scale], CELL // view.scale, (3, *size)))
    return Application(grid=grid, regions=regions, model_dirs=model_dirs)


def _teach_scales(frames: np.ndarray, knobs: Knobs, seed: int, progress: Progress) -> dict[int, Path]:
    """Train the weights for every scale, the golden one first."""
    moving = moving_pixels(frames, background(frames))
    if not occupied_cells(moving, CELL).any():
        raise InvalidInput("nothing moves in the training frames; use frames with moving objects")
    crops, labels = training_crops(frames, moving, COPIES, np.random.default_rng(seed))
    weights: dict[int, Path] = {}
    for number, scale in enumerate(sorted(knobs.scales)):
        part = between(progress, number / len(knobs.scales), (number + 1) / len(knobs.scales))
        training = partial(part, f"training at 1/{scale} of the resolution")
        training(0.0)
        pictures = _at_scale(crops, scale)
        weights[scale] = train_cells(pictures, labels, progress=training)
        if scale == GOLDEN.view.scale:
            labels = answer_cells(pictures, weights[scale], CELL // scale)
    return weights


def training_crops(frames: np.ndarray, moving: np.ndarray, copies: int, rng: np.random.Generator) -> tuple[np.ndarray, np.ndarray]:
    """Shifted and mirrored crops, one row and one column of cells smaller than the frames, and their occupied cells.

    Frames uint8 [N, H, W, 3] and masks bool [N, H, W] -> (uint8 [N * copies, h, w, 3], bool [N * copies, rows, columns])
    """
    height = frames.shape[1] - CELL
    width = frames.shape[2] - CELL
    crops = []
    masks = []
    for frame, mask in zip(frames, moving, strict=True):
        for top, left in rng.integers(0, CELL + 1, (copies, 2)):
            turn = slice(None, None, -1 if rng.random() < 0.5 else 1)
            crops.append(frame[top : top + height, left : left + width][:, turn])
            masks.append(mask[top : top + height, left : left + width][:, turn])
    return np.stack(crops), occupied_cells(np.stack(masks), CELL)


def _at_scale(frames: np.ndarray, scale: int) -> np.ndarray:
    """Scale whole frames uint8 [N, H, W, 3] to network inputs uint8 [N, 3, H / scale, W / scale]."""
    region = whole((frames.shape[1] // CELL, frames.shape[2] // CELL))
    return np.concatenate([cut_out(Image.fromarray(frame), region, scale) for frame in frames])
