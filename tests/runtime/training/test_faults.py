"""One suite of faults for every architecture, with real trainers in virtual time.

`Wires.run` fails if a job hangs.
"""

from __future__ import annotations

import functools
import random
from pathlib import Path
from typing import Any

import numpy as np
import pytest

from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.messages import (
    Call,
    DataSpec,
    FitJob,
    FitReport,
    Join,
    LocalSpec,
    Reply,
    SplitStep,
    StragglerSpec,
    TauSpec,
    Wanted,
)
from drlctl.runtime.transport.codecs.payload import unpack
from drlctl.runtime.transport.frames import to_frames, unseal
from tests.support.training.wires import CYCLIC, Wires, make_job, wires

JOBS: dict[str, dict[str, Any]] = {
    "federated": {"architecture": "federated"},
    "secure": {"architecture": "federated", "secure_aggregation": True, "step_deadline_s": 100.0},
    "backup": {"architecture": "federated", "stragglers": StragglerSpec(rule="backup")},
    "coded": {"architecture": "federated", "stragglers": StragglerSpec(rule="coded")},
    "custom": {"architecture": "federated", "aggregator": identify_code(CYCLIC)},
    "hierarchical": {"architecture": "hierarchical", "edge_rounds": 2},
    "split": {"architecture": "split", "step_deadline_s": 2.0, "step_retries": 20},
    "centralised": {"architecture": "centralised"},
    "gossip": {"architecture": "gossip"},
    "local": {"architecture": "local"},
}
VICTIM = "device-1"
KINDS = [
    kind if kind == "federated" else pytest.param(kind, marks=pytest.mark.long) for kind in JOBS
]
pytestmark = [pytest.mark.slow, pytest.mark.parametrize("kind", KINDS)]


def small_job(kind: str, **changes: Any) -> FitJob:
    data = DataSpec(num_clients=4, partition="iid", examples_per_client=8)
    local = LocalSpec(learning_rate=0.05, batch_size=4)
    limits = {"round_deadline_s": 30.0, "join_deadline_s": 30.0}
    return make_job(data=data, local=local, tau=TauSpec(tau=2), **JOBS[kind] | limits | changes)


@functools.cache
def undisturbed(kind: str) -> tuple[np.ndarray, FitReport]:
    with wires(small_job(kind)) as nodes:
        report = nodes.run()
    return nodes.weights, report


def finish(nodes: Wires) -> FitReport:
    report = nodes.run()
    assert (report.phase, report.round) == ("done", nodes.job.rounds), report.message
    assert np.isfinite(nodes.weights).all()
    return report


def assert_undisturbed(kind: str, nodes: Wires) -> None:
    """Gossip depends on the order of arrival.

    So does the choice of coded updates, whose sums differ by rounding.
    """
    weights, expected = undisturbed(kind)
    report = finish(nodes)
    assert len(report.records[-1].clients) == len(expected.records[-1].clients)
    if kind != "gossip":
        np.testing.assert_allclose(
            nodes.weights, weights, rtol=0, atol=1e-4 if kind == "coded" else 0
        )
        assert report.records[-1].test_loss == pytest.approx(
            expected.records[-1].test_loss, rel=1e-4
        )


def run_to_first_call(nodes: Wires) -> None:
    """Stop when the victim has computed its first reply, which is still on its way."""
    nodes.run(lambda _: any(target == VICTIM for _, target, _ in nodes.delivered))


def test_lost_and_repeated_messages_change_nothing(kind: str) -> None:
    rng = random.Random(0)
    with wires(small_job(kind, round_deadline_s=2000.0, join_deadline_s=2000.0)) as nodes:
        run_to_first_call(nodes)
        nodes.fate = lambda source, *_: (
            0 if source == VICTIM and nodes.at_s < 1 else rng.choice((0, 1, 1, 2))
        )
        assert_undisturbed(kind, nodes)


