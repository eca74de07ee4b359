"""The speeds that nodes report to a policy."""

from __future__ import annotations

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.messages import Speed
from tests.support.core.machines import tiny_manifest

MANIFEST: Manifest = tiny_manifest()
"""It takes 31 ms on the host that built it."""


def speeds(slowdown: float, version: str = MANIFEST.version) -> dict[str, Speed]:
    """A node's reported speeds, by the model's version."""
    return {version: Speed((("fp32", slowdown),), decoding=slowdown)}
