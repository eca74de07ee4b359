"""The operator's command follows a rollout to its end."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.operate import releasing
from drlctl.runtime.messages import NodeReport, ReleaseView, RolloutView
from drlctl.site.releases import Order, ReleaseFolder, RolloutState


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
