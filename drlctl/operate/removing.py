"""Waits until the machines of a site have confirmed the removal of a member."""

from __future__ import annotations

import time
from contextlib import closing
from pathlib import Path

from drlctl.operate.status import Questions
from drlctl.runtime.messages import ControllerReport
from drlctl.runtime.messages.site import Member
from drlctl.runtime.transport.sockets import Context
from drlctl.site.folder import is_served
from drlctl.site.local_nodes import format_controller_address
from drlctl.site.registry import CONFIRM_S

LOOK_S = 0.2


def wait_for_confirmation(site: Path, removed: Member) -> list[str]:
    """Wait up to CONFIRM_S for the machines to confirm a removal.

    Returns the names of the first few machines that may still trust the removed member.

    The other machines of its tier do not count, because they never trusted it.
    """
    missing = ["the controller"]
    until_s = time.monotonic() + CONFIRM_S
    with (
        Context(str(site / "keys")) as context,
        closing(Questions(context, {"controller": format_controller_address(site)})) as questions,
    ):
        while missing and is_served(site) and time.monotonic() < until_s:
            time.sleep(LOOK_S)
            if isinstance(report := questions.ask().processes["controller"], ControllerReport):
                missing = [
                    name
                    for tier, names in report.unconfirmed.items()
                    if tier != removed.tier
                    for name in names
                ]
    return missing
