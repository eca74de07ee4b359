"""Updates received in a round: each is accepted or refused once, and late updates do not displace
earlier ones.
"""

from __future__ import annotations

import itertools
import math
from collections.abc import Callable

import msgspec
import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.core.events import TrainingResult, TrainingTask
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.messages import (
    Contribution,
    DataSpec,
    RoundRecord,
    Scores,
    Tally,
    TauSpec,
    UpdateHeader,
)
from drlctl.runtime.training.federated.scores import (
    add_device_scores,
    add_edge_scores,
    unpack_counts,
)
from drlctl.runtime.training.federated.tasks import Decode, LocalDone
from drlctl.runtime.training.federated.update_codec import UpdateCodec
from drlctl.runtime.training.gossip.tasks import GossipDone
from drlctl.runtime.transport.codecs.payload import pack
from tests.support.training.cluster import SIZE, flat_cluster, job

BAD = [math.nan, math.inf, -math.inf, -1.0, 1e300]


def run_with(change: Callable[[Contribution], Contribution]) -> RoundRecord:
    """One round in which device-1 sends a changed contribution."""
    cluster = flat_cluster(job(rounds=1))
    cluster.spoil("device-1", change)
    cluster.start()
    return cluster.run(until_s=1.0).records[0]


@pytest.mark.parametrize(
    ("name", "value"),
    [
        *itertools.product(["compute_s", "transfer_s", "joules", "serving_s"], BAD),
        ("loss", math.nan),
        ("loss", 1e300),
    ],
)
def test_an_update_that_measured_the_impossible_is_refused(name: str, value: float) -> None:
    """The round does not wait for that client, and its figures are those of the other."""
    record = run_with(
        lambda sent: replace(
            sent, header=replace(sent.header, metrics=sent.header.metrics | {name: value})
        )
    )
    assert (record.clients, record.refused, record.compute_s) == (
        ("device-0",),
        {"invalid": 1},
        0.1,
    )


@pytest.mark.slow
@pytest.mark.parametrize("name", ["compute_s", "transfer_s", "joules"])
@pytest.mark.parametrize("value", [1e-320, 1e15])
@pytest.mark.parametrize(
    "changes",
    [{"tau": TauSpec(rule="adaptive")}, {"architecture": "hierarchical", "edge_rounds": 2}],
)
def test_an_extreme_measurement_of_the_slowest_client_does_not_end_the_job(
    name: str, value: float, changes: dict[str, object]
) -> None:
    cluster = flat_cluster(job(**changes))
    cluster.spoil(
        "device-1",
        lambda sent: replace(
            sent, header=replace(sent.header, metrics=sent.header.metrics | {name: value})
        ),
    )
    cluster.start()
    report = cluster.run(until_s=3.0)
    assert (report.phase, report.round) == ("done", 3)


def test_an_edge_can_report_any_number_of_examples_that_its_devices_claim() -> None:
    cluster = flat_cluster(job(architecture="hierarchical", max_claim=0))
    cluster.spoil(
        "device-1", lambda sent: replace(sent, header=replace(sent.header, num_examples=2**64 - 1))
    )
    cluster.start()
    assert cluster.run(until_s=3.0).phase == "done"


def test_an_update_counts_for_the_client_that_was_called_whatever_its_header_says() -> None:
    record = run_with(
        lambda sent: replace(
            sent, header=replace(sent.header, client="device-0"), left_out={"device-0": "slander"}
        )
    )
    assert (record.clients, record.left_out) == (("device-0", "device-1"), {})


def test_a_device_scores_only_for_itself_and_within_limits() -> None:
    data = DataSpec(num_clients=2, classes=("x", "y"))
    tally = Tally(num_correct=1, num_examples=2, loss=0.1)
    total = Scores()
    add_device_scores(
        total,
        Scores({"a": tally, "b": tally}, [(0, 1, 0, 0), (0, 0, 0, 1)], {"b": (9, 9, 9, 9)}),
        job(data=data),
        "a",
    )
    for rows in (
        [(0, 1 << 32, 0, 0), (0, 0, 0, 0)],
        [(0, 0, 0, 0)] * 2,
        [(0, 5, 0, 0)],
        [(0, 5, 0, 0)] * 3,
    ):
        add_device_scores(total, Scores(by_class=rows), job(data=data), "b")

    add_edge_scores(total, Scores({"c": tally, "d": tally}), data)
    assert total == Scores({"a": tally}, [[0, 1, 0, 0], [0, 0, 0, 1]], {"a": [0, 1, 0, 1]})