def test_late_copies_of_all_earlier_messages_change_nothing(kind: str) -> None:
    """After each new call or reply, its link delivers all earlier ones again."""
    history: dict[tuple[str, str], dict[object, list[bytes]]] = {}

    def replay(source: str, target: str, frames: list[bytes]) -> list[list[bytes]]:
        message = unseal(frames)[0]
        earlier = history.setdefault((source, target), {})
        if not isinstance(message, Call | Reply) or (message.client, message.id) in earlier:
            return [frames]
        earlier[message.client, message.id] = frames
        return [frames, *earlier.values()]

    with wires(small_job(kind)) as nodes:
        nodes.tamper = replay
        assert_undisturbed(kind, nodes)


def test_a_job_finishes_without_a_killed_client(kind: str) -> None:
    with wires(small_job(kind, step_deadline_s=1.0)) as nodes:
        run_to_first_call(nodes)
        nodes.fate = lambda source, target, _: int(VICTIM not in (source, target))
        last = finish(nodes).records[-1]
    assert VICTIM in (last.clients if kind == "backup" else (*last.missing, *last.left_out))


@pytest.mark.parametrize("heartbeats", [False, True])
def test_a_job_fails_with_a_reason_if_no_client_replies(kind: str, *, heartbeats: bool) -> None:
    with wires(small_job(kind, step_deadline_s=1.0, round_deadline_s=10.0)) as nodes:
        run_to_first_call(nodes)
        nodes.fate = lambda source, _, message: int(
            not source.startswith("device") or (heartbeats and isinstance(message, Join))
        )
        report = nodes.run()

    assert report.phase == "failed"
    assert any(
        reason in report.message
        for reason in ("no quorum", "from 3 clients", "no client uploaded", "every peer is silent")
    )


@pytest.mark.parametrize("name", [VICTIM, "edge", "cloud"])
def test_a_restarted_node_takes_part_again(kind: str, name: str, tmp_path: Path) -> None:
    with wires(small_job(kind, folder=str(tmp_path / "j"))) as nodes:
        run_to_first_call(nodes)
        nodes.restart(name)
        last = finish(nodes).records[-1]
    assert (len(last.missing), last.left_out) == (int(kind == "coded"), {})


@pytest.mark.parametrize("fault", ["nan", "oversized"])
def test_invalid_tensors_of_a_client_never_reach_the_weights(kind: str, fault: str) -> None:
    def spoil(tensor: np.ndarray) -> np.ndarray:
        if fault == "oversized":
            return np.concatenate([tensor] * 3)
        if tensor.dtype == np.uint8 and tensor.ndim == 1:  # the bytes of an encoded update
            return np.full(tensor.size // 4, np.nan, np.float32).view(np.uint8)
        return np.full(tensor.shape, np.nan, np.float32)

    def tamper(source: str, _: str, frames: list[bytes]) -> list[list[bytes]]:
        message, payload = unseal(frames)
        if source != VICTIM or not payload.frames:
            return [frames]
        first, *rest = unpack(payload).tensors
        return [list(map(bytes, to_frames(message, [spoil(first), *rest])))]

    with wires(small_job(kind)) as nodes:
        nodes.tamper = tamper
        last = finish(nodes).records[-1]
    assert VICTIM in (*last.missing, *last.left_out)


def test_a_device_sends_examples_or_activations_only_in_the_job_that_needs_them(kind: str) -> None:
    """Whatever its edge calls for."""
    with wires(small_job(kind)) as nodes:
        for number, (body, needed_by) in enumerate(
            [(Wanted(first=0), "centralised"), (SplitStep(round=0, step=0, leg="part"), "split")]
        ):
            nodes.hand(
                VICTIM,
                b"",
                Call(job="j", client=VICTIM, id=(b"evil", number), within_s=9.0, body=body),
            )
            reply, payload = unseal(nodes._queue[-1][2])
            assert ("accepts no" in reply.error) == (kind != needed_by)
            assert bool(payload.frames) == (kind == needed_by == "centralised")
