"""Breaks a random part of a simulated network."""

from __future__ import annotations

from tests.support.faults.network import DEVICE, EDGE, MAKERS, OTHER, UPSTREAM, Network

REQUESTS = 30
EPISODE_S = 1.0
LONGEST_FAULT_S = 0.5
BACK_S = 1.0


def break_something(network: Network) -> None:
    """Start a random fault, and plan its end before the end of the episode."""
    clock, rng = network.clock, network.rng
    end_s = clock.now_s + rng.choice([0.05, 0.2, LONGEST_FAULT_S])
    name = rng.choice(list(MAKERS))
    match rng.choice(["kill", "kill", "freeze", "cut", "loss", "late client"]):
        case "kill" if network.processes[name].alive:
            network.kill(name)
            clock.at(end_s, network.start, name)
        case "freeze" if name != DEVICE and network.processes[name].alive:
            network.processes[name].frozen = True
            clock.at(end_s, network.processes[name].thaw)
        case "cut":
            pair = frozenset(rng.choice([*UPSTREAM.items(), (EDGE, OTHER)]))
            network.cut.add(pair)
            clock.at(end_s, network.cut.discard, pair)
        case "loss":
            network.loss = rng.choice([0.05, 0.5])
            clock.at(end_s, setattr, network, "loss", 0.0)
        case "late client":
            network.deciding_s = rng.choice([None, 0.019, 0.021, 5.0])
            clock.at(end_s, setattr, network, "deciding_s", 0.002)
