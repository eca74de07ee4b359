"""Images beside their reconstructions by an attacker at each partition point."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import numpy as np

from drlctl.experiments.output.style import COLUMN_INCHES, Figure, write_figure

if TYPE_CHECKING:
    from drlctl.runtime.models.privacy.leakage import CutPrivacy

LABEL_INCHES = 0.75
NUM_SHOWN = 10
"""Number of images in a row."""


def write_reconstructions(
    profile_path: Path, images: np.ndarray, privacy: Mapping[str, Sequence[CutPrivacy]]
) -> list[Path]:
    """Write a figure for each variant beside the profile, and return the paths of the PNGs.

    A figure has the attacked images, which are uint8 [N, 1, C, H, W], and below them a labelled row
    for each partition point. Files and errors as `write_figure`.
    """
    originals = images[:NUM_SHOWN, 0] / 255.0
    paths = []
    for variant, cuts in privacy.items():
        rows = [(f"cut {cut.cut}\nNMSE {cut.nmse:.2f}", cut.guesses) for cut in cuts[1:]]
        path = profile_path.with_name(f"{profile_path.stem}-reconstructed-{variant}.png")
        draw = partial(_draw_grid, [("original", originals), *rows], len(originals))
        write_figure(path.with_suffix(""), draw)
        paths.append(path)
    return paths


def _draw_grid(rows: Sequence[tuple[str, np.ndarray]], num: int) -> Figure:
    side_inches = (COLUMN_INCHES - LABEL_INCHES) / num
    figure = Figure(figsize=(COLUMN_INCHES, side_inches * len(rows)))
    grid = figure.subplots(len(rows), num, squeeze=False)
    for line, (label, images) in zip(grid, rows, strict=True):
        for axes, image in zip(line, images[:num], strict=True):
            axes.imshow(
                _to_channels_last(image), cmap="gray_r" if len(image) == 1 else None, vmin=0, vmax=1
            )
            axes.set(xticks=[], yticks=[])
            axes.grid(visible=False)
            axes.spines[:].set_visible(False)
        line[0].set_ylabel(label, rotation=0, ha="right", va="center", fontsize=7)
    return figure


def _to_channels_last(image: np.ndarray) -> np.ndarray:
    """Convert [C, H, W] to [H, W, 3] if it has three channels, else to its first channel [H, W]."""
    return np.asarray(image.transpose(1, 2, 0) if len(image) == 3 else image[0])
