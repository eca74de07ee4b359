"""The version of drlctl that this process runs."""

from __future__ import annotations

from importlib import metadata


def _installed_version() -> str:
    try:
        return metadata.version("drlctl")
    except metadata.PackageNotFoundError:  # it runs from a folder of sources
        return ""


SOFTWARE_VERSION = _installed_version()
"""Empty if it is unknown. It is read at the start, because an upgrade changes the installed version under a running process."""
