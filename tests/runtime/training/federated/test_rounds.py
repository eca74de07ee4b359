"""Federated and hierarchical training in virtual time, compared with short reference code."""

from __future__ import annotations

from pathlib import Path

import msgspec
import numpy as np
import pytest

from drlctl.runtime.core.events import TrainingResult, TrainingTask
from drlctl.runtime.errors import InvalidCheckpoint
from drlctl.runtime.messages import (
    Contribution,
    DataSpec,
    Failure,
    FitJob,
    FitQuery,
    FitReady,
    FitStart,
    Join,
    LocalSpec,
    Message,
    PrivacyConfig,
    SetTau,
    TauSpec,
    UpdateHeader,
)
from drlctl.runtime.training.aggregation.differential_privacy import account
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.common.checkpoint import resume_prepared
from drlctl.runtime.training.common.tasks import Prepared
from drlctl.runtime.training.federated.aggregation import Aggregation
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated, LocalSteps
from drlctl.runtime.training.tau.adaptive import LossSurface
from drlctl.runtime.transport.codecs.payload import Payload
from drlctl.runtime.transport.frames import seal
from tests.support.training.cluster import (
    SESSION,
    STEP_S,
    Cluster,
    decide,
    examples,
    flat_cluster,
    job,
    loss_on_test_split,
    optimum,
)
from tests.support.training.fedavg import fedavg_by_hand

EVERYBODY = PrivacyConfig(max_norm=0.1, noise_multiplier=1.0, sampling_fraction=1.0)


@pytest.mark.parametrize("tau", [1, 4])
def test_federated_rounds_are_fedavg_by_hand(tau: int) -> None:
    """The weights of every round match, and each round has a record."""
    cluster = flat_cluster(job(tau=TauSpec(tau=tau), rounds=4))
    cluster.start()
    report = cluster.run()
    assert report.phase == "done"
    np.testing.assert_allclose(
        [weights for _, weights in cluster.trajectory],
        fedavg_by_hand(4, tau, 2),
        rtol=1e-5,
        atol=1e-6,
    )
    assert [record.round for record in report.records] == [1, 2, 3, 4]
    for record in report.records:
        assert record.clients == ("device-0", "device-1")
        assert (record.missing, record.refused) == ((), {})
        assert record.compute_s == pytest.approx(tau * STEP_S)
        assert record.transfer_s == pytest.approx(4 * 0.01, abs=1e-6)  # down and up over two links
        assert record.up_bytes[0] == record.up_bytes[1] > 2 * 12
        # The cluster's joules are seconds.
        assert record.device_joules == pytest.approx(2 * tau * STEP_S)


def test_one_client_and_one_step_are_plain_descent() -> None:
    """w <- w - lr grad, step by step."""
    cluster = flat_cluster(job(data=msgspec.structs.replace(job().data, num_clients=1), rounds=5))
    cluster.start()
    cluster.run()
    weights, expected = np.zeros(3), []
    for _ in range(5):
        weights = weights - 0.5 * (weights - optimum(0))
        expected.append(weights)
    np.testing.assert_allclose([weights for _, weights in cluster.trajectory], expected, rtol=1e-6)


