"""The configuration of the node of a machine that has joined a site.

It has three sources. The machine's options are those of `drlctl join`. Its membership comes from
the controller, and has its name, its tier and the upstream servers, towards the cloud. The site's
configuration is a scenario as text, and comes with each release.
"""

from __future__ import annotations

from pathlib import Path
from typing import TYPE_CHECKING

from msgspec.structs import replace

from drlctl.runtime.config.parsing import list_named_files
from drlctl.runtime.core.topology import TierConfig, Topology
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.inference.providers import BackendConfig
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.training.access import TrainingAccess, list_allowed_names
from drlctl.runtime.transport.addresses import parse_port
from drlctl.site.machine import Machine, NodeOptions
from drlctl.site.site_config import parse_site_config

if TYPE_CHECKING:
    from drlctl.envs.scenario import Scenario

DEVICE_KEYS = (
    "neighbours",
    "neighbour_link",
    "hedge",
    "recheck_links",
    "idle_after_s",
    "max_in_flight",
    "decision_budget_s",
    "compute_power",
    "radio_power",
    "radio",
)
"""The keys of a topology that no server reads."""


def make_node_config(folder: Path, machine: Machine, site_config: str = "") -> NodeConfig:
    """The configuration of a machine's node, with the site's configuration. Raises InvalidConfig.

    Its servers and the address of its controller may change while it runs.
    A node gets only the settings that it reads, so it stays as it is when others change.
    """
    scenario = parse_site_config(site_config)
    membership = machine.membership
    options = machine.options
    if membership.tier not in TIERS:
        raise InvalidConfig(
            f"a {membership.tier} runs no node; for this option, join with the token of a device,"
            " an edge or a cloud"
        )

    is_device = membership.tier == "device"
    listen = machine.listen
    if not is_device and not parse_port(listen):
        raise InvalidConfig(
            "other machines must find this server again, so --listen needs a fixed port; got"
            f" {listen}"
        )

    has_cloud = membership.tier == "edge" and bool(membership.upstreams)
    allowed_code = options.allowed_policies or ()
    config = NodeConfig(
        name=membership.name,
        tier=membership.tier,
        listen=listen,
        keys=str(folder / "keys") if machine.needs_keys else "",
        upstream=machine.upstreams[0] if has_cloud else "",
        announce=scenario.site.discovery and membership.tier == "edge",
        topology=_select_topology(scenario.topology, membership.tier, options.providers),
        backend=replace(options.backend or BackendConfig(), quarantine_dir=str(folder)),
        controller=machine.controller,
        store_dir=str(folder / "files"),
        allowed_policies=allowed_code if is_device else (),
        training=_make_training_access(folder, options, is_device=is_device),
    )
    if is_device:
        return _add_device_settings(config, folder, machine, scenario)
    return config


def _make_training_access(folder: Path, options: NodeOptions, *, is_device: bool) -> TrainingAccess:
    """The code and the data that training jobs may use on this machine.

    The code of --allow-policy is allowed as a job's strategy only on a server. Whether the data
    are private is one of the site's limits.
    """
    data = options.data or {}
    allowed_code = options.allowed_policies or ()
    return TrainingAccess(
        networks=options.networks or (),
        strategies=() if is_device else allowed_code,
        data=data,
        # `drlctl up` names an experiment's data by their path.
        own_data=tuple(name for name, path in data.items() if name != path),
        state_dir=str(folder / "jobs"),
        train_on=options.train_on or "",
    )


def _add_device_settings(
    config: NodeConfig, folder: Path, machine: Machine, scenario: Scenario
) -> NodeConfig:
    """The configuration with the settings that only a device reads."""
    topology = scenario.topology
    listed_servers = machine.options.servers or ()

    # A device uses all edges of the site, unless `drlctl up` has listed its servers and the
    # scenario binds devices to edges.
    binds_devices = any(group.edges for group in topology.devices.values())
    reaches_all = not (listed_servers and binds_devices)

    # A device measures its power only if the configuration has the default one, and does not
    # emulate the device.
    has_default_power = topology.compute_power == Topology().compute_power
    return replace(
        config,
        other_edges=tuple(address for address in listed_servers if address in machine.upstreams),
        edges_in_keyring=reaches_all,
        has_free_reports=bool(machine.options.controls),
        ledger=str(folder / "ledger.json"),
        measures_power=has_default_power and not topology.device.emulated,
        discover=scenario.site.discovery,
        traces_url=scenario.site.traces_url,
        max_traces_per_s=scenario.site.max_traces_per_s,
    )


def _select_topology(topology: Topology, tier: Tier, providers: tuple[str, ...] | None) -> Topology:
    """The part of the topology that a node reads: of other tiers, only the emulated speed.

    `providers`: the operator's choice.
    """
    for path in list_named_files(topology):
        if path not in list_allowed_names():
            raise InvalidConfig(
                f"the site's configuration names the file {path[:200]!r}, which DRLCTL_ALLOW of"
                " this machine does not name"
            )

    tiers = {name: topology.tier(name) for name in TIERS}
    changes: dict[str, object] = {
        name: TierConfig(slowdown=one.slowdown, full_model_s=one.full_model_s)
        for name, one in tiers.items()
    }
    changes[tier] = replace(tiers[tier], providers=providers or tiers[tier].providers)
    if tier != "device":
        changes |= {key: getattr(Topology(), key) for key in DEVICE_KEYS}
    return replace(topology, **changes)
