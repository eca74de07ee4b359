"""Train a network by federated averaging on nodes of this machine: a process for each client, the edge and the cloud."""

import argparse
from pathlib import Path

from drlctl.envs.scenario import Scenario
from drlctl.runtime.messages import DataSpec, FitJob, NetworkSpec, TauSpec
from drlctl.workflows.jobs.fitting import fit

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--rounds", type=int, default=20)
parser.add_argument("--clients", type=int, default=4)
parser.add_argument("--out", type=Path, default=Path("runs"))
arguments = parser.parse_args()

job = FitJob(
    rounds=arguments.rounds,
    tau=TauSpec(tau=10),  # local steps per round
    data=DataSpec(num_clients=arguments.clients, partition="dirichlet", alpha=0.5),
    network=NetworkSpec(arguments={"pool": 2}),
)
# This scenario emulates nothing: all nodes run at the speed of this machine.
scenario = Scenario(name="federated", fit=job)
run = fit(scenario, [job], root=arguments.out, run_name=None, progress=lambda *_: None, on_unfinished=lambda _: None)
(result,) = run.jobs
print(f"{result.rounds} rounds in {result.seconds:.1f} s, test accuracy {result.accuracy:.1%}")
print(f"{result.uplink_up_bytes / 1e6:.2f} MB sent by all clients; every round is in {run.folder}/rounds.jsonl")
