"""A running state machine takes other settings in place."""

from __future__ import annotations

import contextlib
from collections import Counter
from collections.abc import Iterator
from itertools import permutations, product
from typing import Any

import msgspec
import pytest
import tomli_w
from msgspec import inspect

from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.node.build import Machine, NodeDependencies, build_machine, configure_machine
from drlctl.runtime.node.config import NodeConfig
from drlctl.site.site_config import apply_settings, parse_site_config
from tests.support.core.machines import tiny_manifest
from tests.support.faults.network import CLOUD, DECISIONS, DEVICE, EDGE, Network
from tests.support.faults.seeds import seed_cases
from tests.support.site.settings import list_other_values

pytestmark = pytest.mark.slow

MANIFEST = tiny_manifest()
USUAL = parse_site_config("").topology
UNLIKE = ("instance", "_controller", "_settings")
"""Attributes that are no settings, or that the process keeps up to date."""


def make_topology(*settings: str) -> Topology:
    return parse_site_config(apply_settings("", [f"topology.{one}" for one in settings])).topology


def list_topologies() -> Iterator[tuple[str, Topology]]:
    """For each key, a topology in which it has another value."""
    for key, value, needed in list_other_values(inspect.type_info(Topology), default=USUAL):
        setting = tomli_w.dumps({"key": value}).replace("key = ", f"{key}=", 1)
        with contextlib.suppress(InvalidConfig):
            yield key, make_topology(*needed, setting)


def make_config(tier: Tier, topology: Topology) -> NodeConfig:
    upstream = "" if tier == "cloud" else "tcp://127.0.0.1:1"
    return NodeConfig(name=tier, tier=tier, topology=topology, upstream=upstream)


def make_dependencies() -> NodeDependencies:
    return NodeDependencies(models=HostedModels([MANIFEST]), host_cores=4)


def configure(machine: Machine, topology: Topology) -> None:
    config = make_config(machine.node.spec.tier, topology)
    configure_machine(machine, config, make_dependencies(), MANIFEST.full_reference_s)


def list_parts(value: Any, seen: set[int]) -> list[tuple[object, object]]:
    """The items of a collection, or the attributes of an object of drlctl at its first visit."""
    if isinstance(value, dict | list | tuple):
        return list(value.items() if isinstance(value, dict) else enumerate(value))
    if not type(value).__module__.startswith("drlctl") or id(value) in seen:
        return []

    if not (isinstance(value, msgspec.Struct) and value.__struct_config__.frozen):
        seen.add(id(value))
    slots = getattr(value, "__struct_fields__", None) or getattr(value, "__slots__", None)
    return [(name, getattr(value, name)) for name in slots or sorted(vars(value))]


def flatten(value: Any, path: str, seen: set[int]) -> Iterator[tuple[str, object]]:
    """Each plain value and each type that can be reached from a machine, with its path."""
    if value is None or isinstance(value, str | bytes | int | float):
        yield path, value
        return
    yield path, type(value).__name__
    for name, part in list_parts(value, seen):
        if name not in UNLIKE and part is not MANIFEST:
            yield from flatten(part, f"{path}.{name}", seen)


@pytest.mark.long
def test_each_setting_gives_a_running_machine_the_state_of_a_new_one() -> None:
    """So a part that keeps a copy of a setting cannot be forgotten."""
    topologies = dict(list_topologies())
    assert {"device.filter.threshold", "edge.cores", "routing", "radio"} <= topologies.keys()
    for key, topology in topologies.items():
        tiers = {"device", *(tier for tier in TIERS if key.startswith(tier))}
        for tier, (before, after) in product(tiers, permutations((USUAL, topology))):
            changed, new = (
                build_machine(make_config(tier, one), make_dependencies())
                for one in (before, after)
            )
            configure(changed, after)
            difference = set(flatten(changed, "", set())) ^ set(flatten(new, "", set()))
            assert not difference, key


def test_a_shorter_timeout_does_not_wait_for_the_next_slow_heartbeat() -> None:
    network = ChangingNetwork(0)
    network.clock.run(network.clock.now_s + 1.1)
    device = network.processes[DEVICE]
    configure(device.machine, make_topology("telemetry_period_s=0.05", "peer_timeout_s=0.16"))
    assert device.machine.next_tick_at_s <= network.clock.now_s


TENANTS = 'tenancy.tenants=[{name="gold", weight=3}, {name="rest"}]'
CHANGES = [
    USUAL,
    make_topology("device.cores=1", "edge.cores=1", "cloud.cores=2"),
    make_topology(*(f"{tier}.{TENANTS}" for tier in TIERS)),
    make_topology("device.filter.threshold=2", "device.cache.max_bytes=1MB", "hedge=false"),
    make_topology("device.filter.side=8", "edge.cache.max_bytes=1MB", "routing=home"),
    make_topology("telemetry_period_s=0.05", "peer_timeout_s=0.16", "radio=lte"),
    make_topology("device.slowdown=2", "edge.slowdown=2", "edge.tenancy.admission=false"),
]


class ChangingNetwork(Network):
    names = (DEVICE, EDGE, CLOUD)
    client_decides = False

    def make(self, name: str) -> Machine:
        machine = build_machine(make_config(name, USUAL), make_dependencies())
        if machine.node.peers.upstream is not None:  # this network has no addresses
            machine.node.peers.by_name = {b"": machine.node.peers.upstream}
            machine.node.peers.up.name = machine.node.peers.upstream.name = b""
            machine.edges = None
        return machine

    def change(self, name: str) -> None:
        process = self.processes[name]
        configure(process.machine, self.rng.choice(CHANGES))
        process.thaw()  # it gets a Tick, as a process does


@pytest.mark.parametrize("group", seed_cases(4, num_short=1))
def test_no_change_of_settings_fails_a_request(group: int) -> None:
    """The queues are long, and each request has a decision, so none is retried."""
    for seed in range(10 * group, 10 * (group + 1)):
        network = ChangingNetwork(seed)
        clock, rng = network.clock, network.rng
        clock.run(clock.now_s + 1.5)
        for request_id in range(80):
            at_s = clock.now_s + rng.uniform(0, 1)
            clock.at(at_s, network.submit, request_id, rng.choice(DECISIONS), 30.0)
        for _ in range(30):
            clock.at(clock.now_s + rng.uniform(0, 2), network.change, rng.choice(network.names))

        clock.run(clock.now_s + 10)
        statuses = Counter(one.status for ends in network.outcomes.values() for _, one in ends)
        assert statuses == {"ok": 80}, f"seed {seed}"
