"""Tests of log lines."""

from __future__ import annotations

import json
import logging
import sys

import pytest

from drlctl.runtime.host.logs import MAX_WARNINGS, STATE, JsonLines, TextLines, configure


def line(formatter: logging.Formatter, **details: str | float) -> str:
    """The line of a change of state."""
    record = logging.LogRecord("drlctl.state", logging.WARNING, "", 0, "a node is lost", None, None)
    record.details = details
    return formatter.format(record)


def test_details_are_members_of_a_json_object() -> None:
    """So that programs can filter by them."""
    parsed = json.loads(line(JsonLines(), node="edge\n", after_s=0.32))
    assert parsed.pop("at").endswith("Z")
    assert parsed == {
        "level": "warning",
        "logger": "drlctl.state",
        "text": "a node is lost",
        "node": "edge\n",
        "after_s": 0.32,
    }


def test_a_value_cannot_look_like_another_line() -> None:
    """Values may come from other hosts."""
    text = line(TextLines(), node="edge", reason="x\n2026 ERROR forged")
    assert text.endswith(
        r"WARNING drlctl.state: a node is lost node=edge reason='x\n2026 ERROR forged'"
    )
    assert "\n" not in text


def test_a_message_and_its_traceback_cannot_look_like_another_line() -> None:
    """Nor can they control a terminal."""
    hostile = "x\x1b[2J\x9b\n2026 ERROR forged"
    try:
        raise ValueError(hostile)
    except ValueError:
        record = logging.LogRecord(
            "drlctl", logging.WARNING, "", 0, "refused %s", (hostile,), sys.exc_info()
        )

    first, *others = TextLines().format(record).splitlines()
    assert first.endswith(r"refused x\u001b[2J\u009b\n2026 ERROR forged")
    assert all(other.startswith("  ") and other.isprintable() for other in others)
    assert JsonLines().format(record).isprintable()
    assert json.loads(JsonLines().format(record))["text"] == f"refused {hostile}"


@pytest.mark.parametrize("name", ["uvicorn.error", STATE.name])
def test_a_flood_of_one_kind_ends_for_a_minute_and_hides_no_other(
    name: str, capsys: pytest.CaptureFixture[str]
) -> None:
    def warn(text: str, lineno: int, at_s: float) -> None:
        logging.root.handle(
            logging.makeLogRecord(
                {
                    "name": name,
                    "levelno": logging.WARNING,
                    "msg": text,
                    "lineno": lineno,
                    "created": at_s,
                }
            )
        )

    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(logging.root, "handlers", [])
        configure()
        for _ in range(100):
            warn("flood", 1, 0.0)
        warn("other", 2, 1.0)
        warn("flood", 1, 60.0)
    *flood, other, later = capsys.readouterr().err.splitlines()
    assert len(flood) == MAX_WARNINGS
    assert "left_out" in flood[-1]
    assert other.endswith("other")
    assert later.endswith("flood")
