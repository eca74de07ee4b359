"""The topology: nodes and links, their speeds, and which of them are emulated.

It is the table `[topology]` of a scenario.

    device --- uplink --- edge --- wan --- cloud

Start reading at `Topology`. It has a `TierConfig` for the usual machine of each tier, and a
`LinkConfig` for the usual uplink and wan. A `DeviceGroup` or `EdgeGroup` gives some nodes a name,
and says how they differ from the usual machine.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Annotated, NamedTuple

import msgspec
from msgspec.structs import replace

from drlctl.runtime.config.parsing import Config
from drlctl.runtime.core.routes import Routing
from drlctl.runtime.energy.model import NO_STATES, ComputePower, RadioPower, RadioStates
from drlctl.runtime.energy.radio_presets import RADIOS, RadioName
from drlctl.runtime.energy.thermal import NO_THROTTLING, ThermalConfig
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.batching import DEFAULT_BATCHING, BatchingConfig
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.inference.providers import CPU, append_fallbacks
from drlctl.runtime.inference.tenancy import ONE_TENANT, TenancyConfig
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.messages.common import LARGEST, AtLeastOne, NotNegative, Positive
from drlctl.runtime.transport.link_rates import ConstantRate, RateConfig

UNPROFILED_TIER_KEYS = (
    "cores",
    "threads",
    "max_input_bytes",
    "cache",
    "filter",
    "tenancy",
    "batching",
    "thermal",
)
UNPROFILED_KEYS = (
    *("num_devices", "num_edges", "devices", "edges", "cloud_uplink", "routing"),
    *("neighbours", "neighbour_link"),
    *("stretch", "peer_timeout_s", "idle_after_s", "hedge", "recheck_links"),
    "radio_wake_delay",
)
"""The keys of a tier (above) and of a topology that do not change a profile.

A profile has the costs of one request alone.
"""

# The tuning constants are judgements, and do not come from measurements.
MISSED_PERIODS = 3.2
"""The default silence after which a node is lost, in periods of heartbeats.

Three heartbeats are then missing, and the third is late by a fifth of a period. So one delayed
packet loses no node, and at the default period a real loss shows within a third of a second.
"""
MOST_DEVICES = 4096
"""The most devices in a topology, and the most nodes in a group.

It is a sanity limit, which catches a mistyped count before that many nodes are built.
"""
MOST_EDGES = 16
"""The most edges in a topology.

