"""Tests of the decision whether a trained version may be released."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.experiments.studies.fit.run import TrainedVersion
from drlctl.runtime.errors import InvalidRelease
from drlctl.workflows.releasing import release_trained


@pytest.mark.parametrize(("old", "new", "reason"), [(0.8, 0.8, "not better"), (0.8, 0.7, "not better"), (None, None, "cannot be compared")])
def test_only_a_better_version_is_released(old: float | None, new: float | None, reason: str, tmp_path: Path) -> None:
    """The error has the comparison, and the command that overrides it.  The site is not touched."""
    version = TrainedVersion(model="net", version="b", old_version="a", folder="net-b", accuracy=new, old_accuracy=old)
    with pytest.raises(InvalidRelease, match=f"{reason}.*drlctl release net-b"):
        release_trained(tmp_path, version)
    assert not any(tmp_path.iterdir())
