"""A small manifest, state machines for it, and the events that tests give them."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from typing import Any

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest, SegmentFile, VariantInfo, name_segment
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import Computed, Instruction, Received, Run, Send, Source, Tick
from drlctl.runtime.core.machine import NodeMachine
from drlctl.runtime.core.node_spec import HostedModels, NodeSpec
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.peers.table import Peers
from drlctl.runtime.core.policy import DEFAULT_LIMITS, DevicePolicy, RequestLimits
from drlctl.runtime.core.routes import Routing
from drlctl.runtime.core.server import ServerMachine
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.messages import (
    Decision,
    EpisodeStarted,
    Message,
    NodeTelemetry,
    Observation,
    Pong,
    StartEpisode,
    Submit,
    TensorSpec,
    Tier,
    Work,
)
from drlctl.runtime.node.build import Machine, NodeDependencies, assemble
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.features.releases import HeldRelease, Releases
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.runtime.transport.frames import from_frames

IMAGE = TensorSpec(shape=(1, 1, 2, 2), dtype="uint8")
FEATURES = TensorSpec(shape=(1, 4), dtype="float32")
SCORES = TensorSpec(shape=(1, 3), dtype="float32")
CONTROLLER = b"tcp://controller:1"
LOGITS = np.array([[0.0, 2.0, 1.0]], dtype=np.float32)


def tiny_manifest() -> Manifest:
    """Three stages of 10 ms, exits after 2 and 3 with heads of 1 ms, and one variant."""
    variant = VariantInfo(
        cuts=((IMAGE,), (FEATURES,), (FEATURES,), (FEATURES,)),
        segments={},
        outputs=((SCORES,), (SCORES,)),
        stage_reference_s=(0.01, 0.01, 0.01),
        head_reference_s=(0.001, 0.001),
        accuracy={},
        size_bytes=1,
    )
    return Manifest(
        model="tiny",
        classes=("a", "b", "c"),
        num_stages=3,
        exit_ends=(2, 3),
        variants={"fp32": variant},
        dataset="none",
        built_on="test",
    )


def open_manifest() -> Manifest:
    """The small manifest with a dynamic batch axis and calibrated thresholds."""
    manifest = tiny_manifest()
    segments = {
        name_segment(*segment): SegmentFile(path="x", sha256="", num_bytes=0, any_batch=True)
        for segment in manifest.list_segments(early_exit=True)
    }
    variant = replace(
        manifest.variants["fp32"], segments=segments, exit_thresholds=(0.5,), exit_shares=(0.5, 0.5)
    )
    return replace(manifest, variants={"fp32": variant})


def make_spec(tier: Tier, slowdown: float = 1.0, max_waiting: int = 4) -> NodeSpec:
    return NodeSpec(name=tier, tier=tier, pid=1, slowdown=slowdown, max_waiting=max_waiting)


Decide = Callable[[Observation], Decision]


class FixedFallback:
    """A fallback from a function, which fits every version and learns nothing from reports."""

    drift = ()

    def __init__(self, decide: Decide) -> None:
        self._decide = decide

    def __call__(self, observation: Observation) -> Decision:
        return self._decide(observation)

    def follow(self, nodes: Sequence[NodeTelemetry]) -> None:
        return None


def server_of(
    spec: NodeSpec,
    models: HostedModels,
    up: Connection | None,
    down: Downstream,
    *,
    controller: str = "",
    cache: CacheConfig | None = None,
    release: HeldRelease | None = None,
) -> ServerMachine:
    """An edge or a cloud."""
    topology = Topology(**{spec.tier: TierConfig(cache=cache)})
    config = NodeConfig(name=spec.name, tier=spec.tier, topology=topology, controller=controller)
    return assemble(
        NodeMachine(spec, models, Peers(up), down),
        config,
        NodeDependencies(models=models, release=release),
    )


def device_of(
    spec: NodeSpec,
    models: HostedModels,
    up: Connection | None,
    *,
    max_in_flight: int,
    decision_budget_s: float,
    compute_power: ComputePower,
    radio_power: RadioPower,
    edges: tuple[Sequence[str], Callable[[str], bool]] | None = None,
    routing: Routing = "home",
    **options: Any,
) -> DeviceMachine:
    """A device.

    `edges`: the listed ones, and its trust in others. `options`: those of its NodeMachine, and its
    own.
    """
    policy = options.pop("policy", None)
    policies = dict.fromkeys(models.in_use, policy) if policy else {}
    release = options.pop("release", None) or HeldRelease(
        None, models.in_use, policies, limits=options.pop("limits", DEFAULT_LIMITS)
    )
    topology = Topology(
        device=TierConfig(cache=options.pop("cache", None), filter=options.pop("filter", None)),
        hedge=options.pop("hedge", True),
        max_in_flight=max_in_flight,
        decision_budget_s=decision_budget_s,
        compute_power=compute_power,
        radio_power=radio_power,
        routing=routing,
    )
    listed, trusts = edges or ((), bool)
    config = NodeConfig(
        name=spec.name,
        tier="device",
        topology=topology,
        controller=options.pop("controller", ""),
        other_edges=tuple(listed),
        discover=edges is not None,
    )
    node = NodeMachine(spec, models, Peers(up), Downstream())
    return assemble(
        node, config, NodeDependencies(models=models, release=release, trusts=trusts, **options)
    )


def make_node(
    tier: Tier = "edge", *, upstream: bool = True, manifest: Manifest | None = None, **spec: Any
) -> Machine:
    """A server. `spec`: changed fields of its NodeSpec."""
    up = Connection(period_s=0.1, timeout_s=1.0) if upstream else None
    models = HostedModels([manifest or tiny_manifest()])
    node = server_of(replace(make_spec(tier), **spec), models, up, Downstream())
    if upstream:
        hear_from_upstream(node, 0.6)
    return node


def make_device(
    *,
    upstream: bool = True,
    fallback: Decide | None = None,
    controller: bool = False,
    asks: bool = False,
    policy: DevicePolicy | None = None,
    max_in_flight: int = 4,
    radio_power: RadioPower | None = None,
    manifest: Manifest | None = None,
    spec: NodeSpec | None = None,
    limits: RequestLimits = DEFAULT_LIMITS,
    **options: Any,
) -> DeviceMachine:
    up = Connection(period_s=0.1, timeout_s=1.0) if upstream else None
    device = device_of(
        spec or make_spec("device"),
        HostedModels([manifest or tiny_manifest()]),
        up,
        max_in_flight=max_in_flight,
        decision_budget_s=0.02,
        compute_power=ComputePower(busy_watts=5.0, idle_watts=3.0),
        radio_power=radio_power or RadioPower(slope_watts_per_byte_per_s=1e-6, base_watts=1.0),
        fallback=FixedFallback(fallback) if fallback is not None else None,
        controller=CONTROLLER.decode() if controller else "",
        policy=policy,
        limits=limits,
        **options,
    )
    if upstream:
        hear_from_upstream(device, 0.6)
    if asks:
        device.node.clients.find(b"client", 0).decides = True
    return device


def hear_from_upstream(node: Machine, at_s: float) -> None:
    telemetry = (
        NodeTelemetry(tier="edge", backlog_s=0.25, num_waiting=2),
        NodeTelemetry(tier="cloud", age_s=0.05),
    )
    node.handle(
        received(Pong(sequence=0, nodes=telemetry, others_load=1.0), at_s=at_s, source="up")
    )


def decision(cuts: tuple[int, int], exit: int = 1) -> Decision:
    return Decision(model="tiny", variant="fp32", cuts=cuts, exit=exit)


def image() -> np.ndarray:
    return np.zeros((1, 1, 2, 2), dtype=np.uint8)


def features() -> np.ndarray:
    return np.zeros((1, 4), dtype=np.float32)


def received(
    message: Message,
    tensors: list[np.ndarray] | None = None,
    *,
    at_s: float,
    source: Source = "down",
    peer: bytes = b"client",
) -> Received:
    named = {"up": b"", "controller": CONTROLLER}.get(source, peer)
    return Received(
        source=source,
        message=message,
        payload=pack(tensors or []),
        num_bytes=100,
        at_s=at_s,
        peer=named,
    )


def submit(
    request_id: int,
    at_s: float,
    given: Decision | None = None,
    deadline_s: float = 1.0,
    **fields: Any,
) -> Received:
    return received(
        Submit(
            request_id=request_id, model="tiny", deadline_s=deadline_s, decision=given, **fields
        ),
        [image()],
        at_s=at_s,
    )


def work(
    request_id: int,
    at_s: float,
    cuts: tuple[int, int],
    stage: int,
    *,
    budget_s: float = 1.0,
    peer: bytes = b"client",
    **fields: Any,
) -> Received:
    tensor = image() if stage == 0 else features()
    message = Work(request_id=request_id, decision=decision(cuts), stage=stage, budget_s=budget_s)
    return received(replace(message, **fields), [tensor], at_s=at_s, peer=peer)


def computed(
    request_id: int, started_at_s: float, finished_at_s: float, tensors: list[np.ndarray]
) -> Computed:
    """An event with the worker's result, by default logits of exit 1."""
    return Computed(
        request_id=request_id,
        payload=pack(tensors),
        exit=1 if tensors and tensors[0].shape == LOGITS.shape else None,
        started_at_s=started_at_s,
        finished_at_s=finished_at_s,
        at_s=finished_at_s,
    )


