"""Custom strategies: their results, their mistakes, and the operator's consent."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.operate.member_config import make_node_config
from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.core.events import TrainingResult, TrainingTask
from drlctl.runtime.errors import NotAllowed
from drlctl.runtime.messages import DataSpec, FitJob, LocalSpec, TauSpec
from drlctl.runtime.training.access import make_access
from drlctl.runtime.training.aggregation.update import Update
from drlctl.runtime.training.common.local import LocalTrainer, make_client_spec
from drlctl.runtime.training.common.network import make_job_network
from drlctl.runtime.training.common.tasks import Prepare
from drlctl.runtime.training.data.job import load_job_data
from drlctl.runtime.training.federated.tasks import RunStrategy, StrategyStep
from drlctl.site.folder import NODE_NAME
from drlctl.site.machine import NodeOptions, read_machine
from tests.support.live.cli import invoke_cli
from tests.support.site.machines import make_machine
from tests.support.training.cluster import SIZE, Cluster, Node, flat_cluster
from tests.support.training.cluster import job as scripted_job
from tests.support.training.facts import draw_first_weights
from tests.support.training.wires import CYCLIC, FEDNOVA, make_job, wires

pytestmark = pytest.mark.slow


def train(job: FitJob) -> np.ndarray:
    with wires(job) as nodes:
        assert nodes.run().phase == "done"
    return nodes.weights


def test_fednova_with_equal_steps_is_fedavg() -> None:
    job = make_job("federated", 2)
    np.testing.assert_allclose(
        train(replace(job, aggregator=identify_code(FEDNOVA))), train(job), atol=1e-5
    )


def test_in_a_cycle_each_client_continues_from_the_one_before() -> None:
    job = make_job("federated", 2, rounds=1, aggregator=identify_code(CYCLIC))
    weights, _ = draw_first_weights(job)
    for client in range(2):
        trainer = LocalTrainer(
            make_job_network(job), load_job_data(job).part(client), make_client_spec(job, client)
        )
        weights = weights + trainer.run(weights, job.tau.tau).update
    np.testing.assert_allclose(train(job), weights, atol=1e-6)


@pytest.mark.parametrize(
    ("body", "reason"),
    [
        ("return weights", "must be a generator"),
        ("yield weights, ['nobody']", "some of the clients device-0"),
        ("yield weights, []", "some of the clients device-0"),
        ("yield weights, clients", "wrong_shape"),
        ("yield weights * float('nan'), clients", "not_finite"),
        ("yield 1 / 0", "ZeroDivisionError"),
        ("yield __import__('sys').exit(3)", "SystemExit: 3"),
    ],
)
def test_a_mistake_fails_the_job_with_its_reason(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, body: str, reason: str
) -> None:
    (tmp_path / "mine.py").write_text(
        f"class Mine:\n    def run_round(self, weights, clients):\n        {body}\n"
    )
    target = f"{tmp_path}/mine.py:Mine"
    monkeypatch.setattr("tests.support.training.wires.STRATEGIES", (target,))
    with wires(make_job("federated", aggregator=identify_code(target))) as nodes:
        report = nodes.run()
    assert report.phase == "failed"
    assert reason in report.message


@pytest.mark.parametrize("data", [DataSpec(), DataSpec(source="stock", partition="own")])
def test_a_server_runs_only_the_file_that_its_operator_has_allowed(
    tmp_path: Path, data: DataSpec
) -> None:
    options = NodeOptions(allowed_policies=(CYCLIC,))
    edge, device = (
        make_node_config(tmp_path, replace(make_machine(tier), options=options)).training
        for tier in ("edge", "device")
    )
    job = FitJob(data=data, aggregator=identify_code(CYCLIC))
    assert edge.resolve(job, "root").aggregator == CYCLIC
    for name in (identify_code(FEDNOVA), CYCLIC, "own_strategy.py:Cyclic@000000000000", "os:abort"):
        with pytest.raises(NotAllowed, match="--allow-policy"):
            edge.resolve(replace(job, aggregator=name), "root")

    for access in (device, make_access([job])):
        with pytest.raises(NotAllowed, match="--allow-policy"):
            access.resolve(job, "root")


REMEMBERING = """
import collections, threading, numpy as np

class Mine:
    def __init__(self):
        self.visits = collections.defaultdict(int)
        self.history = []
        self.rng = np.random.default_rng(1)
        self.lock = threading.Lock()

    def run_round(self, weights, clients):
        yield weights, clients
        self.visits[len(self.history)] += 1
        self.history.append((np.float32(self.rng.random()), {1: weights[::2]}))
        step = sum(draw + seen[1].mean() for draw, seen in self.history)
        self.momentum = getattr(self, "momentum", 0 * weights) + step
        return weights + 1e-3 * self.momentum * len(self.visits)
