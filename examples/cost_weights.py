"""Show how greedy's decisions change with the weight of the device's energy in the cost.

A higher weight also lowers the latency here, because greedy then leaves the network at its first
exit or computes on the edge. Both take less time than the full network on the device. The price is
accuracy.
"""

import numpy as np

import drlctl

print("energy weight  energy mJ  latency ms  accuracy")
for weight in (0.2, 5.0):
    scenario = drlctl.load_scenario("cellular", settings=[f"objective.energy_per_joule={weight}"])
    requests = drlctl.simulate(scenario, "greedy", seed=1)
    energy_mj = 1e3 * np.mean([request.energy_joules for request in requests])
    latency_ms = 1e3 * np.mean([request.latency_s for request in requests])
    accuracy = np.mean([request.correct is True for request in requests])
    print(f"{weight:13}  {energy_mj:9.1f}  {latency_ms:10.1f}  {accuracy:8.1%}")