def test_hierarchical_rounds_are_hierfavg_by_hand() -> None:
    """Two edges with two devices each, and two edge rounds per cloud round."""
    given = job(
        architecture="hierarchical",
        edge_rounds=2,
        rounds=2,
        data=msgspec.structs.replace(job().data, num_clients=4),
    )
    downstream = {
        "device-0": "edge-0",
        "device-1": "edge-1",
        "device-2": "edge-0",
        "device-3": "edge-1",
    }
    cluster = Cluster(given, {"cloud": "", "edge-0": "cloud", "edge-1": "cloud", **downstream})
    cluster.start()
    report = cluster.run()
    assert report.phase == "done"
    weights = np.zeros(3)
    for _ in range(2):
        edges = []
        for members in ((0, 2), (1, 3)):
            edge, share = (
                weights,
                np.array([examples(client) for client in members], dtype=np.float64),
            )
            for _ in range(2):
                edge = (
                    share
                    / share.sum()
                    @ np.stack(
                        [optimum(client) + 0.5 * (edge - optimum(client)) for client in members]
                    )
                )
            edges.append((share.sum(), edge))
        weights = sum(size * edge for size, edge in edges) / sum(size for size, _ in edges)

    np.testing.assert_allclose(
        [kept for name, kept in cluster.trajectory if name == "cloud"][-1], weights, rtol=1e-5
    )
    record = report.records[-1]
    assert record.clients == ("edge-0", "edge-1")

    # Four devices twice, against two edges once.
    assert record.up_bytes[0] > 1.8 * record.up_bytes[1] > 0


def test_a_silent_device_does_not_cost_its_edge_the_round() -> None:
    """Two edge rounds without the device end before the cloud's deadline."""
    given = job(
        architecture="hierarchical",
        edge_rounds=2,
        rounds=3,
        round_deadline_s=6.0,
        data=msgspec.structs.replace(job().data, num_clients=4),
    )
    downstream = {
        "device-0": "edge-0",
        "device-1": "edge-1",
        "device-2": "edge-0",
        "device-3": "edge-1",
    }
    cluster = Cluster(given, {"cloud": "", "edge-0": "cloud", "edge-1": "cloud", **downstream})
    cluster.lose = lambda source, target, message: (
        isinstance(message, Contribution) and source == "device-0"
    )
    cluster.start()
    report = cluster.run()
    assert report.phase == "done"
    assert [record.clients for record in report.records] == 3 * [("edge-0", "edge-1")]
    assert all(record.at_s < 6.0 * record.round for record in report.records)


def test_an_edge_without_a_quorum_waits_for_the_next_join() -> None:
    """It has no tick that stays due, which would keep the node's loop busy.

    It joins the cloud when its other device comes.
    """
    cluster = flat_cluster(job(architecture="hierarchical", quorum_fraction=1.0))
    cluster.start("cloud", "edge-0", "device-0")
    cluster.run(until_s=2.5)
    assert cluster.nodes["edge-0"].part.next_tick_at_s > cluster.now_s
    cluster.start("device-1")
    assert cluster.run().phase == "done"


def test_a_client_stops_when_nobody_waits_for_it_any_more() -> None:
    """Ten steps of 0.1 s do not fit into a round of 0.5 s, so the client cancels them."""
    cluster = flat_cluster(job(tau=TauSpec(tau=10), round_deadline_s=0.5, max_failed_rounds=1))
    sent: list[Message] = []

    def watch(source: str, target: str, message: Message) -> bool:
        if isinstance(message, Contribution):
            sent.append(message)
        return False

    cluster.lose = watch
    cluster.start()
    assert cluster.run().phase == "failed"
    assert sent == []
    assert all(cluster.nodes[name].cancelled for name in ("device-0", "device-1"))


@pytest.mark.parametrize("on_its_way", [False, True])
def test_an_update_that_an_edge_took_with_it_is_sent_again(*, on_its_way: bool) -> None:
    """The edge dies before or after it receives the updates, and restarts.

    No round has to wait for its deadline.
    """
    cluster = flat_cluster(job(rounds=3, round_deadline_s=50.0))
    lost: list[Message] = []

    def lose(source: str, target: str, message: Message) -> bool:
        if (
            on_its_way
            and isinstance(message, Contribution)
            and target == "edge-0"
            and len(lost) < 2
        ):
            lost.append(message)
            return True
        return False

    cluster.lose = lose
    cluster.start()
    if not on_its_way:
        cluster.at(0.1, lambda: cluster.kill("edge-0"))
        cluster.at(0.4, lambda: cluster.restart("edge-0"))
        cluster.at(0.5, lambda: cluster.start("edge-0"))
    report = cluster.run(until_s=40.0)
    assert report.phase == "done"
    assert all(record.clients == ("device-0", "device-1") for record in report.records)
    np.testing.assert_allclose(
        [weights for _, weights in cluster.trajectory],
        fedavg_by_hand(3, 1, 2),
        rtol=1e-5,
        atol=1e-6,
    )


