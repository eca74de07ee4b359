"""Tests of work that is spread over processes."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.experiments.spread import Part, spread
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.progress import Progress


def square(part: Part, progress: Progress) -> int:
    """Also leaves a file."""
    if part.argument < 0:
        raise InvalidInput(f"{part.argument} is negative")
    assert part.folder is not None
    part.folder.mkdir(exist_ok=True)
    (part.folder / "input").write_text(str(part.argument))
    progress("squared", 1.0)
    return int(part.argument**2)


@pytest.mark.slow
@pytest.mark.parametrize("num_processes", [1, 2])
def test_parts_run_in_order_or_in_processes(
    num_processes: int, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """With the same results, files and progress, and with the error of a part."""
    monkeypatch.setattr("drlctl.experiments.spread.count_usable_processors", lambda: num_processes)
    parts = [Part(f"part {number}", number, tmp_path / str(number)) for number in range(3)]
    seen: list[tuple[str, float]] = []
    done = spread(square, parts, progress=lambda step, share: seen.append((step, share)))
    assert {part.argument: result for part, result in done} == {0: 0, 1: 1, 2: 4}
    assert [(tmp_path / str(number) / "input").read_text() for number in range(3)] == [
        "0",
        "1",
        "2",
    ]
    assert sorted(step for step, _ in seen) == [f"part {number}: squared" for number in range(3)]
    assert max(share for _, share in seen) == 1.0
    with pytest.raises(InvalidInput, match="-1 is negative"):
        list(spread(square, [Part("", -1, tmp_path)] * 2))
