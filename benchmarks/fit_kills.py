"""Accuracy of training jobs whose client, edge and cloud are killed and restarted, compared with undisturbed jobs.

The nodes are a cloud, two edges and four devices, without emulation.  The data set is digits, Dirichlet(0.5).  Each node is killed
(SIGKILL) after a given round, and restarted at once from the state in its folder.  A client that misses a round is absent from it, and
the server continues after its last saved round.  This takes 4 minutes on two cores.
"""

from __future__ import annotations

import signal
import statistics
import tempfile
import time
from collections.abc import Sequence

import msgspec

from drlctl.runtime.messages import Architecture, DataSpec, FitJob, FitReport, RoundRecord, TauSpec
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.node.topology import Topology
from drlctl.runtime.training.access import TrainingAccess
from drlctl.runtime.training.role_assignment import assign_roles
from drlctl.runtime.training.session import FitSession
from drlctl.workflows.jobs.fit_checks import resolve_job

MODEL = "digits-cnn"
JOB = FitJob(data=DataSpec(num_clients=4), rounds=40, tau=TauSpec(tau=10), round_deadline_s=20.0)
KILLS = {8: "device-1", 16: "edge", 24: "cloud"}
"""Round after which a node is killed -> the node."""
ARCHITECTURES: tuple[Architecture, ...] = ("federated", "hierarchical")
LAST = 5
"""Number of evaluations that are averaged, because a single one varies by a point from round to round."""
TIMEOUT_S = 900.0


def run_job(nodes: RunningNodes, job: FitJob, kills: dict[int, str]) -> tuple[list[RoundRecord], float]:
    """All round records, and the job's duration in seconds."""
    remaining = dict(kills)

    def on_record(record: RoundRecord, report: FitReport) -> None:
        node = remaining.pop(record.round, None)
        if node is not None:
            nodes.processes[node].signal(signal.SIGKILL)
            nodes.restart(node)

    began_s = time.perf_counter()
    job = msgspec.structs.replace(job, folder=job.name)
    job, start = resolve_job(job)
    with FitSession(job, assign_roles(job, nodes.upstreams, nodes.addresses), start=start) as session:
        session.start(timeout_s=TIMEOUT_S)
        report = session.run(on_record, timeout_s=TIMEOUT_S)
        session.stop()
    return list(report.records), time.perf_counter() - began_s


def row(name: str, records: Sequence[RoundRecord], duration_s: float) -> str:
    missing = sum(len(record.missing) for record in records)
    return f"{name:<36}{len(records):>7}{accuracy(records):>10.1%}{records[-1].loss:>9.3f}{missing:>9}{duration_s:>10.0f}"


def accuracy(records: Sequence[RoundRecord]) -> float:
    """Mean accuracy of the last evaluations."""
    return statistics.mean(record.accuracy for record in records[-LAST:] if record.accuracy is not None)


def main() -> None:
    killed = ", ".join(f"{node} after round {number}" for number, node in KILLS.items())
    print(f"kill -9: {killed}; test accuracy is the mean of the last {LAST} rounds; the target is a difference below 1 point")
    print(f"{'job':<36}{'rounds':>7}{'accuracy':>10}{'loss':>9}{'missing':>9}{'seconds':>10}")
    num_devices = JOB.data.num_clients
    with (
        tempfile.TemporaryDirectory() as folder,
        launch_nodes(
            Topology(num_edges=2),
            ensure_model(MODEL),
            num_devices=num_devices,
            preload=False,
            training=TrainingAccess(state_dir=folder),
        ) as nodes,
    ):
        for architecture in ARCHITECTURES:
            job = msgspec.structs.replace(JOB, architecture=architecture)
            undisturbed, duration_s = run_job(nodes, msgspec.structs.replace(job, name=f"{architecture}-undisturbed"), {})
            print(row(f"{architecture}, undisturbed", undisturbed, duration_s), flush=True)
            disturbed, duration_s = run_job(nodes, msgspec.structs.replace(job, name=f"{architecture}-killed"), KILLS)
            print(row(f"{architecture}, killed and restarted", disturbed, duration_s), flush=True)
            print(f"{architecture}: {100 * (accuracy(disturbed) - accuracy(undisturbed)):+.1f} points", flush=True)


if __name__ == "__main__":
    main()
