"""A device without queues in virtual time, whose machines and links a test can change."""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache

from msgspec.structs import replace

from drlctl.agents.learned.bundle import Bundle
from drlctl.envs.cost.catalogue import catalogued
from drlctl.envs.cost.model import CostModel
from drlctl.envs.pairing import Pair
from drlctl.envs.scenario import Scenario
from drlctl.experiments.running.placement import placement
from drlctl.runtime.messages import TIERS, Breakdown, Decided, DeviceReport, Ended, Message, NodeTelemetry, Observation, Outcome
from drlctl.runtime.protocol.reports.feedback import ended_of
from drlctl.runtime.topology import LinkConfig, Topology
from drlctl.runtime.transport.link_rates import ConstantRate
from drlctl.serving.controller.decisions import prepare
from drlctl.serving.controller.metrics import Metrics
from drlctl.serving.controller.recorder import Recorder
from drlctl.serving.controller.supervisor import Supervisor
from tests.drlctl.bundles import make_bundle
from tests.envs.profiles import make_observation, make_profile

RATE_BYTES_PER_S, DELAY_S = 400_000.0, 0.002


def make_pair() -> Pair:
    uplink = LinkConfig(rate=ConstantRate(bytes_per_s=RATE_BYTES_PER_S), delay_s=DELAY_S)
    wan = LinkConfig(rate=ConstantRate(bytes_per_s=2_500_000), delay_s=0.0275)
    scenario = Scenario(name="congested", topology=Topology(uplink=uplink, wan=wan))
    scenario = replace(scenario, workload=replace(scenario.workload, num_requests=30))
    return Pair(scenario, make_profile(scenario))


@lru_cache
def true_model() -> CostModel:
    return catalogued(*make_pair())


def rule_bundle(cost_model: CostModel | None = None, made_at: str = "2020-01-01T00:00:00+00:00", scenario: str = "congested") -> Bundle:
    """A bundle that decides as the queue price."""
    bundle = make_bundle(cost_model=cost_model or true_model(), scale=0.0)
    provenance = replace(bundle.manifest.provenance, created_at=made_at, scenario=scenario)
    return replace(bundle, manifest=replace(bundle.manifest, provenance=provenance))


@dataclass
class World:
    """Sends 20 requests a second, and a report after each five."""

    ask: Callable[[Observation, float], Message]
    tell: Callable[[DeviceReport, float], None]
    slowdowns: dict[str, float] = field(default_factory=dict)
    """By tier, or of the `uplink`."""
    hidden_joules: Callable[[Decided], float] = lambda _: 0.0
    """Energy that no prediction knows of."""
    name: str = "device"
    tiers: tuple[str, ...] = TIERS
    """Those that its reports call reachable."""
    number: int = 0

    @property
    def now_s(self) -> float:
        return self.number / 20

    def run(self, seconds: float) -> list[Ended]:
        every: list[Ended] = []
        rate = RATE_BYTES_PER_S / self.slowdowns.get("uplink", 1.0)
        seen = make_observation(uplink__rate_bytes_per_s=rate, uplink__delay_s=DELAY_S)
        nodes = tuple(NodeTelemetry(tier=tier) for tier in self.tiers)
        for _ in range(round(seconds * 4)):
            ended = tuple(self._request(seen) for _ in range(5))
            self.tell(DeviceReport(name=self.name, emulated=False, nodes=nodes, links=seen.links, ended=ended), self.now_s)
            every += ended
        return every

    def _request(self, seen: Observation) -> Ended:
        self.number += 1
        answer, model = self.ask(replace(seen, request_id=self.number), self.now_s), true_model()
        assert isinstance(answer, Decided)
        index = model.find(answer.decision)
        sizes = (int(model.uplink_bytes[index]), int(model.wan_bytes[index]))
        parts = Breakdown(
            decision_s=model.overheads.base_s,
            compute_s=tuple(getattr(model, f"{tier}_s")[index] * self.slowdowns.get(tier, 1.0) for tier in TIERS),
            transfer_s=tuple(size and 2 * way.delay_s + size / way.rate_bytes_per_s for size, way in zip(sizes, seen.links, strict=True)),
        )
        outcome = Outcome(
            request_id=0,
            status="deadline",
            decision=answer.decision,
            decided_by=answer.decided_by,
            latency_s=seen.deadline_s,
            deadline_s=seen.deadline_s,
            energy_joules=self.hidden_joules(answer),
            link_bytes=sizes,
        )
        if parts.total_s() <= seen.deadline_s:
            outcome = replace(outcome, status="ok", latency_s=parts.total_s(), breakdown=parts, exit=answer.decision.exit)
        return ended_of(self.number, outcome)


def supervised(max_drift: float = 2.0, recorder: Recorder | None = None) -> tuple[Supervisor, World]:
    supervisor = Supervisor(prepare(rule_bundle()), Metrics(lambda: True), max_drift=max_drift, recorder=recorder)
    return supervisor, device_of(supervisor, b"first")


def device_of(supervisor: Supervisor, peer: bytes) -> World:
    return World(lambda seen, at_s: supervisor.answer(peer, seen, at_s).message, lambda report, at_s: supervisor.read(peer, report, at_s))


def share_on(place: str, ended: list[Ended]) -> float:
    return sum(placement(each.decision, true_model().exit_ends) == place for each in ended) / len(ended)
