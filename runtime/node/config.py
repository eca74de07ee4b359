"""The configuration of one node."""

from __future__ import annotations

import re
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.config.parsing import FilePath, locate_files
from drlctl.runtime.core.peers.neighbours import list_nearest, select_sharing
from drlctl.runtime.core.policy import DEFAULT_LIMITS, RequestLimits
from drlctl.runtime.core.topology import TierConfig, Topology, make_node_name
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.providers import BackendConfig
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.keys.keyring import get_keys_dir
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.storage.files import get_cache_dir
from drlctl.runtime.training.access import TrainingAccess
from drlctl.runtime.transport.addresses import check_listen, is_local


class NodeConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """The configuration of a node process.

    Emulated slowdowns are relative to the first of its models.
    """

    name: str
    tier: Tier
    model_dirs: tuple[FilePath, ...] = ()
    """Folders of built models, for a node that belongs to no site."""
    preload: bool = True
    """Whether it loads and measures its models before it serves.

    A node that only trains saves that time and memory.
    """
    store_dir: FilePath = ""
    """The folder for the files of releases.

    If it is empty, a folder in the cache is used, which all nodes of this host share.
    """
    store_bytes: int = 4 << 30
    """Largest total size of the files of releases on the disk."""
    listen: str = "tcp://127.0.0.1:*"
    keys: FilePath = ""
    """Folder of a keyring, as `drlctl join` makes it.

    The node then accepts only connections with keys that are allowed there.
    """
    upstream: str = ""
    """Address of the upstream node; empty for the topmost node."""
    other_edges: tuple[str, ...] = ()
    """Device only: addresses of edges that it uses, in this order, if `upstream` is gone.

    With `topology.routing` it uses all.
    """
    discover: bool = False
    """Whether a device also uses edges that are announced on the local network.

    Their keys must have the role edge.
    """
    edges_in_keyring: bool = False
    """Device only: also use the edges whose addresses are in its keyring."""
    neighbours: dict[str, str] = {}
    """The devices that share with this one, and itself: name -> the address at which it lends.

    It is for devices of one host without a site. A site's come with their memberships.
    """
    announce: bool = False
    """Edge only: announce it on the local network."""
    controller: str = ""
    """Address of the controller whose releases it follows. Such a node has no `model_dirs`."""
    has_free_reports: bool = False
    """Whether a device's controller is on the same host.

    If so, reports neither count as traffic nor are reduced to save it.
    """
    cost_model: FilePath = ""
    """Device only: file with the cost model of the fallback."""
    traces_url: str = ""
    max_traces_per_s: int = 1
    """Largest number of OpenTelemetry traces that a device sends to `traces_url` in a second.

    Both come from a scenario's [site].
    """
    measures_power: bool = False
    """Device only: whether its energy counters, if it has any, replace `topology.compute_power`."""
    limits: RequestLimits = DEFAULT_LIMITS
    """Only for a device without a site. Other devices get theirs with each release."""
    ledger: FilePath = ""
    """Device only: the file that keeps the accounts of its goals."""
    allowed_policies: tuple[str, ...] = ()
    """The classes and agents that a release may name on a device.

    See agents/device/named_policies.py.
    """
    topology: Topology = Topology()
    backend: BackendConfig = BackendConfig()
    training: TrainingAccess = TrainingAccess()
    """Permissions of training jobs on this node."""
    exit_with_parent: bool = False
    """End when standard input is closed, so that no node outlives the process that started it."""

    def __post_init__(self) -> None:
        check_listen(self.listen, self.keys)
        for url in self.backend.urls.values():
            self._check_backend(url)

        if (self.other_edges or self.finds_edges) and self.tier != "device":
            raise InvalidConfig(
                f"only a device has several upstream nodes; this node is the {self.tier}"
            )
        if self.allowed_policies and self.tier != "device":
            raise InvalidConfig(
                f"only a device decides, and has allowed_policies; this node is the {self.tier}"
            )
        if self.upstream and self.tier == "cloud":
            raise InvalidConfig(
                f"a cloud node has no upstream node, got upstream {self.upstream!r}"
            )

    def _check_backend(self, url: str) -> None:
        parts = re.fullmatch(
            r"(https?)://([\w.-]+|\[[\da-fA-F:]+\])(:\d{1,5})?(/[\w./%~-]*)?", url, re.ASCII
        )
        if parts is None:
            raise InvalidConfig(
                "expected a backend such as https://HOST:PORT or http://HOST/v2/models/NAME, got"
                f" {url!r}"
            )
        if is_local(f"tcp://{parts[2]}:0"):
            return
        if self.tier == "device":
            raise InvalidConfig(
                f"a device's backend must be on its own host, got {url}; join an edge or a cloud"
                " near that server"
            )
        if parts[1] == "http" and (self.backend.token_file or self.backend.ca_file):
            raise InvalidConfig(
                f"a backend with a token or a certificate needs https://, got {url}"
            )

    @property
    def machine(self) -> TierConfig:
        """The topology's settings for this node."""
        return self.topology.get_machine(self.tier, self.name)

    def compute_slowdown(self, full_reference_s: float) -> float:
        """The node's emulated slowdown, for a first model that takes this long on this host.

        Raises InvalidConfig if it would have to compute faster than this host.
        """
        of_tier = self.topology.tier(self.tier).compute_slowdown(full_reference_s)
        slowdown = of_tier * self.time_factor
        if slowdown < 1:
            raise InvalidConfig(
                f"{self.name} would compute {1 / slowdown:.3g} times as fast as this host, which"
                f" cannot be emulated; raise its time_factor or topology.{self.tier}.full_model_s"
            )
        return slowdown

    @property
    def time_factor(self) -> float:
        """How many times as long as the usual machine of its tier the node takes to compute."""
        return self.topology.get_group(self.tier, self.name).time_factor

    def find_emulated_slowdown(self, full_reference_s: float) -> float | None:
        """The slowdown of the usual machine of its tier; None if the node's speed is its own.

        Raises like `compute_slowdown`.
        """
        slowdown = self.compute_slowdown(full_reference_s)
        if slowdown > 1 or self.time_factor != 1:
            return slowdown / self.time_factor
        return None

    def open_store(self) -> ArtifactStore:
        """The store for the files of releases."""
        return ArtifactStore(Path(self.store_dir or get_cache_dir() / "fetched"), self.store_bytes)

    @property
    def upstreams(self) -> tuple[str, ...]:
        """All addresses of upstream nodes, the preferred first."""
        return tuple(
            dict.fromkeys(address for address in (self.upstream, *self.other_edges) if address)
        )

    @property
    def signers_dir(self) -> Path | None:
        """The keyring that says whose signatures count; None if none are needed.

        Keys towards the controller are enough for that.
        """
        if self.keys:
            return Path(self.keys)
        if split_address(self.controller)[1]:
            return get_keys_dir()
        return None

    @property
    def finds_edges(self) -> bool:
        """Whether the node learns of further edges while it runs."""
        return self.discover or self.edges_in_keyring