def tick(at_s: float) -> Tick:
    return Tick(at_s=at_s)


def pass_time(node: Machine, at_s: float, until_s: float) -> list[Instruction]:
    """The instructions of all ticks that are due from `at_s` to `until_s`, each in time."""
    out: list[Instruction] = node.handle(tick(at_s))
    while (due_s := max(node.next_tick_at_s, at_s)) <= until_s:
        at_s = due_s
        out += node.handle(tick(at_s))
    return out


def start_episode(seed: int, at_s: float) -> Received:
    return received(StartEpisode(seed=seed, starts_in_s=0.5), at_s=at_s)


def episode_started(seed: int, at_s: float) -> Received:
    return received(EpisodeStarted(seed=seed), at_s=at_s, source="up")


def sent(instructions: list[Instruction], target: Source) -> list[Message]:
    """The messages to this target."""
    return [
        from_frames(item.frames)[0]
        for item in instructions
        if isinstance(item, Send) and item.target == target
    ]


def runs(instructions: list[Instruction]) -> list[Run]:
    return [item for item in instructions if isinstance(item, Run)]


def release_move(node: NodeMachine, target: str | None) -> None:
    """Let an edge's release say that its service is at `target`.

    The edge acts at its next rollout.
    """
    node.get_feature(Releases).present = HeldRelease(None, node.models.in_use, None, target)
