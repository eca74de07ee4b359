"""Send an image to the site of `drlctl up`, and print the responses with their decisions."""

import argparse
from pathlib import Path

import drlctl

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("image", type=Path, nargs="?", default=Path(__file__).with_name("seven.png"))
arguments = parser.parse_args()

with drlctl.Client() as client:
    for _ in range(5):
        response = client.infer(arguments.image)
        outcome = response.outcome
        decision = outcome.decision.label() if outcome.decision else "none"
        print(
            f"answer {response.prediction}  {outcome.latency_s * 1e3:6.1f} ms  decision {decision}"
        )
