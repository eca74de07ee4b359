"""Tests of log lines."""

from __future__ import annotations

import json
import logging
import sys

from drlctl.runtime.host.logs import JsonLines, TextLines


def line(formatter: logging.Formatter, **details: str | float) -> str:
    """The line of a change of state."""
    record = logging.LogRecord("drlctl.state", logging.WARNING, "", 0, "a node is lost", None, None)
    record.details = details
    return formatter.format(record)


def test_details_are_members_of_a_json_object() -> None:
    """So that programs can filter by them."""
    parsed = json.loads(line(JsonLines(), node="edge\n", after_s=0.32))
    assert parsed.pop("at").endswith("Z")
    assert parsed == {"level": "warning", "logger": "drlctl.state", "text": "a node is lost", "node": "edge\n", "after_s": 0.32}


def test_a_value_cannot_look_like_another_line() -> None:
    """Values may come from other hosts."""
    text = line(TextLines(), node="edge", reason="x\n2026 ERROR forged")
    assert text.endswith(r"WARNING drlctl.state: a node is lost node=edge reason='x\n2026 ERROR forged'")
    assert "\n" not in text


def test_a_message_and_its_traceback_cannot_look_like_another_line() -> None:
    """Nor can they control a terminal."""
    hostile = "x\x1b[2J\x9b\n2026 ERROR forged"
    try:
        raise ValueError(hostile)
    except ValueError:
        record = logging.LogRecord("drlctl", logging.WARNING, "", 0, "refused %s", (hostile,), sys.exc_info())
    first, *others = TextLines().format(record).splitlines()
    assert first.endswith(r"refused x\u001b[2J\u009b\n2026 ERROR forged")
    assert all(other.startswith("  ") and other.isprintable() for other in others)
    assert JsonLines().format(record).isprintable()
    assert json.loads(JsonLines().format(record))["text"] == f"refused {hostile}"
