"""A device without queues in virtual time, whose machines and links a test can change."""

from __future__ import annotations

import hashlib
import itertools
from collections.abc import Callable
from dataclasses import dataclass, field
from functools import lru_cache

import numpy as np
from msgspec.structs import replace

from drlctl.agents.device.device_policy import RunningPolicy
from drlctl.agents.device.model_policy import ModelPolicy, open_policy, pack_policy
from drlctl.agents.device.named_policies import NamedPolicy
from drlctl.agents.learned.bundle import Bundle, pack_bundle
from drlctl.agents.learned.network import NO_LOG_PRICE
from drlctl.controller.metrics import Metrics
from drlctl.controller.recorder import Recorder
from drlctl.controller.roster import Sender
from drlctl.controller.supervisor import Supervisor
from drlctl.envs.cost.action_set import build_action_set_costs
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.encoder import CANDIDATE
from drlctl.envs.pairing import ProfiledScenario
from drlctl.envs.scenario import Scenario, TrainingConfig
from drlctl.releases.candidate import LoadedRelease
from drlctl.runtime.artifacts.manifest import StoredFile
from drlctl.runtime.artifacts.release import (
    Release,
    ReleasedModel,
    ReleasedPolicy,
    StoredRelease,
    read_release,
    write_release,
)
from drlctl.runtime.core.events import Instruction, LoadRelease, ReleaseLoaded
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.placement import describe_placement
from drlctl.runtime.core.topology import LinkConfig, Topology
from drlctl.runtime.keys.identity import OwnKey
from drlctl.runtime.keys.keyring import Holder
from drlctl.runtime.messages import (
    CHUNK_BYTES,
    TIERS,
    Breakdown,
    Chunk,
    ChunkQuery,
    DecidedBy,
    Decision,
    DecisionOrigin,
    DeviceReport,
    Ended,
    Message,
    NodeTelemetry,
    Observation,
    Outcome,
    Rollout,
)
from drlctl.runtime.node.features.canary import Policies
from drlctl.runtime.node.features.releases import HeldRelease, Releases
from drlctl.runtime.node.features.reports import summarise_outcome
from drlctl.runtime.transport.codecs.payload import NO_PAYLOAD, Payload, pack
from drlctl.runtime.transport.link_rates import ConstantRate
from drlctl.site.site_config import parse_site_config
from tests.support.core.machines import make_device, tiny_manifest
from tests.support.envs.profiles import make_observation, make_profile
from tests.support.policies.bundles import make_bundle

RATE_BYTES_PER_S, DELAY_S = 400_000.0, 0.002


def make_pair(varied_share: float = 0.0) -> ProfiledScenario:
    """By default without varied episodes, so that another link is drift.

    Its bursts are tiny and so dense that no load is drift, because a real daemon gets the harness's
    requests as fast as they are computed.
    """
    uplink = LinkConfig(rate=ConstantRate(bytes_per_s=RATE_BYTES_PER_S), delay_s=DELAY_S)
    wan = LinkConfig(rate=ConstantRate(bytes_per_s=2_500_000), delay_s=0.0275)
    scenario = Scenario(
        name="congested",
        topology=Topology(uplink=uplink, wan=wan),
        training=TrainingConfig(varied_share=varied_share),
    )
    scenario = replace(
        scenario,
        workload=replace(scenario.workload, num_requests=30, burst_rate_per_s=3e6, burst_s=1e-6),
    )
    return ProfiledScenario(scenario, make_profile(scenario))


@lru_cache
def true_model() -> CostModel:
    return build_action_set_costs(*make_pair())


def heuristic_bundle(
    cost_model: CostModel | None = None,
    made_at: str = "2020-01-01T00:00:00+00:00",
    scenario: str = "congested",
) -> Bundle:
    """A bundle that mostly takes the cheapest decision, whatever the heuristic's price is."""
    bundle = make_bundle(cost_model=cost_model or true_model(), scale=0.0)
    bundle.arrays["output_bias"][CANDIDATE["extra_on_time_cost"] :] = NO_LOG_PRICE
    provenance = replace(bundle.manifest.provenance, created_at=made_at, scenario=scenario)
    return pack_bundle(replace(bundle, manifest=replace(bundle.manifest, provenance=provenance)))