def test_a_dead_client_is_left_out_and_may_come_back() -> None:
    """Records list it as missing until it has restarted and has its role again."""
    cluster = flat_cluster(job(rounds=6, round_deadline_s=1.0))
    cluster.start()
    cluster.at(0.3, lambda: cluster.kill("device-1"))
    cluster.at(2.5, lambda: cluster.restart("device-1"))
    cluster.at(2.6, lambda: cluster.start("device-1"))
    report = cluster.run()
    assert report.phase == "done"
    took_part = ["device-1" in record.clients for record in report.records]
    assert took_part[0]
    assert not all(took_part)
    assert took_part[-1]
    assert all(
        ("device-1" in record.missing) is not took
        for record, took in zip(report.records, took_part, strict=True)
    )


def test_a_round_without_a_quorum_is_tried_again_and_then_the_job_fails() -> None:
    """Too few updates are never aggregated, and the report has the reason."""
    cluster = flat_cluster(job(quorum_fraction=1.0, round_deadline_s=1.0, max_failed_rounds=2))
    cluster.start()
    cluster.at(0.01, lambda: None)
    cluster.lose = lambda source, target, message: (
        isinstance(message, Contribution) and message.header.client == "device-1"
    )
    report = cluster.run()
    assert (report.phase, report.round) == ("failed", 0)
    assert "no quorum" in report.message
    assert cluster.trajectory == []


def test_nobody_waits_forever_for_those_who_never_join() -> None:
    """At the deadline the job begins with a quorum.

    Without one it fails and lists the joined clients.
    """
    cluster = flat_cluster(job(rounds=1))
    cluster.lose = lambda source, target, message: (
        isinstance(message, Join) and message.client == "device-1"
    )
    cluster.start()
    report = cluster.run()
    assert (report.phase, report.records[0].clients) == ("done", ("device-0",))
    alone = flat_cluster(job(quorum_fraction=1.0))
    alone.lose = cluster.lose
    alone.start()
    report = alone.run()
    assert report.phase == "failed"
    assert "only device-0 joined" in report.message


def test_a_root_goes_on_from_its_last_round(tmp_path: Path) -> None:
    """After a restart the server has the same records and weights, and ends with the same result as
    without it.
    """
    given = job(rounds=6, folder=str(tmp_path))
    cluster = flat_cluster(given)
    cluster.start()
    cluster.at(0.7, lambda: cluster.kill("cloud"))
    cluster.at(1.0, lambda: cluster.restart("cloud"))
    cluster.at(1.1, lambda: cluster.start("cloud"))
    report = cluster.run(until_s=300.0)
    assert report.phase == "done"
    assert [record.round for record in report.records] == [1, 2, 3, 4, 5, 6]
    np.testing.assert_allclose(cluster.trajectory[-1][1], fedavg_by_hand(6, 1, 2)[-1], rtol=1e-5)


@pytest.mark.slow
@pytest.mark.parametrize("began_s", [5000.0, 5003.7])
def test_the_seed_says_who_is_drawn(began_s: float, tmp_path: Path) -> None:
    """The sample does not depend on the host's clock or on restarts, but a repeated round draws
    other clients.
    """
    given = job(
        data=msgspec.structs.replace(job().data, num_clients=6), rounds=8, sample_fraction=0.5
    )

    def drawn(cluster: Cluster) -> list[tuple[str, ...]]:
        cluster.start()
        return [record.clients for record in cluster.run(until_s=cluster.now_s + 100.0).records]

    expected = drawn(flat_cluster(given))
    assert len(set(expected)) > 1
    later = flat_cluster(given)
    later.now_s = began_s
    assert drawn(later) == expected
    killed = flat_cluster(msgspec.structs.replace(given, folder=str(tmp_path)))
    for at_s, what in ((0.5, killed.kill), (0.6, killed.restart), (0.6, killed.start)):
        killed.at(at_s, lambda what=what: what("cloud"))
    assert drawn(killed) == expected
    assert drawn(flat_cluster(msgspec.structs.replace(given, seed=1))) != expected


