"""The topology: tiers and links, their speeds, and which of them are emulated."""

from __future__ import annotations

from typing import Annotated

import msgspec

from drlctl.runtime.config import check_ranges
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.energy.radio_presets import RADIOS, RadioName
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.batching import NO_BATCHING, BatchingConfig
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.inference.providers import CPU, with_cpu
from drlctl.runtime.inference.tenancy import ONE_TENANT, TenancyConfig
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.messages.common import LARGEST, AtLeastOne, Positive
from drlctl.runtime.protocol.peers.handover import HandoverConfig
from drlctl.runtime.transport.link_rates import ConstantRate, RateConfig

UNPROFILED_TIER_KEYS = (
    "cores",
    "threads",
    "max_input_bytes",
    "cache",
    "filter",
    "difficulty",
    "tenancy",
    "batching",
    "handover",
    "model_memory_bytes",
)
UNPROFILED_KEYS = ("num_edges", "neighbour", "num_devices", "distribute", "stretch", "peer_timeout_s", "idle_after_s", "hedge")
"""Keys of a tier and of a topology that do not change a profile, which has the costs of one request alone."""

MISSED_PERIODS = 3.2
"""Silence in periods of heartbeats after which a node is lost: three are missing, and the third is late."""


def require(condition: bool, message: str) -> None:
    """Raise InvalidConfig with `message` unless `condition` holds (a ValueError, so decoding locates it)."""
    if not condition:
        raise InvalidConfig(message)


class TierConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One tier's machine."""

    slowdown: Annotated[float, msgspec.Meta(ge=1, le=LARGEST)] = 1.0
    """Emulate slower hardware: computations take this many times as long as on this host. 1 emulates nothing."""
    full_model_s: Annotated[float, msgspec.Meta(gt=0, lt=60)] | None = None
    """Emulate slower hardware: time that the full fp32 model takes. It does not depend on this host, and overrides `slowdown`."""
    providers: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """ONNX Runtime's execution providers in the order in which they are tried, such as `["cuda", "openvino:GPU"]`. The CPU is the last.
    Default: the one that measures fastest for each variant, and the CPU on emulated tiers."""
    cores: Annotated[int, msgspec.Meta(ge=1, le=1024)] | None = None
    """Requests that the node computes at the same time. Default: as many as the cores that it may use, and 1 on emulated tiers."""
    threads: AtLeastOne = 4
    """Most threads for a request that is alone on the node, which uses them while that measures faster. With 1 it needs less memory."""
    max_waiting: AtLeastOne = 1024
    """Computations that may wait. A further one is refused with `overload`."""
    max_input_bytes: AtLeastOne = 256 << 20
    """Total size of the inputs of unfinished requests. A further request is refused with `overload`."""
    cache: CacheConfig | None = None
    """Result cache: answers for inputs that come again. Default: no cache."""
    filter: FilterConfig | None = None
    """Device only: frame filter, which repeats the last answer for a frame that has not changed. Default: no filter."""
    difficulty: bool = False
    """Device only: predict how likely each exit is wrong. In a scenario, set `techniques.difficulty` instead."""
    tenancy: TenancyConfig = ONE_TENANT
    """Tenants that share the node."""
    batching: BatchingConfig = NO_BATCHING
    """Batches of requests that run together."""
    model_memory_bytes: AtLeastOne | None = None
    """Memory for model files. Files are loaded when needed, and the least recently used are dropped. Default: all are loaded at the start.

    Loading takes the host's time, on emulated tiers too.  Weights count once per variant."""
    handover: HandoverConfig | None = None
    """Edge only: hand requests to a neighbouring edge that is expected to finish earlier. Default: never."""

    def __post_init__(self) -> None:
        check_ranges(self)
        with_cpu(self.providers or ())

    @property
    def emulated(self) -> bool:
        """Whether computations are paced, to stand for slower hardware."""
        return self.full_model_s is not None or self.slowdown > 1

    @property
    def provider_order(self) -> tuple[str, ...]:
        """The order for an Engine; empty if providers are to be measured."""
        return self.providers or ((CPU,) if self.emulated else ())

    def cores_on(self, host_cores: int) -> int:
        """The number of workers on a host with so many usable cores."""
        return self.cores or (1 if self.emulated else host_cores)

    def threads_on(self, host_cores: int) -> int:
        """The most threads for one request there."""
        return 1 if self.emulated else min(self.threads, self.cores_on(host_cores), host_cores)

    def slowdown_for(self, full_model_reference_s: float) -> float:
        """The factor in force for a model whose full fp32 form takes the host this long; never below 1."""
        wanted = self.slowdown if self.full_model_s is None else self.full_model_s / full_model_reference_s
        return max(1.0, wanted)

    def full_model_s_for(self, full_model_reference_s: float) -> float:
        """Time that this model takes here, in its full fp32 form."""
        return full_model_reference_s * self.slowdown if self.full_model_s is None else max(self.full_model_s, full_model_reference_s)


class LinkConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """One link, both ways.  `emulated = false` leaves the real network as it is."""

    emulated: bool = True
    """Whether rate, delay, jitter and loss are emulated. If false, the real network is used as it is."""
    rate: RateConfig = ConstantRate()
    """Rate away from the device."""
    down_rate: RateConfig = ConstantRate()
    """Rate towards the device."""
    delay_s: Annotated[float, msgspec.Meta(ge=0, lt=10)] = 0.0
    """One-way propagation delay, in each direction."""
    jitter_s: Annotated[float, msgspec.Meta(ge=0, lt=10)] = 0.0
    """Largest additional delay of a message. It is drawn uniformly between 0 and this."""
    loss: Annotated[float, msgspec.Meta(ge=0, le=0.2)] = 0.0
    """Share of the packets that are lost, in each direction. TCP repeats them, so that makes payloads slower."""

    def __post_init__(self) -> None:
        check_ranges(self)


class Topology(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Device, edge and cloud, the uplink between the first two and the wan between the last two.

    With several edges, devices are attached to them in turn. Edges that offload work are connected with each other.
    """

    device: TierConfig = TierConfig()
    """Machine that has the requests."""
    edge: TierConfig = TierConfig()
    """Machine between device and cloud."""
    cloud: TierConfig = TierConfig()
    """Machine above the edge."""
    uplink: LinkConfig = LinkConfig(emulated=False)
    """Link between device and edge."""
    wan: LinkConfig = LinkConfig(emulated=False)
    """Link between edge and cloud."""
    num_devices: Annotated[int, msgspec.Meta(ge=1, le=4096)] = 1
    """Devices that have requests. Each has its own uplink and its own draw of the workload. The requests of all of them count."""
    num_edges: Annotated[int, msgspec.Meta(ge=1, le=16)] = 1
    """Edges. Devices are attached to them in turn."""
    neighbour: LinkConfig = LinkConfig(emulated=False)
    """Link between any two edges: `rate` applies to requests that are handed over, `down_rate` to their answers."""
    distribute: bool = False
    """Whether only the cloud has the model files at first. The other nodes then fetch them from the tier above when needed."""
    stretch: Annotated[float, msgspec.Meta(ge=1)] = 1.0
    """Factor by which all times of the scenario are longer than in the system that it describes. It changes nothing; results mention it."""
    telemetry_period_s: Annotated[float, msgspec.Meta(ge=0.005, le=60)] = 0.1
    """Time between two status queries of a node to the tier above."""
    peer_timeout_s: Positive | None = None
    """Silence after which another node counts as lost. It must be longer than `telemetry_period_s`.
    Default: 3.2 times that period, so three missed heartbeats. A node whose connection closes is lost at once."""
    idle_after_s: Positive = 20.0
    """Time without a message from a client after which a device is idle. It then sends heartbeats and reports only once a minute."""
    hedge: bool = True
    """Whether a device computes a request itself if the answer from above is overdue. The first of the two answers counts."""
    max_in_flight: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 1024
    """Unfinished requests that a device accepts. A further one is refused with `overload`."""
    decision_budget_s: Positive = 0.02
    """Time that a device waits for a controller's decision before it uses the fallback. With a bundle, it decides itself."""
    compute_power: ComputePower = ComputePower()
    """Power of the device's processor. Default: a Raspberry Pi 4."""
    radio_power: RadioPower = RadioPower()
    """Power of the device's radio. Default: an LTE uplink."""
    radio: RadioName | msgspec.UnsetType = msgspec.UNSET
    """Published radio model to use in place of `radio_power`."""

    def __post_init__(self) -> None:
        if not isinstance(self.radio, msgspec.UnsetType):
            named = RADIOS[self.radio]
            require(self.radio_power in (RadioPower(), named), f"give either radio = {self.radio!r} or radio_power, not both")
            msgspec.structs.force_setattr(self, "radio_power", named)
        check_ranges(self)
        require(self.silence_s > self.telemetry_period_s, "peer_timeout_s must be longer than telemetry_period_s")
        require(
            self.edge.handover is None or self.num_edges > 1, "edge.handover needs somebody to hand work to: set num_edges to 2 or more"
        )
        for name in ("device", "cloud"):
            require(self.tier(name).handover is None, f"{name}.handover: only edges hand work over; move it to edge.handover")
        for name in TIERS[1:]:
            require(self.tier(name).filter is None, f"{name}.filter: only the device filters streams; move it to device.filter")
            require(not self.tier(name).difficulty, f"{name}.difficulty: only the device predicts it; move it to device.difficulty")

    @property
    def silence_s(self) -> float:
        """Silence after which another node counts as lost."""
        return MISSED_PERIODS * self.telemetry_period_s if self.peer_timeout_s is None else self.peer_timeout_s

    def without_reuse(self) -> Topology:
        """The topology for profiles: one device and one edge, all models in memory, and no cache, filter, predictor or hand-over."""
        plain = {"cache": None, "filter": None, "difficulty": False, "handover": None, "model_memory_bytes": None}
        device, edge, cloud = (msgspec.structs.replace(self.tier(name), **plain) for name in TIERS)
        return msgspec.structs.replace(self, device=device, edge=edge, cloud=cloud, num_devices=1, num_edges=1, distribute=False)

    def without_sharing(self) -> Topology:
        """The same with one tenant and no batches on every tier."""
        device, edge, cloud = (msgspec.structs.replace(self.tier(name), tenancy=ONE_TENANT, batching=NO_BATCHING) for name in TIERS)
        return msgspec.structs.replace(self, device=device, edge=edge, cloud=cloud)

    def tier(self, tier: Tier) -> TierConfig:
        """The configuration of one tier."""
        return (self.device, self.edge, self.cloud)[TIERS.index(tier)]

    def loads_late(self, tier: Tier) -> bool:
        """Whether that tier's nodes load or fetch model files on demand, instead of at their start."""
        return self.tier(tier).model_memory_bytes is not None or self.fetches(tier)

    def fetches(self, tier: Tier) -> bool:
        """Whether that tier's nodes have no models' files at first."""
        return self.distribute and tier != "cloud"

    def emulation_notice(self) -> list[str]:
        """What of this topology is emulated, one sentence each; empty when all of it is real."""
        lines = [f"all times are {self.stretch:g} times as long as in the described system"] if self.stretch != 1 else []
        for name in TIERS:
            tier = self.tier(name)
            if tier.full_model_s is not None:
                lines.append(f"{name}: EMULATED, slowed down so that the full fp32 model takes {tier.full_model_s * 1e3:g} ms")
            elif tier.slowdown > 1:
                lines.append(f"{name}: EMULATED, {tier.slowdown:g} times slower than this host's reference")
            if tier.batching.max_batch > 1 and tier.emulated:
                lines.append(f"{name}: time of batches MODELLED, {_batch_model(tier.batching)} of a run's time paid once for all its rows")
        for label, link in (("uplink", self.uplink), ("wan", self.wan), ("neighbour", self.neighbour)):
            if link.emulated and (label != "neighbour" or self.num_edges > 1):
                delay = f"delay {link.delay_s * 1e3:g} ms, jitter up to {link.jitter_s * 1e3:g} ms"
                lines.append(f"{label}: EMULATED, {link.rate.describe()}, {delay}" + (f", loss {link.loss * 100:g} %" if link.loss else ""))
        states = self.radio_power.radio_states
        if states.has_memory:
            lines.append(
                f"radio: MODELLED with a promotion of {states.promotion_s:g} s and a tail of {states.tail_s:g} s after sending;"
                " they cost energy but no time, and heartbeats wake the radio too"
            )
        return lines


def _batch_model(batching: BatchingConfig) -> str:
    return "the measured share" if batching.fixed_fraction is None else f"{batching.fixed_fraction:.0%}"


def without_emulation(topology: Topology) -> Topology:
    """The same tiers and links, none of them slowed down or delayed."""
    real = {tier: msgspec.structs.replace(topology.tier(tier), slowdown=1.0, full_model_s=None) for tier in ("device", "edge", "cloud")}
    links = {link: msgspec.structs.replace(getattr(topology, link), emulated=False) for link in ("uplink", "wan", "neighbour")}
    return msgspec.structs.replace(topology, **real, **links)