With the cloud, they must fit in a device's table of peers, which has MAX_EDGES entries.
"""
MOST_PATTERNS = 256
"""The most entries of `neighbours`. Each device gets them in one message, with the other limits."""
NamePattern = Annotated[str, msgspec.Meta(pattern=r"\A[0-9A-Za-z*][0-9A-Za-z*._-]{0,69}\Z")]
NODE_NAME = re.compile(r"[a-z][a-z0-9_-]{0,31}")


def require(condition: object, message: str) -> None:
    """Raise InvalidConfig with `message` unless `condition` is true, like an `assert`.

    InvalidConfig is a ValueError, so the decoder adds where in the configuration it was raised.
    """
    if not condition:
        raise InvalidConfig(message)


class TierConfig(Config, kw_only=True):
    """One tier's machine."""

    slowdown: Annotated[float, msgspec.Meta(ge=1, le=LARGEST)] = 1.0
    """Emulate slower hardware: computations take this many times as long as on this host.

    1 emulates nothing.
    """
    full_model_s: Annotated[float, msgspec.Meta(gt=0, lt=60)] | None = None
    """Emulate slower hardware: time that the full fp32 model takes.

    It does not depend on this host, and overrides `slowdown`.
    """
    providers: tuple[str, ...] | msgspec.UnsetType = msgspec.UNSET
    """ONNX Runtime's execution providers, in the order in which they are tried.

    An example is `["cuda", "openvino:GPU"]`. The CPU is the last.
    Default: the one that measures fastest for each variant, and the CPU on emulated tiers.
    """
    cores: Annotated[int, msgspec.Meta(ge=1, le=1024)] | None = None
    """Maximum concurrent jobs on the node, which measures how many of them are useful.
    Default: the cores that it may use, 32 for a backend, and 1 on emulated tiers.
    """
    threads: AtLeastOne | None = None
    """Maximum threads that the running requests share while cores are idle.

    They are used only if that measures faster. With 1 the node needs less memory. Default: as many
    as `cores`.
    """
    max_waiting: AtLeastOne = 1024
    """Maximum queue length. Further work is rejected with `overload`.

    Requests that wait in a device's dispatcher count only towards `max_in_flight`.
    """
    max_input_bytes: AtLeastOne = 256 << 20
    """Total size of the inputs of unfinished requests.

    A further request is rejected with `overload`.
    """
    cache: CacheConfig | None = None
    """Response cache for repeated inputs. Default: no cache."""
    filter: FilterConfig | None = None
    """Device only: frame filter, which repeats the last response for a frame that has not changed.

    Default: no filter.
    """
    tenancy: TenancyConfig = ONE_TENANT
    """Tenants that share the node."""
    batching: BatchingConfig = DEFAULT_BATCHING
    """Dynamic batching."""
    thermal: ThermalConfig = NO_THROTTLING
    """Thermal throttling, in the simulators only. Default: none."""

    def __post_init__(self) -> None:
        super().__post_init__()
        append_fallbacks(self.providers or ())  # called only for its check of the names

    @property
    def emulated(self) -> bool:
        """Whether computations are paced, to stand for slower hardware."""
        return self.full_model_s is not None or self.slowdown > 1

    @property
    def provider_order(self) -> tuple[str, ...]:
        """The order for an Engine; empty if providers are to be measured."""
        return self.providers or ((CPU,) if self.emulated else ())

    def choose_cores(self, host_cores: int) -> int:
        """The number of workers on a host with `host_cores` usable cores."""
        return self.cores or (1 if self.emulated else host_cores)

    def choose_threads(self, host_cores: int) -> int:
        """The most threads for one request on a host with `host_cores` usable cores."""
        if self.emulated:
            return 1
        return min(self.threads or host_cores, self.choose_cores(host_cores), host_cores)

    def compute_slowdown(self, full_model_reference_s: float) -> float:
        """The emulated slowdown, at least 1, given the host's time for the full fp32 model."""
        if self.full_model_s is None:
            wanted = self.slowdown
        else:
            wanted = self.full_model_s / full_model_reference_s
        return max(1.0, wanted)

    def compute_full_model_s(self, full_model_reference_s: float) -> float:
        """Seconds of a model's full fp32 form on this tier, given its time on the host."""
        if self.full_model_s is None:
            return full_model_reference_s * self.slowdown
        return max(self.full_model_s, full_model_reference_s)


class LinkConfig(Config, kw_only=True):
    """One link, both ways. `emulated = false` leaves the real network as it is."""

    emulated: bool = True
    """Whether rate, delay, jitter and loss are emulated.

    If false, the real network is used as it is.
    """
    rate: RateConfig = ConstantRate()
    """Upstream bandwidth, away from the device."""
    down_rate: RateConfig = ConstantRate()
    """Downstream bandwidth, towards the device."""
    delay_s: Annotated[float, msgspec.Meta(ge=0, lt=10)] = 0.0
    """One-way propagation delay, in each direction."""
    jitter_s: Annotated[float, msgspec.Meta(ge=0, lt=10)] = 0.0
    """Largest additional delay of a message. It is drawn uniformly between 0 and this."""
    loss: Annotated[float, msgspec.Meta(ge=0, le=0.2)] = 0.0
    """Packet loss rate, in each direction. TCP retransmits, so loss slows transfers down."""


class NodeGroup(Config, kw_only=True):
    """Equal nodes, and how they differ from the usual machine of their tier."""

    count: Annotated[int, msgspec.Meta(ge=1, le=MOST_DEVICES)] = 1
    """Number of nodes in the group.

    The first has the table's name, the next ones `NAME-1`, `NAME-2` and so on.
    """
    time_factor: Annotated[float, msgspec.Meta(ge=1e-3, le=1e3)] = 1.0
    """Computations take this many times as long as on the tier's default machine.

    Live, that is emulated.
    """
    cores: Annotated[int, msgspec.Meta(ge=1, le=1024)] | None = None
    """Concurrent requests on each. Default: the tier's."""


class DeviceGroup(NodeGroup, kw_only=True):
    """Equal devices."""

    uplink: LinkConfig | None = None
    """Their uplink. Default: `[topology.uplink]`."""
    per_cell: AtLeastOne = 1
    """Number of devices that share one uplink, with its rate and its queue.

    Only the simulators model that.
    """
    edges: tuple[str, ...] = ()
    """Names of the edges that they reach. Default: all."""


class EdgeGroup(NodeGroup, kw_only=True):
    """Equal edges."""

    uplink: LinkConfig | None = None
    """A further link from each device to each of them, with a trace of its own.

    Default: a device reaches them over its one uplink.
    """
    wan: LinkConfig | None = None
    """The link from each of them to the cloud. Default: `[topology.wan]`."""


