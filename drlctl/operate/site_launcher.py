"""The launcher of a site on one host. This module imports little, so that it can start first."""

from __future__ import annotations

from drlctl.runtime.host.launcher import Launcher
from drlctl.runtime.host.platforms import require_posix

SITE_MODULES = (
    "drlctl.cli",
    "drlctl.controller.daemon",
    "drlctl.operate.joined_node",
    "drlctl.operate.services",
    "drlctl.frontends.http.frontend",
    "drlctl.agents.device.device_policy",
    "filelock",
    "numpy.random",
    "uvloop",
)
"""These import nearly all that a controller and its nodes need, and start no thread."""


def start_launcher() -> Launcher:
    """Begin the imports for the controller and the nodes of a site on this host."""
    require_posix()
    return Launcher(SITE_MODULES)
