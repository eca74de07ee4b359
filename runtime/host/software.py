"""The version of drlctl that this process runs, and the versions of other packages."""

from __future__ import annotations

from importlib import metadata


def find_version(package: str) -> str:
    """The installed version of a package; empty if it is not installed."""
    try:
        return metadata.version(package)
    except metadata.PackageNotFoundError:
        return ""


SOFTWARE_VERSION = find_version("drlctl")
"""Empty if it is unknown.

It is read at the start, because an upgrade changes the installed version under a running process.
"""