class NamedLink(NamedTuple):
    """A link of the topology."""

    name: str
    """Name of the link, which determines its traces.

    Connections with the same name share the link.
    """
    config: LinkConfig


def make_node_name(group: str, index: int) -> str:
    """A node's name: that of its tier or group for the first, then `edge-1`, `edge-2` and so on."""
    if index == 0:
        return group
    return f"{group}-{index}"


class Topology(Config, kw_only=True, dict=True):
    """Devices, edges and the cloud, and the links between them.

    Uplinks lead from devices to edges, and a wan from each edge to the cloud. Nodes and links are
    the usual ones of their tier, unless `devices` and `edges` name them.
    """

    device: TierConfig = TierConfig()
    """Defaults for devices, where requests originate."""
    edge: TierConfig = TierConfig()
    """Defaults for edge servers, between device and cloud."""
    cloud: TierConfig = TierConfig()
    """The cloud server, upstream of the edge."""
    uplink: LinkConfig = LinkConfig(emulated=False)
    """Link between device and edge."""
    wan: LinkConfig = LinkConfig(emulated=False)
    """Link between edge and cloud."""
    num_devices: Annotated[int, msgspec.Meta(ge=1, le=MOST_DEVICES)] = 1
    """Number of devices.

    Each has its own uplink and its own draw of the workload. The requests of all of them count.
    """
    num_edges: Annotated[int, msgspec.Meta(ge=1, le=MOST_EDGES)] = 1
    """Number of edges. They are assigned to devices round-robin, as their home edges."""
    devices: dict[str, DeviceGroup] = {}
    """Heterogeneous devices by name, instead of `num_devices`."""
    edges: dict[str, EdgeGroup] = {}
    """Heterogeneous edges by name, instead of `num_edges`. The first gets the background load."""
    cloud_uplink: LinkConfig | None = None
    """A further link from each device straight to the cloud, which is one more route.

    Default: all routes pass an edge.
    """
    routing: Routing = "price"
    """Load-balancing algorithm that picks the route for each request.

    With `home` a device keeps one edge until that is lost.
    The others use all edges.
    """
    neighbours: Annotated[tuple[NamePattern, ...], msgspec.Meta(max_length=MOST_PATTERNS)] = ()
    """Names of the devices that lend each other their spare capacity. `*` stands for any text.

    They see each other's inputs. Default: no device shares.
    """
    neighbour_link: LinkConfig = LinkConfig(emulated=False)
    """Link from each of those devices to the others."""
    stretch: Annotated[float, msgspec.Meta(ge=1)] = 1.0
    """Factor by which all times of the scenario are longer than in the system that it describes.

    It changes nothing; results mention it.
    """
    telemetry_period_s: Annotated[float, msgspec.Meta(ge=0.005, le=60)] = 0.1
    """Interval between a node's heartbeats to its upstream node."""
    peer_timeout_s: NotNegative = 0.0
    """Silence after which another node counts as lost.

    If `telemetry_period_s` is longer, it counts from an unanswered heartbeat. 0 means 3.2 times
    that period, so three missed heartbeats. A node whose connection closes is lost at once.
    """
    idle_after_s: Positive = 20.0
    """Time without a message from a client after which a device is idle.

    It then sends heartbeats and reports only once a minute.
    With fewer than eight requests in such a time, it sends less than one of each for a request.
    """
    hedge: bool = True
    """The safety net: whether a device also runs a request locally if its response is at risk.

    With it, the device also tries refused requests elsewhere, and lets decided requests wait for
    the end of an outage.
    """
    recheck_links: bool = True
    """Whether a device probes a slow link that its requests avoid up to three times a second.

    That takes up to 13 kB/s. Otherwise it notices a recovery only within 5 s.
    """
    max_in_flight: Annotated[int, msgspec.Meta(ge=1, le=1024)] = 1024
    """Maximum requests in flight on a device. Further ones are rejected with `overload`."""
    decision_budget_s: Positive = 0.02
    """Time that a device waits for the decision of a custom policy or an episode's agent.

    After it, the device uses the fallback.
    """
    compute_power: ComputePower = ComputePower()
    """Power of the device's CPU.

    Default: what the energy counters of a site's device measure, else a Raspberry Pi 4.
    """
    radio_power: RadioPower = RadioPower()
    """Power of the device's radio. Default: an LTE uplink."""
    radio: RadioName | msgspec.UnsetType = msgspec.UNSET
    """Published radio model to use instead of `radio_power`."""
    radio_wake_delay: bool = False
    """Whether a message waits for the radio's promotion if none was sent for longer than its tail.

    The radio must have a promotion. Live, only emulated uplinks have this delay.
    """

    def __post_init__(self) -> None:
        if not isinstance(self.radio, msgspec.UnsetType):
            named = RADIOS[self.radio]
            require(
                self.radio_power in (RadioPower(), named),
                f"give either radio = {self.radio!r} or radio_power, not both",
            )
            msgspec.structs.force_setattr(self, "radio_power", named)

        self._count_named("devices", self.devices)
        self._count_named("edges", self.edges)
        super().__post_init__()
        self._check_names()
        if self.radio_wake_delay:
            self._check_wake_delay()
        for name in TIERS[1:]:
            require(
                self.tier(name).filter is None,
                f"{name}.filter: only the device filters streams; move it to device.filter",
            )

    def _check_wake_delay(self) -> None:
        require(
            self.radio_power.radio_states.promotion_s > 0,
            "radio_wake_delay needs a radio with a promotion, got one of 0 s; set radio to 3g, lte"
            " or wifi, or give radio_power.states.promotion_s",
        )
        for name, group in self.devices.items():
            require(
                group.per_cell == 1,
                f"radio_wake_delay needs an uplink for each device, got devices.{name}.per_cell ="
                f" {group.per_cell}; remove one of the two",
            )

    def _count_named(self, key: str, groups: Mapping[str, NodeGroup]) -> None:
        """Set `num_devices` or `num_edges` to the number of nodes in the groups, if there are any.

        `key`: "devices" or "edges".
        """
        if groups:
            number = sum(group.count for group in groups.values())
            given = getattr(self, f"num_{key}")
            require(
                given in (1, number),
                f"[topology.{key}] names {number} nodes, but num_{key} is {given}; change a"
                " `count` there instead",
            )
            msgspec.structs.force_setattr(self, f"num_{key}", number)

    def _check_names(self) -> None:
        """Raise InvalidConfig for an invalid or repeated name, and for an unknown edge."""
        if not self.has_named_nodes:
            return

        for name in (*self.devices, *self.edges):
            require(
                NODE_NAME.fullmatch(name) is not None,
                "expected a node's name of up to 32 small letters, digits, - and _ that begins with"
                f" a letter, got {name!r}",
            )

        taken = {"cloud", "controller"}
        for name in (*self.list_names("device"), *self.list_names("edge")):
            require(
                name not in taken, f"the name {name!r} is taken by another node; rename its table"
            )
            taken.add(name)

        edges = self.list_names("edge")
        for name, group in self.devices.items():
            is_valid = set(group.edges) <= set(edges) and len(set(group.edges)) == len(group.edges)
            require(
                is_valid,
                f"devices.{name}.edges: expected distinct names from {', '.join(edges)}, got"
                f" {', '.join(group.edges)}",
            )

    # ------------------------------------------------------------ nodes and links by name

    @property
    def has_named_nodes(self) -> bool:
        """Whether nodes may differ from the usual machines."""
        return bool(self.devices or self.edges)

    @property
    def has_direct_route(self) -> bool:
        """Whether devices send requests straight to the cloud."""
        return self.cloud_uplink is not None and self.routing != "home"

    def list_names(self, tier: Tier) -> tuple[str, ...]:
        """The names of a tier's nodes."""
        groups: Mapping[str, NodeGroup] = (self.devices, self.edges, {})[TIERS.index(tier)]
        counts = {name: group.count for name, group in groups.items()}
        if not counts:  # the nodes form one group with the name of their tier
            counts = {tier: (self.num_devices, self.num_edges, 1)[TIERS.index(tier)]}
        return tuple(
            make_node_name(name, index) for name, count in counts.items() for index in range(count)
        )

    @cached_property
    def _devices(self) -> dict[str, tuple[DeviceGroup, str]]:
        """Device -> its group, and the first device of its cell."""
        return {
            make_node_name(name, index): (
                group,
                make_node_name(name, index - index % group.per_cell),
            )
            for name, group in self.devices.items()
            for index in range(group.count)
        }

    @cached_property
    def _edges(self) -> dict[str, EdgeGroup]:
        return {
            make_node_name(name, index): group
            for name, group in self.edges.items()
            for index in range(group.count)
        }

    def get_group(self, tier: Tier, name: str) -> NodeGroup:
        """The group that says how a node differs from the usual machine.

        It is a default group if the topology does not name the node.
        """
        if tier == "device":
            return self._devices.get(name, (_USUAL_DEVICE, name))[0]
        if tier == "edge":
            return self._edges.get(name, _USUAL_EDGE)
        return _USUAL_EDGE  # the cloud has no groups, and any default group serves

    def get_machine(self, tier: Tier, name: str) -> TierConfig:
        """The usual machine with the cores of one node."""
        cores = self.get_group(tier, name).cores
        if cores is None:
            return self.tier(tier)
        return replace(self.tier(tier), cores=cores)

    def list_servers(self, device: str, index: int) -> tuple[str, ...]:
        """The servers to which a device sends requests, its home edge first.

        `index`: its place among all devices.
        """
        group, _ = self._devices.get(device, (_USUAL_DEVICE, device))
        edges = group.edges or self.list_names("edge")
        home = index % len(edges)
        if self.routing == "home":
            return (edges[home],)
        return (*edges[home:], *edges[:home], *(["cloud"] if self.has_direct_route else []))

    def get_uplink(self, device: str, server: str) -> NamedLink:
        """The link from a device to an edge, or to the cloud."""
        group, first_in_cell = self._devices.get(device, (_USUAL_DEVICE, device))
        if server == "cloud":
            own = self.cloud_uplink
        else:
            own = self._edges.get(server, _USUAL_EDGE).uplink
        if own is not None:
            return NamedLink(f"uplink:{device}:{server}", own)

        return NamedLink(
            "uplink" if first_in_cell == "device" else f"uplink:{first_in_cell}",
            group.uplink or self.uplink,
        )

    def get_wan(self, edge: str) -> NamedLink:
        """The link from an edge to the cloud."""
        return NamedLink(
            "wan" if edge == "edge" else f"wan:{edge}",
            self._edges.get(edge, _USUAL_EDGE).wan or self.wan,
        )

    @property
    def links(self) -> dict[str, LinkConfig]:
        """All kinds of links by their keys, such as `uplink` and `edges.rack.wan`."""
        of_devices = {
            f"devices.{name}.uplink": group.uplink for name, group in self.devices.items()
        }
        of_edges = {
            f"edges.{name}.{kind}": getattr(group, kind)
            for name, group in self.edges.items()
            for kind in ("uplink", "wan")
        }
        usual = {"uplink": self.uplink, "wan": self.wan, "cloud_uplink": self.cloud_uplink}
        of_neighbours = {"neighbour_link": self.neighbour_link} if self.neighbours else {}
        links = usual | of_devices | of_edges | of_neighbours
        return {key: link for key, link in links.items() if link is not None}

    def map_links(self, change: Callable[[str, LinkConfig], LinkConfig]) -> Topology:
        """A copy with `change(kind, link)` in place of each link.

        The kinds are `uplink` and `wan`.
        """

        def change_links(holder: object, *kinds: str) -> dict[str, LinkConfig]:
            return {
                kind: change(kind, link)
                for kind in kinds
                if (link := getattr(holder, kind)) is not None
            }

        between = change("uplink", self.neighbour_link) if self.neighbours else self.neighbour_link
        return replace(
            self,
            **change_links(self, "uplink", "wan"),
            neighbour_link=between,
            cloud_uplink=self.cloud_uplink and change("uplink", self.cloud_uplink),
            devices={
                name: replace(group, **change_links(group, "uplink"))
                for name, group in self.devices.items()
            },
            edges={
                name: replace(group, **change_links(group, "uplink", "wan"))
                for name, group in self.edges.items()
            },
        )

    def keep_usual_nodes(self) -> Topology:
        """A copy with only one usual device and one usual edge."""
        return replace(
            self,
            num_devices=1,
            num_edges=1,
            devices={},
            edges={},
            cloud_uplink=None,
            neighbours=(),
            routing="price",
        )

    # ------------------------------------------------------------ all nodes

    @property
    def silence_s(self) -> float:
        """Silence after which another node counts as lost."""
        if not self.peer_timeout_s:
            return MISSED_PERIODS * self.telemetry_period_s
        return self.peer_timeout_s

    @property
    def waking_radio(self) -> RadioStates:
        """The radio whose promotion delays a device's messages; all zero if none does."""
        return self.radio_power.radio_states if self.radio_wake_delay else NO_STATES

    def strip_heat_and_wake_up(self) -> Topology:
        """A copy in which no request is slower because of how long ago earlier ones came."""
        return replace(self, radio_wake_delay=False).change_tiers(thermal=NO_THROTTLING)

    def strip_reuse(self) -> Topology:
        """The topology for profiles: one device and one edge, and no cache or filter."""
        return self.keep_usual_nodes().change_tiers(cache=None, filter=None)

    def strip_sharing(self) -> Topology:
        """A copy with one tenant and no batches on every tier."""
        return self.change_tiers(tenancy=ONE_TENANT, batching=DEFAULT_BATCHING)

    def change_tiers(self, **changes: object) -> Topology:
        """A copy with these fields of `TierConfig` changed on every tier."""
        return replace(self, **{name: replace(self.tier(name), **changes) for name in TIERS})

    def tier(self, tier: Tier) -> TierConfig:
        """The configuration of one tier."""
        return (self.device, self.edge, self.cloud)[TIERS.index(tier)]

    def describe_emulation(self) -> list[str]:
        """One sentence for each emulated or modelled part of this topology.

        The result is empty if all of it is real.
        """
        if self.stretch != 1:
            lines = [f"all times are {self.stretch:g} times as long as in the described system"]
        else:
            lines = []

        for name in TIERS:
            lines += _describe_tier(name, self.tier(name))

        for node, group in (*self.devices.items(), *self.edges.items()):
            if group.time_factor != 1:
                lines.append(
                    f"{node}: EMULATED, computations take {group.time_factor:g} times as long as on"
                    " the usual machine of its tier"
                )

        for label, link in self.links.items():
            if link.emulated:
                lines.append(_describe_emulated_link(label, link))

        states = self.radio_power.radio_states
        if states.has_memory:
            time = "and the promotion takes time" if self.radio_wake_delay else "but no time"
            lines.append(
                f"radio: MODELLED with a promotion of {states.promotion_s:g} s and a tail of"
                f" {states.tail_s:g} s after sending; they cost energy {time}, and heartbeats"
                " wake the radio too"
            )
        return lines + self.describe_simulated_only()

    def describe_simulated_only(self) -> list[str]:
        """One sentence for each part of this topology that live nodes do not emulate."""
        lines = [
            f"{name}: thermal throttling, up to {thermal.slowdown:g} times as slow, is SIMULATED"
            " ONLY; live nodes do not emulate it"
            for name in TIERS
            if (thermal := self.tier(name).thermal).throttles
        ]
        if self.radio_wake_delay:
            lines += [
                f"{label}: the radio's wake-up delay is SIMULATED ONLY, because this link is real"
                for label, link in self.links.items()
                if label.endswith("uplink") and not link.emulated
            ]
        return lines


