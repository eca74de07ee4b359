"""Federated jobs on real processes and sockets, with killed and restarted nodes."""

from __future__ import annotations

import signal
from pathlib import Path

import msgspec
import pytest

from drlctl.runtime.errors import InvalidInput, RoundFailed
from drlctl.runtime.messages import (
    DataSpec,
    FitJob,
    FitReport,
    LocalSpec,
    NetworkSpec,
    RoundRecord,
    TauSpec,
)
from drlctl.runtime.node.launch import RunningNodes
from tests.support.live.waiting import wait_until
from tests.support.training.live import open_session

pytestmark = [pytest.mark.live, pytest.mark.long, pytest.mark.xdist_group("training nodes")]

JOB = FitJob(
    name="live",
    network=NetworkSpec(arguments={"width": 0.5, "pool": 2}),
    data=DataSpec(num_clients=3),
    rounds=4,
    local=LocalSpec(learning_rate=0.05, momentum=0.9),
    compressor="topk10+ef",
    tau=TauSpec(tau=3),
    round_deadline_s=10.0,
    max_failed_rounds=5,
)
MASKED = msgspec.structs.replace(JOB, secure_aggregation=True, compressor="identity")


def test_what_no_node_can_do_is_refused_with_its_reason(cluster: RunningNodes) -> None:
    """An unknown compressor, and unknown data."""
    for changes, reason in (
        ({"compressor": "zip"}, "unknown compressor 'zip'"),
        ({"data": DataSpec(num_clients=3, source="mine")}, "no data set named 'mine'"),
    ):
        job = msgspec.structs.replace(JOB, name=f"bad-{reason[:4]}", **changes)
        with open_session(cluster, job) as session, pytest.raises(InvalidInput, match=reason):
            session.start()


def test_a_session_decides_tau_while_the_job_runs(cluster: RunningNodes) -> None:
    """Later rounds take that number of steps.

    Values out of range, and jobs with another rule, are refused.
    """
    job = msgspec.structs.replace(
        JOB, name="decided", rounds=3, tau=TauSpec(rule="decided", tau=1, max_tau=10)
    )
    with open_session(cluster, job) as session:
        session.start()
        session.set_tau(4)
        report = session.run(timeout_s=60.0)
        with pytest.raises(InvalidInput, match=r"1\.\.10, got 'decided' and 11"):
            session.set_tau(11)

    taus = [record.tau for record in report.records]
    assert set(taus) <= {1, 4}
    assert taus[-1] == 4
    with open_session(cluster, JOB) as session, pytest.raises(InvalidInput, match="'fixed'"):
        session.set_tau(2)


def test_a_job_survives_whoever_is_killed(cluster: RunningNodes, state_dir: Path) -> None:
    """A device and then the server are killed and restarted.

    Every round has one record, and the device takes part again.
    """
    job = msgspec.structs.replace(JOB, folder="killed")
    killed: list[str] = []

    def on_record(record: RoundRecord, report: FitReport) -> None:
        victim = {1: "device-1", 2: "cloud"}.get(record.round)
        if victim is not None and victim not in killed:
            killed.append(victim)
            cluster.processes[victim].signal(signal.SIGKILL)
            cluster.restart(victim)

    with open_session(cluster, job) as session:
        ready = session.start()
        assert {name: one.num_parameters > 0 for name, one in ready.items()} == {
            "cloud": True, "edge": False, "device": True, "device-1": True, "device-2": True,
        }  # fmt: skip
        report = session.run(on_record, timeout_s=100.0)
    assert killed == ["device-1", "cloud"]
    assert report.phase == "done"
    assert [record.round for record in report.records] == [1, 2, 3, 4]
    assert report.records[-1].loss < report.records[0].loss
    assert any("device-1" in record.clients for record in report.records[2:])
    full = 4 * ready["cloud"].num_parameters
    for record in report.records:
        assert record.down_bytes[0] > full * len(record.clients)
        # A tenth of the values, with their indices.
        assert 0 < record.up_bytes[0] < 0.5 * full * len(record.clients)
        assert record.device_joules > 0
    assert {path.name for path in (state_dir / "killed").iterdir()} == {
        "cloud",
        "device",
        "device-1",
        "device-2",
    }


def test_masked_rounds_of_three_are_unmasked(cluster: RunningNodes) -> None:
    """The record has the cost of masking."""
    job = msgspec.structs.replace(
        MASKED, name="masked", rounds=1, round_deadline_s=100.0, step_deadline_s=30.0
    )
    with open_session(cluster, job) as session:
        session.start()
        (record,) = session.run(timeout_s=120.0).records
    assert record.clients == ("device", "device-1", "device-2")
    assert record.masking is not None
    assert min(record.masking.up_bytes, record.masking.down_bytes) > 500
    assert record.masking.exchange_s > 0 < record.masking.reveal_s


def test_masked_rounds_of_two_are_not_unmasked(cluster: RunningNodes) -> None:
    """One of three devices is killed.

    The sum of the other two stays masked, and the job fails with the reason.

    The deadlines are short, so that the job fails soon. A busy host may miss them, so the test
    needs no round to succeed.
    """
    job = msgspec.structs.replace(
        MASKED,
        name="killed",
        rounds=1000,
        round_deadline_s=4.0,
        step_deadline_s=2.0,
        max_failed_rounds=2,
    )

    def on_record(record: RoundRecord, report: FitReport) -> None:
        assert record.clients == ("device", "device-1", "device-2")

    with open_session(cluster, job) as session:
        session.start()
        wait_until(lambda: session.report().phase != "joining", "the first round")
        cluster.processes["device-2"].signal(signal.SIGKILL)
        with pytest.raises(RoundFailed, match="secure aggregation failed: expected MaskKeys"):
            session.run(on_record, timeout_s=120.0)