@pytest.mark.parametrize(
    ("counts", "is_taken"),
    [
        ([[[0, 1, 0, 0], [0, 1, 0, 3]]], True),
        ([[[0, 1, 0, 0], [0, 1, 0, 4]]], False),
        ([[[0, 3, 0, 0], [0, -1, 0, 3]]], False),
        ([[[0, 1.0, 0, 0], [0, 1, 0, 3]]], False),
        ([[[0, 2, 0, 3]]], False),
    ],
    ids=["sound", "other total", "negative", "floats", "one class"],
)
def test_the_counts_of_an_edge_must_match_its_scores(
    counts: list[object], *, is_taken: bool
) -> None:
    scores = Scores(by_client={"a": (0, 2, 0, 3)})
    taken = unpack_counts(pack([np.array(counts)]), scores, DataSpec(classes=("x", "y")))
    assert list(taken) == (["a"] if is_taken else [])


def test_an_update_that_came_in_time_counts_although_it_is_decoded_after_the_deadline() -> None:
    """It arrives after 140 ms, and takes 1 ms to decode."""
    cluster = flat_cluster(job(rounds=1, round_deadline_s=0.1405))
    cluster.start()
    assert cluster.run(until_s=1.0).records[0].clients == ("device-0", "device-1")


def test_an_update_for_an_earlier_round_is_refused_and_counted() -> None:
    cluster = flat_cluster(job(rounds=2, round_deadline_s=1.0))
    cluster.link_s = lambda source, *_: (
        1.2 if source == "device-1" and cluster.now_s > 0.1 else 0.01
    )
    cluster.start()
    assert [(record.clients, record.refused) for record in cluster.run().records] == [
        (("device-0",), {}),
        (("device-0",), {"late": 1}),
    ]


@pytest.mark.parametrize("estimate", [(math.nan, 1.0), (1.0, math.inf), (-5.0, 1.0)])
def test_an_impossible_loss_surface_is_refused(estimate: tuple[float, float]) -> None:
    codec = UpdateCodec(job(), SIZE, SIZE, 1)
    written = codec.write(
        np.ones(SIZE, np.float32), np.ones(SIZE, np.float32), number=1, sent_round=-1
    )
    sent = Contribution(
        header=UpdateHeader(client="a", round=1, num_examples=1),
        parameters=written.parameters,
        estimate=(2.0, 3.0),
    )
    assert codec.read(Decode(contribution=sent, payload=written.payload)).update.estimate[:2] == (
        2.0,
        3.0,
    )
    with pytest.raises(InvalidInput, match="finite estimate"):
        codec.read(Decode(contribution=replace(sent, estimate=estimate), payload=written.payload))


def test_a_client_without_examples_has_no_place(monkeypatch: pytest.MonkeyPatch) -> None:
    """It could not send an update, and masks are scaled by numbers of examples."""
    monkeypatch.setattr("tests.support.training.cluster.examples", lambda client: client)
    cluster = flat_cluster(job())
    cluster.start()
    assert cluster.run().joined == ("device-1",)


@pytest.mark.slow
@pytest.mark.parametrize("architecture", ["federated", "gossip", "local"])
@pytest.mark.parametrize("value", BAD)
def test_a_job_survives_a_client_whose_clock_is_mad(architecture: str, value: float) -> None:
    """The job finishes with the other client, and its records can be written and read."""
    cluster = flat_cluster(job(architecture=architecture, rounds=2, round_deadline_s=1.0))
    node = cluster.nodes["device-1"]
    compute = node.compute

    def mad(task: TrainingTask) -> object:
        done = compute(task)
        return (
            msgspec.structs.replace(done, compute_s=value)
            if isinstance(done, LocalDone | GossipDone)
            else done
        )

    node.compute = mad  # type: ignore[method-assign,assignment]
    cluster.start()
    report = cluster.run()
    assert (report.phase, [record.clients for record in report.records]) == (
        "done",
        2 * [("device-0",)],
    )
    assert (
        msgspec.json.decode(msgspec.json.encode(report.records), type=tuple[RoundRecord, ...])
        == report.records
    )
    if architecture != "federated":
        assert [record.refused for record in report.records] == 2 * [{"invalid": 1}]
        # Its reply is there, and nobody waits for the deadline.
        assert report.records[-1].at_s < 1.0


@pytest.mark.parametrize("architecture", ["gossip", "local"])
def test_a_job_without_a_server_fails_where_nobody_tells_numbers(architecture: str) -> None:
    """If all peers diverge, the job fails instead of running forever."""
    cluster = flat_cluster(job(architecture=architecture, rounds=2, round_deadline_s=1.0))
    for name in ("device-0", "device-1"):
        node = cluster.nodes[name]

        def diverge(
            task: TrainingTask,
            compute: Callable[[TrainingTask], TrainingResult | None] = node.compute,
        ) -> TrainingResult | None:
            done = compute(task)
            nan = np.full(SIZE, np.nan, dtype=np.float32)
            return (
                msgspec.structs.replace(done, state=replace(done.state, vector=nan))
                if isinstance(done, GossipDone)
                else done
            )

        node.compute = diverge  # type: ignore[method-assign]
    cluster.start()
    report = cluster.run()
    assert (report.phase, report.records) == ("failed", ())
    assert "in round 1" in report.message
