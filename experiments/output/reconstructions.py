"""Images beside their reconstructions by an attacker at each partition point."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path

import numpy as np

from drlctl.experiments.output.style import COLUMN_INCHES, Figure, write_figure

LABEL_INCHES = 0.75


def write_reconstructions(
    stem: Path, originals: np.ndarray, rows: Sequence[tuple[str, np.ndarray]]
) -> None:
    """Write a figure of the originals, and below them a labelled row for each partition point.

    The originals and the reconstructions in each row are [N, C, H, W], with values in 0..1.

    Files and errors as `write_figure`.
    """
    write_figure(stem, lambda: _draw_grid([("original", originals), *rows], len(originals)))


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
