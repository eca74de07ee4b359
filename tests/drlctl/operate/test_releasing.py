"""The operator's command follows a rollout to its end, and a failed one changes nothing."""

from __future__ import annotations

import errno
import os
import shutil
from pathlib import Path
from typing import Any

import pytest

from drlctl.operate import releasing
from drlctl.operate.founding import prepare_site
from drlctl.releases import publishing
from drlctl.releases.publishing import publish
from drlctl.runtime.console.output import ProgressLine
from drlctl.runtime.errors import InvalidRelease, NotStored
from drlctl.runtime.messages import NodeReport, ReleaseView, RolloutView
from drlctl.runtime.messages.download import Download
from drlctl.site.releases import Order, ReleaseFolder, RolloutState, order_rollback
from tests.support.live.own_models import add_net
from tests.support.live.sites import NO_IMAGE_CODECS
from tests.support.site.orders import carry_out


def make_state(**releases: int) -> RolloutState:
    """Release 2 is in use, and the connected devices run these."""
    nodes = tuple(
        NodeReport(name=name, tier="device", release=ReleaseView(present=number))
        for name, number in releases.items()
    )
    return RolloutState(order_id=2, view=RolloutView(present=2, nodes=nodes, num_nodes=len(nodes)))


@pytest.mark.parametrize(
    ("restart_s", "expected"), [(600.0, ("everywhere", 0)), (0.0, ("in use", 1))]
)
def test_a_node_that_starts_again_is_awaited_or_counted(
    restart_s: float, expected: tuple[str, int], tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    states = iter([make_state(door=2, yard=1), make_state(door=2), make_state(door=2, yard=2)])
    monkeypatch.setattr(ReleaseFolder, "state", lambda _: next(states))
    monkeypatch.setattr(releasing, "RESTART_S", restart_s)
    end = releasing.follow(tmp_path, Order(id=2, number=2, mode="direct"), print)
    assert (end.result, end.num_gone) == expected


def test_a_rollout_shows_bytes_and_rate_while_it_waits(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    download = Download(name="yard", done_bytes=10**7, total_bytes=4 * 10**7, bytes_per_s=5e5)
    fetching = RolloutView(present=1, candidate=2, phase="fetching", downloads=(download,))
    states = iter([RolloutState(order_id=2, view=fetching), make_state(yard=2)])
    monkeypatch.setattr(ReleaseFolder, "state", lambda _: next(states))
    steps: list[str] = []
    monkeypatch.setattr(ProgressLine, "__call__", lambda _, step: steps.append(step))
    releasing.follow(tmp_path, Order(id=2, number=2, mode="direct"), print)
    assert steps == ["yard is downloading: 10.0 of 40.0 MB (25%) at 4.00 Mbit/s, 60 s left"]


@pytest.fixture
def site(tmp_path: Path, empty_host: None) -> Path:
    """A site that serves the model `net`."""
    prepare_site(tmp_path / "site")
    publish(tmp_path / "site", [add_net()], settings=[NO_IMAGE_CODECS])
    carry_out(tmp_path / "site")
    return tmp_path / "site"


def read_files(folder: Path) -> dict[Path, bytes | None]:
    return {path: path.read_bytes() if path.is_file() else None for path in folder.rglob("*")}


@pytest.mark.slow
def test_overtaken_releases_report_whether_their_changes_are_in_use(site: Path) -> None:
    """The controller sees only the last of these orders."""
    _, on_trial = publish(site, [add_net((1, 0, 2))])
    _, private = publish(site, settings=["workload.max_similarity=0"])
    _, slow = publish(site, settings=["workload.deadline_s=3", "objective.miss=7"])
    _, quick = publish(site, settings=["workload.deadline_s=1"])
    carry_out(site)

    ends = [releasing.follow(site, order, print) for order in (on_trial, private, slow, quick)]
    assert [(end.release, end.result) for end in ends] == [
        (2, "withdrawn"),
        (3, "everywhere"),
        (4, "withdrawn"),
        (5, "everywhere"),
    ]
    assert ends[0].reason.endswith("release 5 does not have its model net")
    assert ends[1].reason == "release 3 is in use as a part of the later release 5"
    assert ends[2].reason.endswith("release 5 does not have its workload.deadline_s")


@pytest.mark.slow
def test_a_release_does_not_undo_a_canary_that_passed_while_it_was_prepared(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    publish(site, [add_net((1, 0, 2))])
    monkeypatch.setattr(publishing, "_check_speeds", lambda *_: carry_out(site))
    with pytest.raises(InvalidRelease, match="now has release 2"):
        publish(site, settings=["workload.deadline_s=1"])
    assert ReleaseFolder(site).numbers() == [1, 2]


@pytest.mark.slow
def test_a_release_leaves_nothing_behind_whichever_write_fails(
    site: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    model_dir = add_net((1, 0, 2))
    before = read_files(site)
    rename = os.replace
    num_left = 0

    def rename_or_fail(source: Any, target: Path) -> None:
        nonlocal num_left
        num_left -= Path(target).is_relative_to(site)
        if num_left < 0:
            raise OSError(errno.ENOSPC, os.strerror(errno.ENOSPC))
        rename(source, target)

    monkeypatch.setattr(os, "replace", rename_or_fail)
    errors = []
    while ReleaseFolder(site).read_last_order().number == 1:
        assert read_files(site) == before
        num_left = len(errors)
        try:
            publish(site, [model_dir])
        except NotStored as exc:
            errors.append(str(exc))

    assert len(errors) > 5
    assert all(error.endswith("No space left on device") for error in errors)
    ReleaseFolder(site).check_files(ReleaseFolder(site).read(2))


@pytest.mark.slow
def test_a_model_leaves_room_for_a_rollback(site: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    model_dir = add_net((1, 0, 2))
    before = read_files(site)
    usage = shutil.disk_usage(site)

    def measure(_: Path) -> object:
        return usage if read_files(site) == before else usage._replace(free=4096)

    monkeypatch.setattr(shutil, "disk_usage", measure)
    with pytest.raises(NotStored, match="No space left"):
        publish(site, [model_dir])
    assert read_files(site) == before


@pytest.mark.slow
def test_the_next_command_removes_what_a_killed_release_has_left(site: Path) -> None:
    publish(site, settings=["workload.deadline_s=1"])
    left = site / "models" / ("a" * 64)
    left.mkdir()
    (left / "examples.npz").touch()
    order_rollback(site)
    assert not left.exists()