def test_a_round_that_failed_is_tried_with_others() -> None:
    """Two of four clients are sampled and one never answers.

    Repeated rounds also draw samples without it.
    """
    given = job(
        data=msgspec.structs.replace(job().data, num_clients=4),
        rounds=5,
        sample_fraction=0.5,
        quorum_fraction=1.0,
    )
    cluster = flat_cluster(msgspec.structs.replace(given, max_failed_rounds=20))
    cluster.lose = lambda source, target, message: (
        isinstance(message, Contribution) and source == "device-3"
    )
    cluster.start()
    report = cluster.run(until_s=300.0)
    assert report.phase == "done"
    assert all("device-3" not in record.clients for record in report.records)


def test_of_a_diverged_round_only_what_is_kept_is_told(tmp_path: Path) -> None:
    """The record has no loss surface and the test loss of the previous weights, and the server can
    restart from its folder.
    """
    cluster = flat_cluster(
        job(rounds=3, tau=TauSpec(rule="adaptive", tau=1, max_tau=1), folder=str(tmp_path))
    )
    root, aggregated = cluster.nodes["cloud"], []
    compute = root.compute

    def diverge(task: TrainingTask) -> TrainingResult | None:
        done = compute(task)
        if isinstance(done, Aggregated):
            aggregated.append(done)
            nan = LossSurface(lipschitz=np.nan, smoothness=1.0, divergence=1.0)
            return msgspec.structs.replace(done, surface=nan) if len(aggregated) == 2 else done
        return done

    root.compute = diverge  # type: ignore[method-assign]
    cluster.start()
    records = cluster.run().records
    first, second, third = [loss_on_test_split(np.asarray(done.weights)) for done in aggregated]
    assert [record.test_loss for record in records] == pytest.approx([first, first, third])
    assert first != second == third  # the third is the second round once more
    assert [record.surface for record in records] == [None, None, None]
    cluster.restart("cloud")
    cluster.start("cloud")
    assert cluster.run(until_s=200.0).records == records


def test_a_finished_job_stays_finished(tmp_path: Path) -> None:
    """Also after a restart."""
    given = job(rounds=2, folder=str(tmp_path))
    first = flat_cluster(given)
    first.start()
    first.run()
    again = flat_cluster(given)
    again.start()
    assert again.run().phase == "done"
    assert again.trajectory == []


def test_a_state_of_another_network_is_refused(tmp_path: Path) -> None:
    """The node is then free for another job."""
    from safetensors.numpy import save

    given = job(folder=str(tmp_path))
    cluster = flat_cluster(given)
    cluster.start()
    cluster.run()
    (weights,) = (tmp_path / "cloud").glob("*.safetensors")
    weights.write_bytes(
        save({"weights": np.zeros(7, dtype=np.float32), "server": np.zeros(0, dtype=np.uint8)})
    )
    node = flat_cluster(given).nodes["cloud"]
    assert node.server is None
    with pytest.raises(InvalidCheckpoint, match="cannot resume the job"):
        Aggregation(given, 3).restore(tmp_path / "cloud")
    with pytest.raises(InvalidCheckpoint, match="wrong_shape"):
        resume_prepared(Prepared(num_parameters=3), tmp_path / "cloud")


def test_a_tau_is_taken_from_whoever_decides() -> None:
    """With the rule `decided`, the next round uses the session's tau.

    With `fixed`, it is ignored.
    """
    for rule, expected in (("decided", 7), ("fixed", 2)):
        cluster = flat_cluster(job(rounds=3, tau=TauSpec(rule=rule, tau=2)))
        cluster.start()
        cluster.at(
            0.15,
            lambda cluster=cluster: cluster.deliver(
                "session", "cloud", "down", seal(SetTau(job="j", tau=7), Payload())
            ),
        )
        assert cluster.run().records[-1].tau == expected


