"""The node of a machine that has joined a site: its configuration, and its process."""

from __future__ import annotations

import contextlib
import os
import signal
import socket
import sys
from collections.abc import Sequence
from pathlib import Path

from msgspec.structs import replace

from drlctl.envs.scenario import Scenario, load_scenario
from drlctl.envs.workload import ALLOWANCE_KEYS
from drlctl.runtime.artifacts.losses import CODEC_SUFFIX
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.files import locked
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.keys.identity import with_key
from drlctl.runtime.messages import TIERS, MembershipQuery, Place
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.training.access import TrainingAccess
from drlctl.runtime.transport.ip_version import has_only_ipv6, hosts_for_others
from drlctl.runtime.transport.sockets import from_this_host, host_of, is_local, is_wildcard, port_of, tcp_address
from drlctl.serving.http_status import PagesConfig
from drlctl.serving.node import serve
from drlctl.serving.site.certificate import ensure_certificate
from drlctl.serving.site.follower import Follower
from drlctl.serving.site.machine import Machine, own_key
from drlctl.serving.site.members import DIRECT_ROUTE
from drlctl.serving.systemd import counts_as_started
from drlctl.system.cluster import in_scenario
from drlctl.system.state import STATE_NAME, RunningState, remove_state, start_s, write_state

SERVER_PORT = 7000
DEVICE_LISTEN = "tcp://127.0.0.1:7001"
DEVICE_HTTP = "127.0.0.1:8000"
SETTINGS = (
    *(f"topology.{tier}." for tier in TIERS),
    "topology.hedge",
    "topology.idle_after_s",
    "topology.max_in_flight",
    "topology.peer_timeout_s",
    "topology.routing",
    "topology.telemetry_period_s",
    "topology.radio",
    "topology.compute_power.",
    DIRECT_ROUTE,
    "workload.max_similarity",
    *ALLOWANCE_KEYS,
)
"""The beginnings of the keys that a site may set.  None of them names a file or a network."""


def scenario_of(settings: Sequence[str]) -> Scenario:
    """The scenario `local` with a site's settings.  Raises InvalidConfig."""
    for setting in settings:
        if not setting.startswith(SETTINGS):
            raise InvalidConfig(f"a site's settings begin with {', '.join(SETTINGS)}; got {setting[:100]!r}")
        if setting.startswith(ALLOWANCE_KEYS) and CODEC_SUFFIX in setting:
            raise InvalidConfig(f"a site cannot have {setting[:100]!r}; that needs nodes that you start with `drlctl node`")
    return load_scenario("local", settings=settings)


def everywhere(port: int) -> str:
    """The address for this port on all interfaces, with IPv6 if other machines need that."""
    has_ipv6 = has_only_ipv6() or any(":" in host for host in hosts_for_others())
    return tcp_address("::" if has_ipv6 else "0.0.0.0", port)  # noqa: S104  # it has keys


def node_config(folder: Path, machine: Machine) -> NodeConfig:
    """The configuration of a machine's node.  Raises InvalidConfig.

    A device finds its edges in its keyring, so they may change while it runs.  An edge uses the cloud that has joined first.
    A node needs no settings of the tiers below, so it does not start again when those change.
    """
    membership = machine.membership
    options = machine.options
    is_device = membership.tier == "device"
    listen = machine.options.listen or (DEVICE_LISTEN if is_device else everywhere(SERVER_PORT))
    if not is_device and not port_of(listen):
        raise InvalidConfig(f"other machines must find this server again, so --listen needs a fixed port; got {listen}")
    given = NodeConfig(
        name=membership.name,
        tier=membership.tier,
        listen=listen,
        keys="" if is_device and is_local(listen) else str(folder / "keys"),
        upstream=machine.addresses(membership.above[0])[0] if membership.tier == "edge" and membership.above else "",
        edges_in_keyring=is_device,
        controller=machine.controller,
        store_dir=str(folder / "files"),
        training=TrainingAccess(
            networks=options.networks or (),
            data=options.data or {},
            state_dir=str(folder / "jobs"),
            train_on=options.train_on or "",
        ),
    )
    below = tuple(f"topology.{tier}." for tier in TIERS[: TIERS.index(membership.tier)])
    settings = [setting for setting in membership.settings if not setting.startswith(below)]
    return in_scenario(given, scenario_of(settings), providers=machine.options.providers or (), released=True)