def load_node_config(path: Path) -> NodeConfig:
    """Read a node's JSON configuration. Raises InvalidConfig."""
    try:
        return locate_files(msgspec.json.decode(path.read_bytes(), type=NodeConfig), path.parent)
    except (OSError, msgspec.MsgspecError, UnicodeDecodeError) as exc:
        raise InvalidConfig(
            f"node configuration {path}: {exc}; tiers are {', '.join(TIERS)}"
        ) from exc


def make_node_configs(device: NodeConfig, num_devices: int) -> list[NodeConfig]:
    """Make the configurations of all nodes of a topology, from the cloud to the devices.

    They have the settings of `device`, and node names stand in for addresses. Raises InvalidConfig
    if the topology names fewer than `num_devices` devices.
    """
    topology = device.topology
    if topology.devices and num_devices > topology.num_devices:
        raise InvalidConfig(
            f"expected {num_devices} devices, but [topology.devices] names {topology.num_devices};"
            " raise a `count` there"
        )

    server = replace(device, cost_model="")
    configs = [replace(server, name="cloud", tier="cloud")]
    configs += [
        replace(server, name=name, tier="edge", upstream="cloud")
        for name in topology.list_names("edge")
    ]
    if topology.devices:
        names = topology.list_names("device")[:num_devices]
    else:
        names = tuple(make_node_name("device", index) for index in range(num_devices))

    sharing = set(select_sharing(names, topology.neighbours))
    for index, name in enumerate(names):
        home, *others = topology.list_servers(name, index)
        shared = (name, *list_nearest(name, sharing)) if name in sharing else ()
        configs.append(
            replace(
                device,
                name=name,
                upstream=home,
                other_edges=tuple(others),
                neighbours={each: each for each in shared},
            )
        )
    return configs
