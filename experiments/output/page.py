"""A report as one HTML page without scripts or external files.

It suits wide and narrow screens, dark mode and print.
"""

from __future__ import annotations

from base64 import b64encode
from collections.abc import Mapping
from html import escape
from importlib import resources
from itertools import groupby
from pathlib import Path

from drlctl.experiments.output.table_layout import SCREENS, Screen, divide_columns, measure_wrapped
from drlctl.runtime.console.report import (
    Block,
    Cell,
    Facts,
    Grid,
    Plot,
    Report,
    Section,
    Sheet,
    Source,
    Text,
)
from drlctl.runtime.host.progress import Progress, divide_progress, ignore_progress
from drlctl.runtime.host.safe_text import make_printable
from drlctl.runtime.storage.files import write_atomically

_PHONE = "(max-width: 43.99rem)"
_NARROW = "/narrow"
"""Follows a plot's name in the key of its image for a phone."""
_POLICY = "default-src 'none'; img-src data:; style-src 'unsafe-inline'"


def write_page(
    report: Report, path: Path, plots: Path, progress: Progress = ignore_progress
) -> None:
    """Write the page, and its figures into the folder `plots`.

    Raises OSError, and MissingExtra without matplotlib.
    """
    from drlctl.experiments.output.style import render_narrow, write_figure

    images = {}
    figures = [block for block in report.blocks if isinstance(block, Plot)]
    for plot, part in divide_progress(progress, figures):
        part(f"drawing the plot {plot.name}", 0.0)
        images[plot.name] = write_figure(plots / plot.name, plot.draw, plot.source)
        images[plot.name + _NARROW] = render_narrow(plot)
    write_atomically(path, as_html(report, images).encode())


def as_html(report: Report, images: Mapping[str, bytes]) -> str:
    """The whole document.

    `images` has the PNG of each plot by name; a plot without one is left out.
    """
    style = resources.files(__package__).joinpath("page.css").read_text(encoding="utf-8")
    sections = [_render_section(section, images) for section in report.select_sections("page")]
    return (
        '<!DOCTYPE html>\n<html lang="en">\n<head>\n<meta charset="utf-8">\n'
        f'<meta http-equiv="Content-Security-Policy" content="{_POLICY}">\n'
        '<meta name="viewport" content="width=device-width, initial-scale=1">\n'
        f"<title>{_escape_text(report.title)}</title>\n<style>\n{style}</style>\n"
        "</head>\n<body>\n<main>\n"
        f"{_render_tag('h1', report.title)}\n{''.join(sections)}</main>\n</body>\n</html>\n"
    )


def _render_section(section: Section, images: Mapping[str, bytes]) -> str:
    content = ""
    for is_narrow, blocks in groupby(section.blocks, _is_narrow):
        html = "".join(_render_block(block, images) for block in blocks)
        content += f'<div class="columns">{html}</div>' if is_narrow and html else html
    heading = _render_tag("h2", section.title) if section.title else ""
    if content:
        return f"<section>{heading}{content}</section>\n"
    return ""


def _is_narrow(block: Block) -> bool:
    """Whether a block may share its row with other narrow blocks."""
    return isinstance(block, Plot) and block.draw_narrow is None


def _render_block(block: Block, images: Mapping[str, bytes]) -> str:
    match block:
        case Text():
            return _render_text(block) if block.lines else ""
        case Facts(pairs=pairs):
            items = (_render_tag("dt", name) + _render_tag("dd", value) for name, value in pairs)
            return f"<dl>{''.join(items)}</dl>"
        case Grid():
            return _render_table(block)
        case Plot(name=name):
            if images.get(name):
                return _render_figure(block, images)
            return ""
        case Sheet():
            return ""


def _render_text(text: Text) -> str:
    if text.style == "code":
        return "<pre>" + "\n".join(map(_escape_text, text.lines)) + "</pre>"
    if text.style in ("plain", "soft", "headline"):
        return "".join(_render_tag("p", line, text.style) for line in text.lines if line)
    items = "<ul>" + "".join(_render_tag("li", line) for line in text.lines) + "</ul>"
    if text.style == "list":
        return items
    return f'<div class="note">{_render_tag("h3", text.title)}{items}</div>'


def _render_figure(plot: Plot, images: Mapping[str, bytes]) -> str:
    description = _escape_text(f"{plot.title}, {plot.source}. {plot.caption}")
    image = f'<img src="{_embed(images[plot.name])}" alt="{description}">'
    if narrow := images.get(plot.name + _NARROW):
        image = f'<picture><source media="{_PHONE}" srcset="{_embed(narrow)}">{image}</picture>'
    title = f"<h3>{_escape_text(plot.title)} {_render_source(plot.source)}</h3>"
    caption = _render_tag("figcaption", plot.caption)
    return f"<figure>{title}{image}{caption}</figure>\n"


def _embed(png: bytes) -> str:
    return f"data:image/png;base64,{b64encode(png).decode()}"


def _render_source(source: Source | None) -> str:
    if source is None:
        return ""
    return _render_tag("span", source, "source live" if source == "live" else "source")


def _render_table(grid: Grid) -> str:
    """The table for each kind of screen, in as many parts as it needs there."""
    html = ""
    for screen in SCREENS:
        parts = (_render_part(grid, columns, screen) for columns in divide_columns(grid, screen))
        html += f'<div class="{screen.name}">{"".join(parts)}</div>'
    return f'<div class="table">{_render_source(grid.source)}{html}</div>'


def _render_part(grid: Grid, columns: range, screen: Screen) -> str:
    """A table of the first column and these others."""
    kinds = {index: "" if grid.is_numeric(index) else "text" for index in (0, *columns)}
    head = ""
    for index, kind in kinds.items():
        width = f' style="min-width:{measure_wrapped(grid, index, screen)}ch"'
        title = _escape_text(grid.header[index])
        head += f'<th scope="col"{_format_class(kind)}{width}>{title}</th>'

    body = ""
    for number, row in enumerate(grid.rows):
        cells = "".join(_render_cell(row[index], kind) for index, kind in kinds.items())
        body += f"<tr{_format_class('learned' if number == grid.emphasised else '')}>{cells}</tr>\n"

    return (
        f'<div class="scroll"><table>\n<thead><tr>{head}</tr></thead>\n<tbody>\n{body}</tbody>\n'
        "</table></div>"
    )


def _render_cell(content: str | Cell, kind: str) -> str:
    cell = Cell(content) if isinstance(content, str) else content
    if cell.colour:
        swatch = f'<span class="swatch" style="background:{_escape_text(cell.colour)}"></span>'
    else:
        swatch = ""
    value = _render_tag("b", cell.text, "best") if cell.best else _escape_text(cell.text)
    below = _render_tag("small", cell.below) if cell.below else ""
    return f"<td{_format_class(kind)}>{swatch}{value}{below}</td>"


def _render_tag(name: str, text: str, kind: str = "") -> str:
    return f"<{name}{_format_class(kind)}>{_escape_text(text)}</{name}>"


def _escape_text(text: str) -> str:
    return escape(make_printable(text))


def _format_class(kind: str) -> str:
    if kind:
        return f' class="{escape(kind)}"'
    return ""