def http_address(machine: Machine) -> str:
    """HOST:PORT of the node's pages; empty for none."""
    default = DEVICE_HTTP if machine.membership.tier == "device" else ""
    return default if machine.options.http is None else machine.options.http


def pages_of(folder: Path, machine: Machine) -> PagesConfig | None:
    """The node's pages.  If other hosts can reach them, they have HTTPS and need the token.  Raises InvalidConfig."""
    http = http_address(machine)
    if not http or is_local(f"http://{http}"):
        return PagesConfig(address=http) if http else None
    hosts = filter(None, [machine.options.address, machine.membership.name, socket.gethostname(), *hosts_for_others()])
    return PagesConfig(address=http, keys=folder / "keys", certificate=ensure_certificate(folder / "keys", hosts))


def run_machine(folder: Path, machine: Machine, *, exit_with_parent: bool = False) -> int:
    """Run the machine's node until SIGTERM, and return the exit code.  Raises InvalidConfig, also if it runs already.

    If a new membership changes its configuration, the node finishes its requests, and this program starts again.
    """
    os.environ["DRLCTL_KEYS"] = str(folder / "keys")  # a device listens without keys, and uses these towards other hosts
    config = node_config(folder, machine)
    if machine.options.code_dir:
        sys.path.append(machine.options.code_dir)
    is_outdated = False

    def on_saved(newer: Machine) -> None:
        nonlocal is_outdated
        if not is_outdated and node_config(folder, newer) != config:
            is_outdated = True
            log_state("the node starts again", {"reason": "its settings or its cloud have changed"})
            os.kill(os.getpid(), signal.SIGTERM)

    def accept(newer: Machine) -> None:
        node_config(folder, newer)

    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(locked(folder / ".running.lock", wait=False))
        except BlockingIOError as exc:
            raise InvalidConfig(f"the node of {folder} runs already; `drlctl status` shows it") from exc
        stack.enter_context(contextlib.closing(Follower(folder, machine, _query(machine, config), accept, on_saved)))
        _publish(folder, machine, config)
        stack.callback(remove_state, folder / STATE_NAME, os.getpid())
        try:
            code = _serve(config, pages_of(folder, machine), exit_with_parent)
        except BaseException:  # a node that is still starting ends on SIGTERM with an exception
            if not is_outdated:
                raise
            code = 0
    if is_outdated and not counts_as_started():  # otherwise systemd starts it again, so that its watchdog waits for the models
        os.execv(sys.executable, sys.orig_argv)  # noqa: S606  # it is this program
    return code


def _serve(config: NodeConfig, pages: PagesConfig | None, exit_with_parent: bool) -> int:
    config = replace(config, exit_with_parent=exit_with_parent)
    if config.tier != "device" or pages is None:
        return serve(config, pages)
    from drlctl.fronts.http.front import HttpFront

    return serve(config, pages, None, HttpFront)


def _query(machine: Machine, config: NodeConfig) -> MembershipQuery:
    """The question with which a server also tells where it is."""
    if config.tier == "device":
        return MembershipQuery(request_id=0)
    exact = machine.options.address or ("" if is_wildcard(config.listen) else host_of(config.listen))
    hosts = (exact,) if exact else tuple(hosts_for_others()[:1])
    return MembershipQuery(request_id=0, place=Place(hosts=hosts, port=port_of(config.listen)), is_exact=bool(exact))


def _publish(folder: Path, machine: Machine, config: NodeConfig) -> None:
    """Let `drlctl infer`, `drlctl status` and clients on this host find the node."""
    address = from_this_host(with_key(config.listen, own_key(folder).public) if config.keys else config.listen)
    state = RunningState(scenario="site", model="", pid=os.getpid(), started_at_s=start_s(os.getpid()), addresses={config.tier: address})
    with contextlib.suppress(OSError):  # on a full disk the node still serves, and clients can name its address
        write_state(state, folder / STATE_NAME)
