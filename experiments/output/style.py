"""The style of all figures, and their files: PNG for screens, PDF and SVG for papers."""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import Any

from drlctl.experiments.output.palette import GRID, INK, PAPER, SOFT
from drlctl.runtime.console.report import Plot, Source
from drlctl.runtime.host.extras import make_extra_error
from drlctl.runtime.storage.files import write_atomically

try:
    from matplotlib import rc_context
    from matplotlib.axes import Axes
    from matplotlib.axis import Axis
    from matplotlib.figure import Figure
    from matplotlib.patches import Patch
    from matplotlib.ticker import LogLocator, NullFormatter
    from matplotlib.transforms import Bbox
except ImportError as exc:
    raise make_extra_error("a plot", "report") from exc

__all__ = [
    "COLUMN_INCHES",
    "PAGE_INCHES",
    "PHONE_INCHES",
    "Axes",
    "Figure",
    "Patch",
    "add_legend_below",
    "label_log_axis",
    "render_narrow",
    "write_figure",
]

COLUMN_INCHES = 3.5
"""One column of a two-column paper (IEEE)."""
PAGE_INCHES = 7.16
"""Both columns."""
PHONE_INCHES = 3.9
"""The width at which the text of a wide figure stays legible on a phone."""
PNG_DOTS_PER_INCH = 300
_METADATA: dict[str, dict[str, None]] = {
    "png": {"Software": None},
    "pdf": {"CreationDate": None},
    "svg": {"Date": None},
}
"""Without dates, so that the same data gives the same bytes."""
_SETTINGS: dict[Any, Any] = {
    "figure.facecolor": PAPER,
    "axes.facecolor": PAPER,
    "savefig.facecolor": PAPER,
    "text.color": INK,
    "text.parse_math": False,  # a `$` in the name of a policy is a `$`
    "axes.labelcolor": INK,
    "axes.titlecolor": INK,
    "axes.edgecolor": SOFT,
    "axes.linewidth": 0.6,
    "xtick.color": SOFT,
    "ytick.color": SOFT,
    "xtick.labelcolor": INK,
    "ytick.labelcolor": INK,
    "xtick.major.width": 0.6,
    "ytick.major.width": 0.6,
    "grid.color": GRID,
    "grid.linewidth": 0.6,
    "axes.grid": True,
    "axes.axisbelow": True,
    "axes.spines.top": False,
    "axes.spines.right": False,
    "font.size": 8,
    "axes.titlesize": 8,
    "axes.labelsize": 8,
    "xtick.labelsize": 7,
    "ytick.labelsize": 7,
    "legend.fontsize": 7,
    "legend.frameon": False,
    "legend.handlelength": 1.4,
    "legend.columnspacing": 1.2,
    "hatch.linewidth": 0.7,
    "figure.constrained_layout.use": True,
    "pdf.fonttype": 42,  # whole TrueType fonts: some publishers refuse Type 3
    "svg.hashsalt": "drlctl",
}


def write_figure(
    stem: Path, draw: Callable[[], Figure | None], source: Source | None = None
) -> bytes:
    """Draw a figure and write it as `stem`.png, .pdf and .svg, with embedded fonts.

    Returns the PNG.

    Returns empty bytes and writes no file if `draw` returns None. Raises OSError.
    """
    files = _render(draw, source, list(_METADATA))
    for kind, content in files.items():
        write_atomically(stem.with_name(f"{stem.name}.{kind}"), content)
    return files.get("png", b"")


def render_narrow(plot: Plot) -> bytes:
    """The PNG of a wide figure for a phone; empty if there is none."""
    if plot.draw_narrow is None:
        return b""
    return _render(plot.draw_narrow, plot.source, ["png"]).get("png", b"")


def _render(
    draw: Callable[[], Figure | None], source: Source | None, kinds: Sequence[str]
) -> dict[str, bytes]:
    """Kind of file -> its content. The figure names its source, also outside of the page."""
    with rc_context(_SETTINGS):
        figure = draw()
        if figure is None:
            return {}
        if source is not None:
            title = f"{source.upper()}\n{figure.get_suptitle()}".strip()
            figure.suptitle(title, x=0.01, horizontalalignment="left", fontsize=7)

        engine = figure.get_layout_engine()
        if engine is not None:  # lay out once, not for every file again
            engine.execute(figure)
            figure.set_layout_engine("none")
            # The solver's last digits vary, and the ids in an SVG depend on them.
            for axes in figure.axes:
                axes.set_position(Bbox(axes.get_position(original=True).get_points().round(6)))
        return {kind: _encode(figure, kind) for kind in kinds}


def label_log_axis(axis: Axis) -> None:
    """Label a logarithmic axis at 1, 2 and 5 times powers of ten, in decimal notation."""
    axis.set_major_locator(LogLocator(subs=(1.0, 2.0, 5.0)))
    axis.set_major_formatter(lambda value, _: f"{value:g}")
    axis.set_minor_formatter(NullFormatter())


def add_legend_below(
    figure: Figure, handles: Sequence[Any], labels: Sequence[str], **options: Any
) -> None:
    """A legend below all axes, with as many columns as the figure's width allows."""
    for num_columns in range(min(4, len(labels)), 0, -1):
        legend = figure.legend(
            handles, labels, loc="outside lower center", ncols=num_columns, **options
        )
        if num_columns == 1 or legend.get_window_extent().width <= figure.bbox.width:
            return
        legend.remove()


def _encode(figure: Figure, kind: str) -> bytes:
    buffer = io.BytesIO()
    figure.savefig(buffer, format=kind, dpi=PNG_DOTS_PER_INCH, metadata=_METADATA[kind])
    return buffer.getvalue()
