"""Secure aggregation in virtual time: correct sums, hidden updates, and dropped clients."""

from __future__ import annotations

from collections.abc import Callable
from typing import Any

import msgspec
import numpy as np
import pytest

from drlctl.runtime.messages import (
    Contribution,
    DataSpec,
    FitJob,
    FitReport,
    KeyBook,
    KeyShares,
    Masking,
    MaskKeys,
    Message,
    PrivacyConfig,
    Revealed,
    Round,
    Survivors,
    TauSpec,
)
from drlctl.runtime.training.secure.masker import LARGEST, make_secure_config
from tests.support.training.cluster import FROZEN, Cluster, examples, flat_cluster, job
from tests.support.training.fedavg import fedavg_by_hand

UP = (MaskKeys, KeyShares, Contribution, Revealed)
DOWN = (Masking, KeyBook, Round, Survivors)


def masked_job(num_clients: int = 4, **changes: object) -> FitJob:
    """The plain job with secure aggregation and masking steps of at most half a second."""
    base = job(
        data=msgspec.structs.replace(job().data, num_clients=num_clients),
        round_deadline_s=3.0,
        step_deadline_s=0.5,
    )
    return msgspec.structs.replace(base, secure_aggregation=True, **changes)


def play(
    given: FitJob,
    lose: Callable[[str, str, Message], bool] | None = None,
    prepare: Callable[[Cluster], None] | None = None,
) -> Cluster:
    """Run the job to its end."""
    cluster = flat_cluster(given)
    cluster.lose = lose or cluster.lose
    if prepare is not None:
        prepare(cluster)
    cluster.start()
    cluster.run()
    return cluster


def by_hand(report: FitReport) -> np.ndarray:
    """Expected weights after the rounds of a report, from the clients in its records."""
    weights = np.zeros(3)
    for record in report.records:
        clients = [int(name.removeprefix("device-")) for name in record.clients]
        share = np.array([examples(client) for client in clients], dtype=np.float64)
        local = np.stack(
            [
                np.array([client, -client, 1.0])
                + 0.5 * (weights - np.array([client, -client, 1.0]))
                for client in clients
            ]
        )
        weights = share / share.sum() @ local
    return weights


def test_masked_rounds_are_fedavg_to_the_fixed_points_precision() -> None:
    """Every round gives the same weights as without masks. Records have the cost of masking."""
    cluster = play(masked_job())
    report = cluster.report()
    assert report.phase == "done"
    expected = fedavg_by_hand(3, 1, 4)
    step = 2.0 ** -make_secure_config(4, 3, 3).fraction_bits
    np.testing.assert_allclose(
        [weights for _, weights in cluster.trajectory], expected, atol=10 * step, rtol=2e-7
    )
    plain = flat_cluster(msgspec.structs.replace(masked_job(), secure_aggregation=False))
    plain.start()
    for record, without in zip(report.records, plain.run().records, strict=True):
        assert (record.clients, record.missing, record.refused) == (without.clients, (), {})
        assert record.masking is not None
        assert min(record.masking.up_bytes, record.masking.down_bytes) > 4 * 100
        assert (
            record.up_bytes[0]
            == record.up_bytes[1]
            > without.up_bytes[0] + record.masking.up_bytes - 100
        )
        # Four times over two links, twice a little work.
        assert record.masking.exchange_s == pytest.approx(8 * 0.01 + 0.01, abs=0.02)
        assert record.masking.reveal_s == pytest.approx(4 * 0.01, abs=0.01)
        assert without.masking is None


def test_with_its_root_at_the_edge_nothing_crosses_the_wan() -> None:
    """Masking messages cross only the uplinks."""
    (record,) = play(masked_job(rounds=1, root="edge")).report().records
    assert record.masking is not None
    assert (record.up_bytes[1], record.down_bytes[1]) == (0, 0)
    assert (
        min(
            record.up_bytes[0] - record.masking.up_bytes,
            record.down_bytes[0] - record.masking.down_bytes,
        )
        > 4 * 12
    )


@pytest.mark.slow
def test_the_root_never_holds_a_plain_update() -> None:
    """The masked updates look uniform and differ from the plain ones in every element."""
    cluster = play(masked_job(rounds=150))
    plain = {(number, name): update for number, name, update in cluster.updates}
    read = [decoded.update for decoded in cluster.nodes["cloud"].read if decoded.update is not None]
    assert len(read) == 4 * 150
    code = make_secure_config(4, 3, 3).make_fixed_point()
    bits = []
    for update in read:
        own = code.quantise(plain[update.header.round, update.header.client])
        assert (update.delta != own).all()
        bits.append(np.unpackbits((update.delta - own).view(np.uint8)))

    ones = np.stack(bits).mean()
    assert ones == pytest.approx(0.5, abs=5 * 0.5 / np.sqrt(np.stack(bits).size))


@pytest.mark.slow
@pytest.mark.parametrize("step", UP + DOWN)
def test_a_client_that_is_lost_at_any_step_is_survived(step: type[Any]) -> None:
    """One kind of its messages never arrives.

    The sum of the others is correct, and it counts as missing only if its masked update was
    lost.
    """
    cluster = play(
        masked_job(),
        lambda source, target, message: (
            isinstance(message, step) and "device-2" in (source, target)
        ),
    )
    report = cluster.report()
    assert report.phase == "done"
    counted = (
        ("device-0", "device-1", "device-2", "device-3")
        if step in {Revealed, Survivors}
        else ("device-0", "device-1", "device-3")
    )
    assert [record.clients for record in report.records] == 3 * [counted]
    np.testing.assert_allclose(cluster.trajectory[-1][1], by_hand(report), atol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("step", "reason"),
    [
        (MaskKeys, "MaskKeys from 3 clients, got 2"),
        (KeyShares, "KeyShares from 3 clients, got 2"),
        (Contribution, "no quorum"),
        (Revealed, "Revealed from 3 clients, got 2"),
    ],
)
def test_below_the_threshold_the_round_is_lost_for_one_reason(step: type[Any], reason: str) -> None:
    """Two of four clients answer, so nothing is aggregated."""
    lost = {"device-1", "device-2"}
    cluster = play(
        masked_job(max_failed_rounds=2),
        lambda source, target, message: isinstance(message, step) and source in lost,
    )
    report = cluster.report()
    assert (report.phase, report.round, cluster.trajectory) == ("failed", 0, [])
    assert reason in report.message