FILES: dict[str, bytes] = {}
"""The files of the releases that `released` has made, by their hashes."""
_NUMBERS = itertools.count(1)
MODELS = HostedModels([replace(tiny_manifest(), model="digits-cnn")]).in_use


def released(bundle: Bundle, version: str = "", policy_spec: str = "") -> LoadedRelease:
    """The bundle in a new release. `version`: of its model; empty for a release without models."""

    def keep(data: bytes) -> StoredFile:
        FILES[sha256 := hashlib.sha256(data).hexdigest()] = data
        return StoredFile(path="file", sha256=sha256, num_bytes=len(data))

    policy = ModelPolicy(bundle, policy_spec)
    name = policy.cost_model.model
    digest, files = pack_policy(policy)
    models = (ReleasedModel(model=name, version=version, manifest=keep(b"")),) if version else ()
    stored = ReleasedPolicy(digest=digest, files=tuple(map(keep, files)), policy_spec=policy_spec)
    release = Release(number=next(_NUMBERS), models=models, policies={name: stored})
    return LoadedRelease(
        StoredRelease(release, keep(write_release(release, OwnKey(bytes(32))))), {name: policy}
    )


def digest_of(loaded: LoadedRelease) -> str:
    return loaded.policies["digits-cnn"].digest


Exchange = Callable[[Message, float], list[tuple[Message, Payload]]]
"""Gives a controller a message at a time, and returns all that it has sent since the last call."""


