"""Writes the pooling metadata of a sentence-transformers model."""

from __future__ import annotations

import json
from pathlib import Path
from typing import Any

from drlctl.runtime.storage.files import write_atomically


def declare_pooling(folder: Path, config: dict[str, Any], *further: str) -> None:
    """Declare a transformer, a pooling with this configuration, and further modules."""
    modules = [
        {"type": f"sentence_transformers.models.{name}"}
        for name in ("Transformer", "Pooling", *further)
    ]
    write_atomically(folder / "modules.json", json.dumps(modules).encode())
    write_atomically(folder / "1_Pooling/config.json", json.dumps(config).encode())