def test_privacy_is_accounted_for() -> None:
    """Epsilon grows with every round, and no update exceeds the bound."""
    given = job(privacy=EVERYBODY, rounds=3)
    cluster = flat_cluster(given)
    cluster.start()
    spent = [record.epsilon for record in cluster.run().records]
    assert spent == [account(EVERYBODY, {1.0: number}) for number in (1, 2, 3)]


def test_what_is_accounted_is_the_share_that_was_drawn() -> None:
    """A tenth of four clients is one client, a quarter.

    If only two have joined, it is half of them.
    """
    tenth = msgspec.structs.replace(EVERYBODY, sampling_fraction=0.1)
    for absent, share in (((), 0.25), (("device-2", "device-3"), 0.5)):
        cluster = flat_cluster(
            job(data=DataSpec(num_clients=4), privacy=tenth, sample_fraction=0.1, rounds=2)
        )
        for name in absent:
            cluster.kill(name)
        cluster.start()
        spent = [record.epsilon for record in cluster.run().records]
        assert spent == [account(tenth, {share: number}) for number in (1, 2)]


def test_who_is_drawn_under_privacy_is_not_told_by_the_seed() -> None:
    """Half of eight clients in six rounds: a second run draws other samples.

    They would coincide by chance once in 1e11 runs.
    """
    half = msgspec.structs.replace(EVERYBODY, sampling_fraction=0.5)

    def drawn(**changes: object) -> list[tuple[str, ...]]:
        cluster = flat_cluster(
            job(data=DataSpec(num_clients=8), sample_fraction=0.5, rounds=6, **changes)
        )
        cluster.start()
        return [record.clients for record in cluster.run(until_s=5.0).records]

    assert drawn() == drawn()
    assert drawn(privacy=half) != drawn(privacy=half)


def test_a_node_takes_one_job_at_a_time() -> None:
    """A repeated start of the same job gets the same reply.

    Another job is refused until the first is stopped.
    """
    cluster = flat_cluster(job())
    cluster.start()
    cluster.run(until_s=0.05)
    cluster.start("cloud")
    cluster.run(until_s=0.1)
    assert [type(message) for name, message in cluster.inbox if name == "cloud"] == [
        FitReady,
        FitReady,
    ]
    from drlctl.runtime.transport.codecs.payload import Payload
    from drlctl.runtime.transport.frames import seal

    other = FitStart(request_id=9, job=job(name="other"), role="root", clients=("a",))
    for message in (other, FitQuery(request_id=10, job="other")):
        cluster.deliver(SESSION.decode(), "cloud", "down", seal(message, Payload()))
    cluster.run(until_s=0.2)
    refusals = [message for name, message in cluster.inbox if isinstance(message, Failure)]
    assert [refusal.request_id for refusal in refusals] == [9, 10]
    assert "busy with job 'j'" in refusals[0].message


def test_a_client_that_cannot_train_says_so() -> None:
    """The round does not wait for it until the deadline."""
    cluster = flat_cluster(job(rounds=1, round_deadline_s=50.0))
    compute = cluster.nodes["device-1"].compute
    cluster.nodes["device-1"].compute = lambda task: (
        TrainingResult(error="out of memory") if isinstance(task, LocalSteps) else compute(task)
    )
    cluster.start()
    report = cluster.run(until_s=10.0)
    assert (report.phase, report.records[0].left_out) == ("done", {"device-1": "out of memory"})