@pytest.mark.slow
@pytest.mark.parametrize("step", [MaskKeys, KeyShares, Contribution, Revealed])
def test_the_sum_of_two_is_nobodys_to_know(step: type[Any]) -> None:
    """Either of two clients could subtract its own update.

    All of three sampled clients must answer, although half would be a quorum.
    """
    cluster = play(
        masked_job(3, quorum_fraction=0.5, max_failed_rounds=1),
        lambda source, target, message: isinstance(message, step) and source == "device-2",
    )
    assert (cluster.report().phase, cluster.trajectory) == ("failed", [])


def test_a_client_masks_for_no_threshold_below_three() -> None:
    """Whatever settings the server sends."""
    with pytest.raises(ValueError, match="threshold >= 3"):
        Masking(round=1, number=1, num_clients=3, threshold=2, weight=1.0)


@pytest.mark.slow
@pytest.mark.parametrize("at_s", [0.035, 0.075, 0.11, 0.2])
def test_a_client_killed_in_a_round_and_started_again_takes_part_in_the_next(at_s: float) -> None:
    """During key exchange, sharing or local steps. The others finish the round without it."""

    def prepare(cluster: Cluster) -> None:
        cluster.at(at_s, lambda: cluster.kill("device-3"))
        cluster.at(at_s + 0.3, lambda: cluster.restart("device-3"))
        cluster.at(at_s + 0.31, lambda: cluster.start("device-3"))

    cluster = play(masked_job(rounds=12), prepare=prepare)
    report = cluster.report()
    assert (report.phase, report.round) == ("done", 12)
    assert report.records[-1].clients == ("device-0", "device-1", "device-2", "device-3")
    np.testing.assert_allclose(cluster.trajectory[-1][1], by_hand(report), atol=1e-4)


@pytest.mark.parametrize("field", ["seal", "mask"])
@pytest.mark.parametrize("point", [0, 1, 2**255 - 20])
def test_a_client_with_a_key_of_low_order_is_left_out(field: str, point: int) -> None:
    def forge(sent: Any) -> Any:
        if isinstance(sent, MaskKeys):
            return MaskKeys(
                keys=msgspec.structs.replace(sent.keys, **{field: point.to_bytes(32, "little")})
            )
        return sent

    cluster = flat_cluster(masked_job(rounds=1))
    cluster.spoil("device-3", forge)
    cluster.start()
    assert [record.left_out for record in cluster.run(until_s=2.0).records] == [
        {"device-3": "its MaskKeys message is invalid"}
    ]


def test_a_forged_share_loses_the_round_and_nothing_else() -> None:
    """A survivor reveals wrong values once.

    The sum is discarded, and the repeated round is correct.
    """
    cluster = flat_cluster(masked_job())
    forged = []

    def forge(message: Any) -> Any:
        if isinstance(message, Revealed) and not forged:
            forged.append(message)
            message = msgspec.structs.replace(
                message, own_seeds=dict.fromkeys(message.own_seeds, bytes(66))
            )
        return message

    cluster.spoil("device-0", forge)
    cluster.start()
    report = cluster.run()
    assert forged
    assert (report.phase, report.round) == ("done", 3)
    np.testing.assert_allclose(cluster.trajectory[-1][1], fedavg_by_hand(3, 1, 4)[-1], atol=1e-5)


@pytest.mark.parametrize(
    ("changes", "why"),
    [
        ({"architecture": "hierarchical"}, "needs the `federated` architecture"),
        ({"architecture": "gossip"}, "needs the `federated` architecture"),
        ({"aggregator": "median"}, "compares single updates"),
        ({"compressor": "qsgd8"}, "identity"),
        ({"tau": TauSpec(rule="adaptive")}, "adaptive"),
        (
            {"privacy": PrivacyConfig(max_norm=1.0, noise_multiplier=1.0, sampling_fraction=1.0)},
            "privacy",
        ),
        ({"data": DataSpec(num_clients=2)}, "needs 3..256 clients per round"),
        ({"sample_fraction": 0.25}, "needs 3..256 clients per round"),
        ({"data": DataSpec(num_clients=300)}, "needs 3..256 clients per round"),
    ],
)
def test_what_needs_single_updates_is_refused(changes: dict[str, Any], why: str) -> None:
    with pytest.raises(ValueError, match=why):
        FitJob(**{"secure_aggregation": True, **changes})


def test_masks_and_a_base_go_together() -> None:
    """Frozen layers are neither sent nor masked."""
    report = play(masked_job(facts=FROZEN)).report()
    assert (report.phase, report.records[-1].clients) == (
        "done",
        ("device-0", "device-1", "device-2", "device-3"),
    )


@pytest.mark.parametrize("num_clients", [3, 8, 500])
def test_the_fixed_point_has_room_for_all_clients(num_clients: int) -> None:
    """No value below `LARGEST` is clipped."""
    assert (
        make_secure_config(num_clients, num_clients // 2 + 1, 1).make_fixed_point().get_bound()
        >= LARGEST * 0.999
    )
