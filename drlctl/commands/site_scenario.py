"""Measuring a site: the first step of the commands that simulate it."""

from __future__ import annotations

from collections.abc import Sequence
from pathlib import Path
from typing import TYPE_CHECKING

from drlctl.runtime.console.output import ProgressLine, note

if TYPE_CHECKING:
    from drlctl.workflows.site.measured_site import MeasuredSite


def measure_site(
    folder: str,
    model: str,
    settings: Sequence[str] | None,
    *,
    only_connected: bool = False,
    own_policies: Sequence[str] | None = None,
) -> MeasuredSite:
    """Measure the site in this folder, or the default site, and check its simulation.

    It prints what was assumed or left out, and the result of the check. `own_policies` are as for
    `check_site`.
    """
    from drlctl.site.folder import find_site_dir
    from drlctl.workflows.site.measured_site import fit_site_scenario
    from drlctl.workflows.site.site_check import check_site

    path = Path(folder or find_site_dir())
    with ProgressLine("measuring the site") as progress:
        measured = fit_site_scenario(path, model, settings, only_connected=only_connected)

        # Settings ask what would happen on another site, of which there is no recording.
        as_recorded = measured
        if settings and measured.is_recorded:
            as_recorded = fit_site_scenario(path, model, only_connected=only_connected)
        measured = check_site(measured, as_recorded, own_policies, progress)

    note(*measured.notices)
    if reproduction := measured.pair.profile.reproduction:
        note(reproduction.describe())
    return measured
