"""Each sentence and table row of docs/reference/security.md has an entry in promises.toml, which
names its tests.
"""

from __future__ import annotations

import tomllib
from pathlib import Path

from tests.support.docs import ROOT, read_security_units

PROMISES: dict[str, list[str]] = tomllib.loads(
    Path(__file__).with_name("promises.toml").read_text()
)


def exists(test: str) -> bool:
    path, _, function = test.partition("::")
    return (
        function.startswith("test_")
        and (ROOT / path).is_file()
        and f"\ndef {function}(" in (ROOT / path).read_text()
    )


def test_each_unit_has_one_entry() -> None:
    assert [
        unit for unit in read_security_units() if sum(map(unit.startswith, PROMISES)) != 1
    ] == []


def test_each_entry_has_one_unit() -> None:
    units = read_security_units()
    assert [words for words in PROMISES if sum(unit.startswith(words) for unit in units) != 1] == []


def test_each_named_test_exists() -> None:
    assert [test for tests in PROMISES.values() for test in tests if not exists(test)] == []
