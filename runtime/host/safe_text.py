"""Make text from peers, models and files safe to show."""

from __future__ import annotations

import json
import re

_CONTROL = re.compile(r"[\x00-\x1f\x7f-\x9f\u2028-\u202e\u2066-\u2069\ud800-\udfff]")
"""Matches control characters, line separators, changes of the writing direction, and surrogates.

Surrogates cannot be encoded.
"""


def make_printable(text: str) -> str:
    """The text as one line that cannot control a terminal.

    Its control characters become JSON escapes, so a line of JSON stays valid.
    """
    return _CONTROL.sub(lambda found: json.dumps(found[0])[1:-1], text)


def make_printable_block(text: str) -> str:
    """`make_printable` for text of several lines.

    All but the first are indented, so that none looks like another message.
    """
    return "\n  ".join(map(make_printable, text.split("\n")))