@pytest.mark.parametrize(
    ("changes", "reason"),
    [
        (
            {"privacy": PrivacyConfig(max_norm=1.0, noise_multiplier=1.0, sampling_fraction=0.1)},
            "give both the same value",
        ),
        ({"privacy": EVERYBODY, "aggregator": "krum"}, "use `fedavg`, or leave privacy out"),
        ({"privacy": EVERYBODY, "aggregator": "fedadam"}, "use `fedavg`, or leave privacy out"),
        ({"privacy": EVERYBODY, "tau": TauSpec(rule="adaptive")}, "neither clipped nor noisy"),
        (
            {"architecture": "hierarchical", "tau": TauSpec(rule="adaptive")},
            "the server sees no single client",
        ),
        ({"architecture": "gossip", "compressor": "qsgd8"}, "aggregates no client updates"),
        (
            {"architecture": "hierarchical", "compressor": "dgc"},
            "devices and edges would both apply it",
        ),
        ({"local": LocalSpec(momentum=0.9), "compressor": "dgc+qsgd8"}, "set local.momentum to 0"),
    ],
)
def test_what_would_not_be_done_is_refused(changes: dict[str, object], reason: str) -> None:
    """Privacy with another sampling fraction, adaptive tau without measurements, and a compressor
    without effect.
    """
    with pytest.raises(ValueError, match=reason):
        FitJob(**changes)  # type: ignore[arg-type]


def test_edges_keep_no_server_momentum() -> None:
    """They start every cloud round from the cloud's weights, to which their old momentum would not
    apply.
    """
    task = Aggregate(weights=np.zeros(3, dtype=np.float32), updates=(_update(1.0),))
    edge, root = (
        Aggregation(job(aggregator="fedavgm"), 3, role) for role in ("aggregator", "root")
    )
    edge_first, edge_second = (edge.combine(task).weights for _ in range(2))
    root_first, root_second = (root.combine(task).weights for _ in range(2))
    np.testing.assert_array_equal(edge_first, edge_second)
    assert np.abs(root_second).sum() > np.abs(root_first).sum()


def _update(value: float) -> Update:
    return Update(
        header=UpdateHeader(client="a", round=0, num_examples=1),
        delta=np.full(3, value, dtype=np.float32),
    )


# ---------------------------------------------------------------- tau from outside

DECIDED = TauSpec(rule="decided", tau=2, max_tau=8)


@pytest.mark.parametrize("architecture", ["federated", "hierarchical"])
def test_a_device_s_decision_sets_the_tau_of_the_rounds_to_come(architecture: str) -> None:
    """The job's own tau applies until the device's decision reaches the server through the edge,
    and that until the next decision.
    """
    cluster = flat_cluster(job(architecture=architecture, tau=DECIDED, rounds=5))
    decide(cluster, {1: 5, 3: 100})
    cluster.start()
    report = cluster.run()
    taus = [record.tau for record in report.records]
    assert taus == [2, 5, 5, 8, 8]  # no more than the job allows
    assert [record.compute_s for record in report.records] == pytest.approx(
        [tau * STEP_S for tau in taus]
    )
    assert report.tau == 8
    assert [record.tau_by for record in report.records] == ["configuration", *["policy"] * 4]


def test_tau_is_the_job_s_own_where_nobody_may_decide_it() -> None:
    """Under other rules, no decision is sent."""
    cluster = flat_cluster(job(tau=TauSpec(tau=2), rounds=3))
    decide(cluster, {1: 5})
    cluster.start()
    assert [record.tau for record in cluster.run().records] == [2, 2, 2]


def test_a_restarted_root_goes_on_with_the_tau_that_was_decided(tmp_path: Path) -> None:
    """It is saved with the weights."""
    cluster = flat_cluster(job(tau=DECIDED, rounds=6, folder=str(tmp_path)))
    decide(cluster, {1: 5})
    cluster.start()
    cluster.run(until_s=1.6)
    assert 2 <= len(cluster.report().records) < 6
    cluster.restart("cloud")
    cluster.start("cloud")
    report = cluster.run()
    assert report.phase == "done"
    assert [record.tau for record in report.records] == [2, 5, 5, 5, 5, 5]
