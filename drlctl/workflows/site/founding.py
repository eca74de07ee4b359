"""The first machine of a site: its folder, its tokens, and its two processes."""

from __future__ import annotations

import contextlib
import socket
import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

from drlctl.agents.learned.bundle import Bundle, load_bundle
from drlctl.envs.scenario import changed
from drlctl.runtime.config import setting_tables
from drlctl.runtime.errors import InvalidConfig, InvalidInput, unknown_name
from drlctl.runtime.files import write_json
from drlctl.runtime.keys.identity import OwnKey, new_seed
from drlctl.runtime.keys.keyring import Keyring, has_key, make_keys, read_allowed
from drlctl.runtime.messages import Tier
from drlctl.runtime.models.build import ensure_trained_model
from drlctl.runtime.node.launch import Process
from drlctl.runtime.progress import Progress
from drlctl.runtime.transport.ip_version import hosts_for_others
from drlctl.runtime.transport.sockets import check_listen, from_this_host, host_of, is_wildcard, port_of, tcp_address
from drlctl.serving.http_server import parse_host_port
from drlctl.serving.site.certificate import ensure_certificate
from drlctl.serving.site.folder import NODE_NAME
from drlctl.serving.site.machine import Machine, NodeOptions, own_key, read_machine, save_machine
from drlctl.serving.site.members import MEMBERS_NAME, Invitation, Members, changing_members, has_members, read_members
from drlctl.serving.site.releases import ReleaseFolder
from drlctl.serving.site.tokens import MAX_HOSTS, Token, encode_token
from drlctl.system.monitor import until_stopped
from drlctl.system.restarts import Restarter
from drlctl.workflows.site.joined_node import everywhere, node_config, scenario_of
from drlctl.workflows.site.services import Unit

CONTROLLER_PORT, PAGE_PORT = 7003, 7103
NODE_START_S = 600.0
"""Enough to load large models."""


def first_release(folder: Path, models: Sequence[str], bundle: Path | None, progress: Progress) -> tuple[list[Path], Bundle | None] | None:
    """The folders of the models, and the owner's policy if there is one; None if the site has a release.  Raises InvalidInput."""
    releases = ReleaseFolder(folder)
    if number := releases.present():
        released = {one.model for one in releases.read(number).release.models}
        if bundle is not None or not released >= set(models):
            raise InvalidInput(
                f"the site in {folder} exists, with {', '.join(sorted(released))}; `drlctl release` changes its models and its policy"
            )
        return None
    trained = load_bundle(bundle) if bundle is not None else None
    models = models or ([trained.manifest.cost_model.model] if trained is not None else [])
    if not models:
        raise InvalidInput("a new site needs a model: give one of `drlctl models list`, such as `drlctl init digits-cnn`")
    model_dirs = [ensure_trained_model(name, progress) for name in models]
    return model_dirs, trained


def prepare_site(folder: Path, listen: str = "", http: str = "", hosts: Sequence[str] = (), settings: Sequence[str] = ()) -> None:
    """Make a site's folder, or change what is given of an existing one.

    `settings` are changes, as in `change_settings`.  The other arguments are as in Members.  Raises InvalidConfig.
    """
    if not has_members(folder):
        change_settings((), settings)  # a wrong setting leaves no folder behind
    if listen and not port_of(listen):
        raise InvalidConfig(f"machines must find the controller again, so --listen needs a fixed port; got {listen}")
    check_listen(listen, insecure=False, keys=str(folder))
    if http:
        parse_host_port(http)
    if not has_key(folder / "keys"):
        if has_members(folder):
            raise InvalidConfig(f"{folder} has lost the controller's key, keys/own.key: restore it from a backup")
        make_keys(folder / "keys")
    if not has_members(folder):
        write_json(folder / MEMBERS_NAME, Members(listen=everywhere(CONTROLLER_PORT), http=everywhere(PAGE_PORT).removeprefix("tcp://")))
    with changing_members(folder) as members:
        members.listen = listen or members.listen
        members.http = http or members.http
        members.hosts = tuple(hosts) or members.hosts
        members.settings = change_settings(members.settings, settings)
        releases = ReleaseFolder(folder)
        if settings and (number := releases.present()):
            for model in releases.read(number).release.models:
                scenario_of(members.settings).workload.allowance.check(releases.manifest(model))
    ensure_certificate(folder / "keys", [*public_hosts(members), socket.gethostname()])


