"""Each sentence and table row of docs/reference/security.md has an entry in promises.toml, which
names its tests.
"""

from __future__ import annotations

import re
import tomllib
from pathlib import Path

ROOT = Path(__file__).parents[2]
PROMISES: dict[str, list[str]] = tomllib.loads(
    Path(__file__).with_name("promises.toml").read_text()
)


def read_units() -> list[str]:
    """The sentences, table rows and code blocks of the page, without headings, stars and the
    targets of links.
    """
    text = (
        (ROOT / "docs" / "reference" / "security.md")
        .read_text()
        .partition("## Report a vulnerability")[0]
    )
    text = re.sub(r"^#.*|^\|.*\n\|-.*|\*\*", "", text, flags=re.MULTILINE)
    text = re.sub(r"\[([^]]+)]\([^)]+\)", r"\1", text)
    units = []
    for block in re.split(r"\n\n|\n- |\n(?=\|)|```", text):
        line = " ".join(block.split()).removeprefix("- ")
        units += [line] if line.startswith("|") else re.split(r"(?<=[.!?]) ", line)
    return list(filter(None, units))


def exists(test: str) -> bool:
    path, _, function = test.partition("::")
    return (
        function.startswith("test_")
        and (ROOT / path).is_file()
        and f"\ndef {function}(" in (ROOT / path).read_text()
    )


def test_each_unit_has_one_entry() -> None:
    assert [unit for unit in read_units() if sum(map(unit.startswith, PROMISES)) != 1] == []


def test_each_entry_has_one_unit() -> None:
    units = read_units()
    assert [words for words in PROMISES if sum(unit.startswith(words) for unit in units) != 1] == []


def test_each_named_test_exists() -> None:
    assert [test for tests in PROMISES.values() for test in tests if not exists(test)] == []