_USUAL_DEVICE = DeviceGroup()
_USUAL_EDGE = EdgeGroup()


def _describe_tier(name: Tier, tier: TierConfig) -> list[str]:
    """One sentence for each emulated or modelled part of a tier's usual machine."""
    lines = []
    if tier.full_model_s is not None:
        lines.append(
            f"{name}: EMULATED, slowed down so that the full fp32 model takes"
            f" {tier.full_model_s * 1e3:g} ms"
        )
    elif tier.slowdown > 1:
        lines.append(f"{name}: EMULATED, {tier.slowdown:g} times slower than this host's reference")
    if tier.batching.max_batch not in (None, 1) and tier.emulated:
        lines.append(
            f"{name}: time of batches MODELLED, {_describe_batch_model(tier.batching)} of a"
            " run's time paid once for all its rows"
        )
    return lines


def _describe_emulated_link(label: str, link: LinkConfig) -> str:
    delay = f"delay {link.delay_s * 1e3:g} ms, jitter up to {link.jitter_s * 1e3:g} ms"
    loss = f", loss {link.loss * 100:g} %" if link.loss else ""
    return f"{label}: EMULATED, {link.rate.describe()}, {delay}{loss}"


def _describe_batch_model(batching: BatchingConfig) -> str:
    if batching.fixed_fraction is None:
        return "the measured share"
    return f"{batching.fixed_fraction:.0%}"


def strip_emulation(topology: Topology) -> Topology:
    """The same tiers and links, none of them slowed down or delayed."""
    devices = {name: replace(group, time_factor=1.0) for name, group in topology.devices.items()}
    edges = {name: replace(group, time_factor=1.0) for name, group in topology.edges.items()}
    real = replace(topology, devices=devices, edges=edges).change_tiers(
        slowdown=1.0, full_model_s=None
    )
    return real.strip_heat_and_wake_up().map_links(lambda _, link: replace(link, emulated=False))
