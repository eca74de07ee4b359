"""Fuzz test: bursts of requests with SLOs, privacy limits and cancellations, on several routes,
with faults and a lying edge.

The network checks the invariants (invariants.py) after each event.
"""

from __future__ import annotations

from collections import Counter
from functools import partial

import pytest
from msgspec.structs import replace

from drlctl.runtime.core.events import Send
from drlctl.runtime.core.routes import ROUTINGS
from drlctl.runtime.messages import Cancel, Failure, Pong, Receipt, Result
from drlctl.runtime.messages.common import LARGEST
from drlctl.runtime.messages.telemetry import CapacityReport, limit_slowdown
from tests.support.core.machines import FixedFallback
from tests.support.faults.edges import Edges
from tests.support.faults.injection import break_something
from tests.support.faults.network import DECISIONS, DEVICE, EDGE, Process
from tests.support.faults.seeds import seed_cases

NUM_REQUESTS = 60
AMOUNTS = (0.0, 5e-324, 1e-9, 0.01, 1.0, 1e9, LARGEST)


class LyingEdge(Edges):
    """The first edge forges a share of its receipts."""

    forged_share = 0.0

    def send(self, sender: Process, send: Send) -> None:
        if (
            sender.name == EDGE
            and isinstance(send.message, Result | Failure | Pong)
            and self.rng.random() < self.forged_share
        ):
            choose = self.rng.choice
            arrivals = tuple(
                (self.rng.randrange(-20, NUM_REQUESTS), choose(AMOUNTS))
                for _ in range(choose([0, 1, 100]))
            )
            receipt = Receipt(
                choose([-1, 1]) * choose(AMOUNTS),
                choose(AMOUNTS),
                choose([0, 2**63 - 1]),
                choose(AMOUNTS),
                arrivals,
            )
            capacity = CapacityReport(
                choose(AMOUNTS),
                limit_slowdown(choose(AMOUNTS)),
                choose([1, 2**63 - 1]),
                choose([0, 1]),
            )
            receipt = replace(
                receipt,
                capacities=dict.fromkeys(sender.machine.node.models.versions.values(), capacity),
            )
            send = replace(
                send, message=replace(send.message, receipt=choose([receipt, receipt, None]))
            )
        super().send(sender, send)


def simulate(seed: int) -> tuple[Edges, set[int]]:
    """The network after all timeouts, and the requests that the client has cancelled."""
    network = LyingEdge(seed, routing=ROUTINGS[seed % len(ROUTINGS)])
    clock = network.clock
    rng = network.rng
    network.forged_share = rng.choice([0.0, 0.5])
    network.client_decides = rng.random() < 0.5
    network.processes[DEVICE].machine.decider.fallback = FixedFallback(
        lambda _: rng.choice(DECISIONS)
    )
    for process in network.processes.values():
        capacity = process.machine.node.scheduler.capacities.find_first()
        capacity.max_workers = capacity.num_workers = rng.choice([1, 1, 3])
        capacity.is_cpu = rng.random() < 0.7

    lasts_s = rng.choice([0.1, 0.5, 1.0])
    cancelled = set(rng.sample(range(NUM_REQUESTS), 10))
    for request_id in range(NUM_REQUESTS):
        at_s = clock.now_s + rng.uniform(0, lasts_s)
        submit = partial(
            network.submit,
            grace_s=rng.choice([0.0, 0.02, 0.8]),
            max_similarity=rng.choice([1.0, 1.0, 0.7, 0.4, 0.0]),
        )
        clock.at(
            at_s,
            submit,
            request_id,
            rng.choice([None, None, rng.choice(DECISIONS)]),
            rng.choice([0.0, 0.02, 0.05, 0.2, 0.5]),
        )
        if request_id in cancelled:
            clock.at(at_s + rng.uniform(0, 0.1), network.tell, Cancel(request_id=request_id))

    for _ in range(rng.randrange(5)):
        clock.at(clock.now_s + rng.uniform(0, lasts_s), break_something, network)
    network.wait(lasts_s + 2.0)
    return network, cancelled


@pytest.mark.slow
@pytest.mark.parametrize("group", seed_cases(6, num_short=1))
def test_every_request_ends_once_by_its_timeout_and_leaves_nothing_behind(group: int) -> None:
    statuses: Counter[str] = Counter()
    for seed in range(10 * group, 10 * (group + 1)):
        network, cancelled = simulate(seed)
        statuses += network.statuses()
        for request_id, (sent_at_s, submit, device) in network.sent.items():
            responses = network.outcomes[request_id]
            assert (device.alive and request_id not in cancelled) <= len(responses) <= 1, (
                f"seed {seed}: request {request_id}"
            )
            for at_s, outcome in responses:
                limit_s = submit.deadline_s if outcome.status == "ok" else submit.timeout_s
                assert at_s - sent_at_s <= limit_s + 1e-9, f"seed {seed}: {outcome}"
                assert outcome.breakdown.total_s() == pytest.approx(outcome.latency_s, abs=1e-9), (
                    f"seed {seed}: {outcome}"
                )

        for process in network.processes.values():
            assert not process.machine.node.pipeline.requests, f"seed {seed}: {process.name}"

    assert {"ok", "late", "overload", "deadline"} <= set(statuses)
    assert "internal" not in statuses