@dataclass
class Harness:
    """Has 20 requests a second, and sends a report after each five.

    It follows rollouts with the device's own code.
    """

    exchange: Exchange
    slowdowns: dict[str, float] = field(default_factory=dict)
    """By tier, or of the `uplink`."""
    hidden_joules: Callable[[DecisionOrigin], float] = lambda _: 0.0
    """Energy that no prediction knows of."""
    name: str = "device"
    tiers: tuple[str, ...] = TIERS
    """Those that its reports call reachable."""
    num_links: int = 2
    """1 for a system without a cloud."""
    number: int = 0
    releases: Releases = field(
        default_factory=lambda: Releases(make_device().node, HeldRelease(None, MODELS))
    )
    _rollouts: list[Rollout] = field(default_factory=list)

    def __post_init__(self) -> None:
        self.policies = Policies(self.releases)

    @property
    def now_s(self) -> float:
        return self.number / 20

    def run(self, seconds: float) -> list[Ended]:
        every: list[Ended] = []
        rate = RATE_BYTES_PER_S / self.slowdowns.get("uplink", 1.0)
        seen = make_observation(uplink__rate_bytes_per_s=rate, uplink__delay_s=DELAY_S)
        nodes = tuple(NodeTelemetry(tier=tier) for tier in self.tiers)
        empty = DeviceReport(
            name=self.name,
            emulated=False,
            nodes=nodes,
            links=seen.links[: self.num_links],
            ended=(),
        )
        if not self.number:
            self._send(empty)

        for _ in range(round(seconds * 4)):
            ended, origins = zip(*(self._request(seen) for _ in range(5)), strict=True)
            report = replace(empty, ended=ended, origins=origins, release=self.releases.view)
            for policy in self.policies.held:
                policy.read(report, self.now_s)
            self._send(replace(report, drift=self.policies.present[seen.model].fallback.drift))
            every += ended
        return every

    def _send(self, message: Message) -> list[tuple[Message, Payload]]:
        responses = self.exchange(message, self.now_s)
        self._rollouts += [response for response, _ in responses if isinstance(response, Rollout)]
        while self._rollouts and not isinstance(message, ChunkQuery):
            self._perform(self.releases.on_rollout(self._rollouts.pop(0), self.now_s))
        return [response for response in responses if not isinstance(response[0], Rollout)]

    def _fetch(self, sha256: str, num_bytes: int) -> bytes:
        data = b""
        while len(data) < num_bytes:
            ((_, payload),) = self._send(ChunkQuery(sha256=sha256, offset=len(data)))
            data += bytes(payload.frames[0])
        return data

    def _perform(self, instructions: list[Instruction]) -> None:
        for ref in (
            instruction.ref for instruction in instructions if isinstance(instruction, LoadRelease)
        ):
            stored = read_release(self._fetch(ref.sha256, ref.num_bytes)).policies["digits-cnn"]
            policy = open_policy(
                stored.policy_spec,
                [self._fetch(file.sha256, file.num_bytes) for file in stored.files],
            )
            policy_spec = (
                NamedPolicy(policy.policy_spec, policy.cost_model, policy.cost_model)
                if policy.policy_spec
                else None
            )
            policies = {"digits-cnn": RunningPolicy(policy, ref.max_drift, policy_spec)}
            self._perform(
                self.releases.on_loaded(
                    ReleaseLoaded(ref=ref, policies=policies, at_s=self.now_s), MODELS
                )
            )

    def _decide(self, seen: Observation) -> tuple[Decision, DecidedBy, DecisionOrigin]:
        assigned = self.policies.assign(seen.model, "")
        decision, reason, _ = assigned.policy.decide(seen)
        origin = DecisionOrigin(
            observation=seen, reason=reason, digest=assigned.policy.digest, turn=assigned.turn
        )
        return (
            decision or assigned.policy.fallback(seen),
            "policy" if reason == "policy" else "fallback",
            origin,
        )

    def _request(self, seen: Observation) -> tuple[Ended, DecisionOrigin]:
        self.number += 1
        decision, decided_by, origin = self._decide(replace(seen, request_id=self.number))
        model = true_model()
        index = model.find(decision)
        sizes = (int(model.uplink_bytes[index]), int(model.wan_bytes[index]))
        parts = Breakdown(
            decision_s=model.overheads.base_s,
            compute_s=tuple(
                getattr(model, f"{tier}_s")[index] * self.slowdowns.get(tier, 1.0) for tier in TIERS
            ),
            transfer_s=tuple(
                size and 2 * way.delay_s + size / way.rate_bytes_per_s
                for size, way in zip(sizes, seen.links, strict=True)
            ),
        )
        outcome = Outcome(
            request_id=0,
            status="deadline",
            decision=decision,
            decided_by=decided_by,
            latency_s=seen.deadline_s,
            deadline_s=seen.deadline_s,
            energy_joules=self.hidden_joules(origin),
            link_bytes=sizes,
        )
        if parts.total_s() <= seen.deadline_s:
            outcome = replace(
                outcome, status="ok", latency_s=parts.total_s(), breakdown=parts, exit=decision.exit
            )
        return summarise_outcome(self.number, outcome), origin


def supervised(
    max_drift: float = 2.0, recorder: Recorder | None = None
) -> tuple[Supervisor, Harness]:
    supervisor = Supervisor(released(heuristic_bundle()), Metrics(lambda: True), recorder=recorder)
    supervisor.loaded.scenario = parse_site_config(f"site.max_drift = {max_drift}")
    return supervisor, device_of(supervisor, b"first")


def device_of(supervisor: Supervisor, connection: bytes, holder: Holder | None = None) -> Harness:
    sender = Sender(connection, holder)

    def exchange(message: Message, at_s: float) -> list[tuple[Message, Payload]]:
        if isinstance(message, ChunkQuery):
            data = FILES[message.sha256]
            chunk = Chunk(sha256=message.sha256, offset=message.offset, num_bytes=len(data))
            return [(chunk, pack([np.frombuffer(data[message.offset :][:CHUNK_BYTES], np.uint8)]))]
        supervisor.read(sender, message, at_s)
        return [(supervisor.make_rollout(sender), NO_PAYLOAD)]

    return Harness(exchange)


def share_on(place: str, ended: list[Ended]) -> float:
    return sum(
        describe_placement(each.decision, true_model().exit_ends) == place for each in ended
    ) / len(ended)
