"""Train a network by federated averaging on nodes of this machine.

Each client, the edge and the cloud has its own process.
"""

import argparse
from pathlib import Path

import drlctl

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--rounds", type=int, default=20)
parser.add_argument("--clients", type=int, default=4)
parser.add_argument("--out", type=Path, default=Path("runs"))
arguments = parser.parse_args()

settings = [f"fit.rounds={arguments.rounds}", f"fit.data.num_clients={arguments.clients}"]
scenario = drlctl.load_scenario(Path(__file__).with_suffix(".toml"), settings=settings)
run = drlctl.fit(scenario, out=arguments.out)
(result,) = run.jobs
print(f"{result.rounds} rounds in {result.seconds:.1f} s, test accuracy {result.accuracy:.1%}")
print(
    f"{result.uplink_up_bytes / 1e6:.2f} MB sent by all clients; every round is in"
    f" {run.folder}/rounds.jsonl"
)