"""


def test_a_strategy_keeps_its_attributes_through_a_restart(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    (tmp_path / "remembering.py").write_text(REMEMBERING)
    target = f"{tmp_path}/remembering.py:Mine"
    monkeypatch.setattr("tests.support.training.wires.STRATEGIES", (target,))
    job = make_job("federated", rounds=4, aggregator=identify_code(target))

    with wires(replace(job, folder=str(tmp_path / "job"))) as nodes:
        nodes.run(until=lambda running: len(running.report().records) == 2)
        nodes.restart("cloud")
        assert nodes.run().phase == "done"
    np.testing.assert_array_equal(nodes.weights, train(job))
    assert "new values of lock," in caplog.text


def test_the_first_machine_keeps_its_consent_until_it_is_withdrawn(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("drlctl.operate.services.run_units", lambda prepare, *_: prepare())
    monkeypatch.setattr("drlctl.operate.founding.plan_release", lambda *_: None)
    monkeypatch.setattr("drlctl.runtime.host.logs.configure", lambda: None)
    for arguments, allowed in [
        (["--allow-policy", CYCLIC], (CYCLIC,)),
        ([], (CYCLIC,)),
        (["--allow-policy", ""], ()),
    ]:
        done = invoke_cli("init", "--site", str(tmp_path), *arguments)
        assert done.exit_code == 0, done.output
        options = read_machine(tmp_path / NODE_NAME).options
        assert (options.allowed_policies, bool(options.code_dir)) == (allowed, bool(allowed))


def script_strategy(
    monkeypatch: pytest.MonkeyPatch, steps: list[list[int]], **changes: object
) -> tuple[Cluster, list[Update]]:
    """A started job on own data whose strategy calls these of five devices in each round, and the
    updates that it gets.
    """
    compute = Node.compute
    remaining: list[list[int]] = []
    updates: list[Update] = []

    def run(node: Node, task: TrainingTask) -> TrainingResult | None:
        if isinstance(task, Prepare):
            task = replace(task, job=replace(task.job, aggregator="fedavg"))
        if not isinstance(task, RunStrategy):
            return compute(node, task)
        if task.start:
            remaining[:] = [*steps, []]

        updates.extend(task.updates or ())
        return StrategyStep(
            weights=np.zeros(SIZE, np.float32),
            clients=tuple(f"device-{index}" for index in remaining.pop(0)),
        )

    monkeypatch.setattr(Node, "compute", run)
    cluster = flat_cluster(
        scripted_job(
            data=DataSpec(num_clients=5, source="stock", partition="own"),
            aggregator="mine:Mine",
            **changes,
        )
    )
    cluster.start()
    return cluster, updates


@pytest.mark.parametrize("claimed", [0, 10**12])
@pytest.mark.parametrize(("epochs", "expected"), [(0, [7, 7]), (2, [4, 12])])
def test_a_strategy_gets_credible_steps(
    monkeypatch: pytest.MonkeyPatch, claimed: int, epochs: int, expected: list[int]
) -> None:
    """device-0 has 10 examples, so the liar counts for 30."""
    cluster, updates = script_strategy(
        monkeypatch,
        [[0, 1]],
        rounds=1,
        tau=TauSpec(tau=7),
        local=LocalSpec(epochs=epochs, batch_size=5),
    )
    cluster.spoil(
        "device-1",
        lambda sent: replace(
            sent, header=replace(sent.header, num_local_steps=claimed, num_examples=10**12)
        ),
    )
    cluster.run(until_s=3.0)
    assert [update.header.num_local_steps for update in updates] == expected


@pytest.mark.parametrize(
    ("num_offline", "back_at_s", "phase", "by_s"),
    [(5, 25.0, "done", 30.0), (2, 999.0, "done", 25.0), (3, 999.0, "failed", 95.0)],
)
def test_a_round_waits_for_offline_clients_once_and_only_without_a_quorum(
    monkeypatch: pytest.MonkeyPatch, num_offline: int, back_at_s: float, phase: str, by_s: float
) -> None:
    cluster, _ = script_strategy(monkeypatch, [[0], [1], [2], [3], [4]], round_deadline_s=30.0)
    offline = {f"device-{index}" for index in range(num_offline)}
    cluster.lose = lambda source, *_: source in offline and 0.2 < cluster.now_s < back_at_s
    assert cluster.run(until_s=by_s).phase == phase
