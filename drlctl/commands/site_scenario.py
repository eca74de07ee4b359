"""Measuring a site: the first step of `drlctl train`, `evaluate` and `profile` with --site."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from drlctl.console.output import ProgressLine, note

if TYPE_CHECKING:
    from drlctl.workflows.training.measured_site import MeasuredSite


def measure_site(
    folder: str, model: str, settings: Sequence[str] | None, *, only_connected: bool = False
) -> MeasuredSite:
    """Measure the site in this folder, or the default site, with a progress line.

    Then print what was assumed or left out.
    """
    from drlctl.site.folder import find_site_dir
    from drlctl.workflows.training.measured_site import fit_site_scenario

    with ProgressLine() as progress:
        progress("measuring the site", 0.0)
        measured = fit_site_scenario(
            Path(folder or find_site_dir()), model, settings, only_connected=only_connected
        )
    note(*measured.notices)
    return measured