def change_settings(settings: Sequence[str], changes: Sequence[str]) -> tuple[str, ...]:
    """A site's settings after these changes.  `KEY=VALUE` sets one key, `KEY=` resets one, and all others stay.

    Raises InvalidConfig if the result is invalid, or if a reset finds nothing to remove.
    """
    for change in changes:
        tables = setting_tables(change)
        # an earlier setting stays unless the change overwrites all of it
        kept = [setting for setting in settings if changed(setting_tables(setting), tables) != tables]
        if change.partition("=")[2]:
            kept.append(change)
        elif len(kept) == len(settings):
            raise InvalidConfig(
                f"{change!r} resets nothing; expected the key of one of the site's settings: {', '.join(settings) or 'none'}"
            )
        settings = kept
    scenario_of(settings)
    return tuple(settings)


def prepare_node(folder: Path, name: str, tier: Tier | None, options: NodeOptions) -> Machine | None:
    """Make the node beside the controller a member, by default an edge.  None if it was removed.  Raises InvalidConfig."""
    key = own_key(folder / NODE_NAME).public
    controller_key = Keyring(folder / "keys").own.public
    known = read_machine(folder / NODE_NAME)
    with changing_members(folder) as members:
        if key in members.removed:
            return None
        member = members.machine(key) or members.add(name, key, tier or "edge")
        if tier not in (None, member.tier):
            raise InvalidConfig(f"this machine is the site's {member.tier}, and cannot become its {tier}; to start anew, remove {folder}")
        machine = Machine(
            controller_key=controller_key,
            controller_host=host_of(from_this_host(members.listen)),
            controller_port=port_of(members.listen),
            membership=members.membership(member, controller_key, members.by_hand(read_allowed(folder / "keys"))),
            options=(known.options if known is not None else NodeOptions()).changed(options),
        )
        node_config(folder / NODE_NAME, machine)
    save_machine(folder / NODE_NAME, machine)
    return machine


def public_hosts(members: Members) -> tuple[str, ...]:
    """The names under which other machines may reach the controller, the most likely first."""
    if members.hosts or not is_wildcard(members.listen):
        return members.hosts[:MAX_HOSTS] or (host_of(members.listen),)
    return tuple(hosts_for_others()[:MAX_HOSTS]) or (host_of(from_this_host(members.listen)),)


def page_address(members: Members) -> str:
    """The address of the live page, for a browser on another host."""
    host, port = parse_host_port(members.http)
    host = public_hosts(members)[0] if is_wildcard(f"http://{members.http}") else host
    return f"https://[{host}]:{port}" if ":" in host else f"https://{host}:{port}"


def edge_address(folder: Path, name: str) -> str:
    """The address at which other machines reach the site's edge of this name.  Raises InvalidConfig and InvalidInput."""
    members = read_members(folder)
    addresses = {
        one.name: tcp_address((one.place.hosts or public_hosts(members))[0], one.place.port, one.key)
        for one in members.machines
        if one.tier == "edge" and one.place is not None
    }
    if name not in addresses:
        raise InvalidInput(unknown_name("edge", name, list(addresses)))
    return addresses[name]


def new_token(folder: Path, tier: Tier, valid_s: float, max_uses: int = 1) -> tuple[str, Invitation]:
    """A token, and the controller's record of it.  Raises InvalidConfig."""
    seed = new_seed()
    invitation = Invitation(key=OwnKey(seed).public, tier=tier, expires_at_s=time.time() + valid_s, max_uses=max_uses)
    with changing_members(folder) as members:
        members.invite(invitation, time.time())
    controller = bytes.fromhex(Keyring(folder / "keys").own.public)
    return encode_token(Token(tier, controller, public_hosts(members), port_of(members.listen), seed)), invitation


def run_first_machine(units: Sequence[Unit], on_ready: Callable[[], None]) -> None:
    """Run the controller and the node until SIGTERM or SIGINT, and start one again that ends.  Raises SystemFailure at the start."""
    with contextlib.ExitStack() as stack:
        restarters = []
        for unit in units:
            process = Process([*unit.command, "--exit-with-parent"], unit.name, NODE_START_S, shows_log=True)
            stack.callback(process.stop)
            restarters.append(Restarter(unit.name, partial(_same, process), process.restart))
        on_ready()
        until_stopped(partial(_check, restarters))


def _same(process: Process) -> Process:
    return process


def _check(restarters: Sequence[Restarter]) -> None:
    for restarter in restarters:
        restarter.check()
