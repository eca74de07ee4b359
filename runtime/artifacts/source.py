"""The content hash of an ONNX file.

An application's session uses it to find the site's copy of its model.
"""

from __future__ import annotations

import hashlib
import os
import re
from pathlib import Path

HASH_PREFIX = "sha256:"
"""No model's name has a colon."""
_LOCATION = re.compile(rb"\n\x08location\x12(.)", re.DOTALL)
"""In protobuf's encoding: the key of a tensor's external file, and the length of that file's name.

A device has no `onnx` package.
"""


def hash_source(source: Path | bytes) -> str:
    """The hash of an ONNX model with its external weights; empty if those are not beside its file.

    Raises OSError.
    """
    content = source if isinstance(source, bytes) else source.read_bytes()
    digest = hashlib.sha256(content)
    for name in sorted(
        {
            os.fsdecode(content[key.end() : key.end() + ord(key[1])])
            for key in _LOCATION.finditer(content)
        }
    ):
        if isinstance(source, bytes) or name not in os.listdir(source.parent):
            return ""
        digest.update(source.with_name(name).read_bytes())
    return HASH_PREFIX + digest.hexdigest()
