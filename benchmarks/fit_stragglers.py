"""Training on four edges of which one is stopped, or four times slower: wait, leave it out, copy its task, or use a gradient code.

    python -m benchmarks.fit_stragglers        # takes 5 minutes on two cores

Every local step waits for a fixed time, so that the speed of the edges hardly depends on this host.  The data set is
digits, Dirichlet(0.1): some digits are almost only on the slow edge.  Copies of the data are on the edges before the job, and their
bytes are not counted.
"""

from __future__ import annotations

import itertools
import signal
import statistics
import time
from collections.abc import Sequence

import msgspec
import torch
from torch import nn

from drlctl.runtime.messages import DataSpec, FitJob, FitReport, LocalSpec, NetworkSpec, RoundRecord, StragglerSpec, TauSpec
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.models.networks.compact import compact_mlp
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.topology import TierConfig, Topology
from drlctl.runtime.training.access import TrainingAccess
from drlctl.runtime.training.role_assignment import assign_roles
from drlctl.runtime.training.session import FitSession

MODEL = "digits-cnn"
PASS_S = 0.2
"""EMULATED part of the duration of a local step."""
SLOW, SLOWER = "edge-3", 4
DEADLINE_S = 4.0
JOB = FitJob(
    network=NetworkSpec(factory="benchmarks.fit_stragglers:slow_mlp"),
    data=DataSpec(num_clients=4, alpha=0.1),
    rounds=10,
    tau=TauSpec(tau=2),
    local=LocalSpec(learning_rate=0.3),
    round_deadline_s=DEADLINE_S,
    max_failed_rounds=20,
)
RULES = {
    "wait": None,
    "leave out": StragglerSpec(rule="leave_out"),
    "backup copies": StragglerSpec(rule="backup"),
    "gradient code": StragglerSpec(rule="coded"),
}
TARGET = 0.5
"""Test accuracy that counts as reached once no later round is below it, because few steps on such data make it go up and down."""
TIMEOUT_S = 300.0


class Slow(nn.Module):
    """A network whose forward pass takes longer in training."""

    def __init__(self, network: nn.Module) -> None:
        super().__init__()
        self.network = network

    def forward(self, inputs: torch.Tensor) -> torch.Tensor:
        """The network's answer, `PASS_S` later."""
        if self.training:
            time.sleep(PASS_S)
        answer: torch.Tensor = self.network(inputs)
        return answer


def slow_mlp() -> nn.Module:
    """A small network, as on a slow edge."""
    return Slow(compact_mlp())


def run_job(nodes: RunningNodes, job: FitJob, *, stop: bool) -> tuple[RoundRecord, ...]:
    """The records of a job; with `stop`, the slow edge is stopped after the first round."""

    def on_record(record: RoundRecord, report: FitReport) -> None:
        if stop and record.round == 1:
            nodes.processes[SLOW].signal(signal.SIGSTOP)

    with FitSession(job, assign_roles(job, nodes.upstreams, nodes.addresses)) as session:
        session.start(timeout_s=TIMEOUT_S)
        report = session.run(on_record, timeout_s=TIMEOUT_S)
        nodes.processes[SLOW].signal(signal.SIGCONT)
        session.stop()
    return report.records


def row(situation: str, rule: str, records: Sequence[RoundRecord]) -> str:
    """A line of the table, with the median duration of the rounds after the first, in which nobody is stopped."""
    below = [index for index, record in enumerate(records, 1) if (record.accuracy or 0.0) < TARGET]
    count = max(below, default=0) + 1
    round_s = statistics.median(after.at_s - before.at_s for before, after in itertools.pairwise(records))
    num_bytes = sum(record.up_bytes[1] + record.down_bytes[1] for record in records[:count])
    reached = f"{records[count - 1].at_s:>12.1f}{num_bytes / 1e3:>12.0f}" if count <= len(records) else f"{'never':>12}{'':>12}"
    return f"{situation:<22}{rule:<16}{round_s:>10.2f}{records[-1].accuracy or 0.0:>10.1%}{reached}"


def main() -> None:
    print(f"4 edges, EMULATED; deadline of a round {DEADLINE_S:g} s; target {TARGET:.0%} test accuracy")
    print(f"{'edge-3 is':<22}{'rule':<16}{'s/round':>10}{'accuracy':>10}{'s to target':>12}{'kB to it':>12}")
    folder = ensure_model(MODEL)
    access = TrainingAccess(networks=(JOB.network.factory,))
    with launch_nodes(Topology(num_edges=4), folder, num_devices=0, preload=False, training=access) as nodes:
        for situation in ("as fast", "stopped", f"{SLOWER} times slower"):
            if situation not in {"as fast", "stopped"}:
                nodes.processes[SLOW].stop()
                config = NodeConfig(
                    name=SLOW, tier="edge", model_dirs=(str(folder),), topology=Topology(num_edges=4, edge=TierConfig(slowdown=SLOWER)),
                    preload=False, training=access, exit_with_parent=True,
                )  # fmt: skip
                nodes.start(config, "cloud")
            run_job(nodes, msgspec.structs.replace(JOB, name=f"warm-up-{situation[0]}", rounds=1), stop=False)  # nodes load torch
            for rule, stragglers in RULES.items():
                job = msgspec.structs.replace(JOB, name=f"{situation} {rule}".replace(" ", "-"), stragglers=stragglers)
                print(row(situation, rule, run_job(nodes, job, stop=situation == "stopped")), flush=True)


if __name__ == "__main__":
    main()
