"""Setting up the first machine of a site: its folder, its node and its tokens.

`drlctl init` calls `read_change`, `leave_out_repeated` and `plan_release` to check its arguments,
and `prepare_site` to make the folder and the keys. It then publishes the planned release, adds its
own node with `prepare_node`, and gets tokens for other machines from `issue_token`. The
controller's own process is the hidden command `drlctl serve`, which calls `prepare_controller` if
it has options.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from msgspec.structs import replace

from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.learned.bundle import load_bundle, read_bundle
from drlctl.agents.learned.migrations import find_outdated
from drlctl.envs.scenario import Scenario, list_shipped_scenarios, load_scenario
from drlctl.http_server.server import parse_host_port
from drlctl.operate.init_record import (
    InitHistory,
    InitRecord,
    has_setting,
    name_key,
    read_init_record,
    save_init_record,
)
from drlctl.operate.member_config import make_node_config
from drlctl.releases.publishing import change_site_config, publish, serves_network
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.console.output import ProgressLine, note
from drlctl.runtime.errors import InvalidConfig, InvalidInput, describe_unknown_name
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.keys.keyring import Keyring, has_key, make_keys
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.messages.site import MemberKind
from drlctl.runtime.models.build import ensure_trained_model
from drlctl.runtime.storage.files import write_json
from drlctl.runtime.storage.text import read_text
from drlctl.runtime.transport.addresses import (
    check_listen,
    format_tcp_address,
    from_this_host,
    parse_host,
    parse_port,
    replace_wildcard,
)
from drlctl.site.folder import NODE_NAME, is_served
from drlctl.site.inventory import check_no_clash
from drlctl.site.machine import (
    Machine,
    NodeOptions,
    check_host,
    ensure_own_key,
    make_wildcard_address,
    read_machine,
    save_machine,
)
from drlctl.site.members import (
    MEMBERS_NAME,
    Invitation,
    Members,
    edit_members,
    has_members,
    read_members,
)
from drlctl.site.releases import ReleaseFolder
from drlctl.site.site_config import (
    LABORATORY_KEYS,
    check_no_files,
    format_site_config,
    list_changes,
    list_fit_settings,
    list_values,
    name_models,
    parse_site_config,
    read_site_config,
    select_keys,
)
from drlctl.site.tokens import Token, encode_token

CONTROLLER_PORT, PAGE_PORT = 7003, 7103


class Change(NamedTuple):
    """What the arguments of `init` or `release` ask for."""

    models: list[str]
    scenario: Scenario | None
    settings: list[str]
    has_samples: bool = False
    """Whether the models have just been given --samples."""


class InitArguments(NamedTuple):
    """The arguments of `init` that go into a release."""

    change: Change
    samples: str
    bundle: Path | None
    preprocess: str = ""


def read_change(arguments: Sequence[str] | None, settings: Sequence[str]) -> Change:
    """Split the arguments into a scenario and models.

    An ambiguous name means the model. Raises InvalidConfig and NotAllowed.
    """
    arguments = arguments or ()
    for name in arguments:
        models = [other for other in arguments if other != name]
        if name.endswith(".toml"):
            scenario = load_scenario(name)
            check_no_files("", format_site_config(scenario))
            return Change(
                models,
                scenario,
                [*list_fit_settings(read_text(Path(name), InvalidConfig)), *settings],
            )
        if name in list_shipped_scenarios() and (scenario := load_scenario(name)).model != name:
            return Change(models, scenario, list(settings))
    return Change(list(arguments), None, list(settings))


def leave_out_repeated(
    folder: Path, given: InitArguments, tell: Callable[[str], None]
) -> tuple[InitArguments, InitRecord]:
    """The arguments of `init` that the site has not had before, and the record with all of them.

    Raises InvalidConfig and InvalidRelease.
    """
    change, samples, bundle, preprocess = given
    scenario_text = ""
    if change.scenario is not None:
        scenario_text = change_site_config("", change.scenario, change.settings)
    presets = [preprocess] if preprocess else []
    now = InitRecord(
        models=(*change.models, samples, *presets) if change.models or samples or presets else (),
        scenario=scenario_text,
        bundle=str(bundle or ""),
        settings={name_key(setting): setting for setting in change.settings},
    )
    site_config = read_site_config(folder)
    if not site_config:
        return given, now

    record = read_init_record(folder)
    history = InitHistory(folder, record)
    if history.has_had("models", now):
        change = change._replace(models=[])
        samples = preprocess = ""
    if history.has_had("bundle", now):
        bundle = None

    repeated = list(filter(history.has_had_setting, change.settings))
    if change.scenario is None or history.has_had("scenario", now):
        new_settings = [setting for setting in change.settings if setting not in repeated]
        change = change._replace(scenario=None, settings=new_settings)
        if ignored := [setting for setting in repeated if not has_setting(site_config, setting)]:
            tell(
                f"the site keeps its released settings in place of {', '.join(ignored)}; `drlctl"
                " release` changes them"
            )
    return InitArguments(change, samples, bundle, preprocess), record.add(now)


def plan_release(
    folder: Path,
    change: Change,
    bundle: Path | None,
    progress: Progress,
    tell: Callable[[str], None],
) -> Callable[[], object] | None:
    """Check what `init` was given before it writes anything.

    Returns the call that publishes it; None if nothing changes.

    A site that exists takes only settings and samples. init_record.py leaves out those that it has
    had before.
    Raises InvalidInput, InvalidConfig, InvalidBundle and UnknownModel.
    """
    before = read_site_config(folder)
    if before:
        return _plan_change(folder, before, change, bundle, tell)
    return _plan_first_release(folder, change, bundle, progress, tell)


def _plan_change(
    folder: Path, before: str, change: Change, bundle: Path | None, tell: Callable[[str], None]
) -> Callable[[], object] | None:
    """Plan the release for a site that exists, which only settings and samples may change.

    `before` is the site configuration so far. Returns None if it stays the same.
    """
    released = parse_site_config(before).models
    has_new_bundle = bundle is not None and not _is_released(folder, bundle)
    if has_new_bundle or not set(released) >= set(change.models):
        raise InvalidInput(
            f"the site in {folder} exists, with {', '.join(released)}; `drlctl release` changes"
            " its models and its policy"
        )
    model_dirs = _list_resampled(folder, change)
    if change.models and not model_dirs:
        tell("the site already exists and keeps its models; use `drlctl release` to update them")

    if change.scenario is not None:
        given = name_models(change_site_config("", change.scenario, change.settings), released)
        differing = list_values(given).items() - list_values(before).items()
        if differing:
            raise InvalidInput(
                f"the site in {folder} exists, with another {min(differing)[0]}; `drlctl"
                " release SCENARIO` changes its configuration"
            )

    settings = change.settings if change.scenario is None else []
    if not model_dirs and not list_changes(before, change_site_config(before, None, settings)):
        return None
    return partial(publish, folder, model_dirs, mode="direct", settings=settings, tell=tell)


def _list_resampled(folder: Path, change: Change) -> list[Path]:
    """The folders of the site's own networks that --samples has given other variants."""
    if not change.has_samples:
        return []

    releases = ReleaseFolder(folder)
    served = releases.read(releases.find_present()).release.versions
    model_dirs = [ensure_trained_model(name) for name in change.models]
    return [
        model_dir
        for model_dir in model_dirs
        if serves_network(folder, model_dir)
        and load_manifest(model_dir).version not in served.values()
    ]


def _plan_first_release(
    folder: Path,
    change: Change,
    bundle: Path | None,
    progress: Progress,
    tell: Callable[[str], None],
) -> Callable[[], object]:
    """Build the models of a new site, and return the call that publishes its first release.

    The models are those that are given, or else the scenario's, or else that of the bundle.
    """
    site_config = change_site_config("", change.scenario, change.settings)
    unused_keys = select_keys(list_values(site_config), LABORATORY_KEYS)
    if unused_keys:
        tell(
            "a site has its real requests, machines and data, so only experiments with its"
            f" configuration read {', '.join(unused_keys)}"
        )

    policies = [ModelPolicy(load_bundle(bundle))] if bundle is not None else []
    models: Sequence[str] = change.models
    if not models and change.scenario is not None:
        models = change.scenario.models
    if not models:
        models = [policy.cost_model.model for policy in policies]
    if not models:
        raise InvalidInput(
            "a new site needs a model: give an ONNX file, hf://OWNER/NAME, or one of `drlctl"
            " models list`"
        )

    model_dirs = [ensure_trained_model(name, progress) for name in models]
    return partial(
        publish,
        folder,
        model_dirs,
        policies,
        site_config=change.scenario,
        settings=change.settings,
        tell=tell,
    )


def prepare_site(folder: Path, listen: str = "", http: str = "", hosts: Sequence[str] = ()) -> None:
    """Make a site's folder, or update an existing one.

    Non-empty arguments set the fields of Members. Raises InvalidConfig.
    """
    if listen and not parse_port(listen):
        raise InvalidConfig(
            f"machines must find the controller again, so --listen needs a fixed port; got {listen}"
        )

    check_listen(listen, keys=str(folder))
    for host in hosts:
        check_host(host)

    if http:
        parse_host_port(http)
    if not has_key(folder / "keys"):
        if has_members(folder):
            raise InvalidConfig(
                f"{folder} has lost the controller's key, keys/own.key: restore it from a backup"
            )
        check_no_clash(folder)
        make_keys(folder / "keys")
    if not has_members(folder):
        if ReleaseFolder(folder).state().view.num_nodes:
            raise InvalidConfig(f"{folder} has lost {MEMBERS_NAME}: restore it from a backup")
        write_json(
            folder / MEMBERS_NAME,
            Members(
                listen=make_wildcard_address(CONTROLLER_PORT),
                http=make_wildcard_address(PAGE_PORT).removeprefix("tcp://"),
            ),
        )

    with edit_members(folder) as members:
        members.listen = listen or members.listen
        members.http = http or members.http
        members.hosts = tuple(hosts) or members.hosts


def prepare_controller(
    folder: Path, bundle: Path | None, listen: str, http: str, hosts: Sequence[str]
) -> None:
    """Do `prepare_site`, and release the bundle unless the site has it.

    Raises like `publish`, and InvalidConfig if the site runs.
    """
    if is_served(folder):
        raise InvalidConfig(
            f"another controller serves {folder}; `drlctl release --bundle FOLDER` changes its"
            " policy"
        )
    if bundle is None or _is_released_and_outdated(folder, bundle):
        read_members(folder)  # raises if there is no site, because a new one needs a bundle
        prepare_site(folder, listen, http, hosts)
        return

    policy = ModelPolicy(load_bundle(bundle))
    model = policy.cost_model.model
    releases = ReleaseFolder(folder)

    # The release on its way, else the one in use; 0 for none.
    number = releases.coming()[0] or releases.find_present()
    released = releases.read(number).release.policies if number else {}
    model_dirs = []
    if model not in released:
        with ProgressLine() as progress:
            model_dirs.append(ensure_trained_model(model, progress))

    prepare_site(folder, listen, http, hosts)
    # A service repeats its command at each start, which must not undo later releases.
    record = read_init_record(folder)
    is_repeated = record.bundle == policy.digest or _is_released(folder, bundle)
    if not is_repeated:
        release, _ = publish(folder, model_dirs, [policy], "direct", tell=note)
        note(
            f"release {release.number}: {release.label}",
            "`drlctl token new TIER` prints the line with which a machine joins",
        )
    save_init_record(folder, replace(record, bundle=policy.digest))


def _is_released_and_outdated(folder: Path, bundle: Path) -> bool:
    """Whether the bundle has been released here, but no longer loads.

    That happens when a service repeats its first command after an upgrade.
    """
    return find_outdated(read_bundle(bundle)) is not None and _is_released(folder, bundle)


def _is_released(folder: Path, bundle: Path) -> bool:
    """Whether any of the site's releases has this bundle."""
    digest = (find_outdated(read_bundle(bundle)) or load_bundle(bundle).manifest).digest
    releases = ReleaseFolder(folder)
    known = (
        policy
        for each in releases.read_intact(releases.numbers())
        for policy in each.release.policies.values()
    )
    return any(policy.digest == digest for policy in known)


def prepare_node(
    folder: Path, name: str, tier: Tier | None, options: NodeOptions, subfolder: str = NODE_NAME
) -> Machine | None:
    """Add a node on the controller's machine to the site, by default as an edge.

    None if it was removed. Raises InvalidConfig.
    """
    known = read_machine(folder / subfolder)
    try:
        if known is None:
            key = ensure_own_key(folder / subfolder).public
        else:
            key = Keyring(folder / subfolder / "keys").own.public
    except InvalidConfig as exc:
        raise InvalidConfig(
            f"{folder / subfolder} has lost keys/own.key: restore it from a backup, or delete that"
            " folder and remove its node with `drlctl token revoke --member NAME`"
        ) from exc

    controller_key = Keyring(folder / "keys").own.public
    with edit_members(folder) as members:
        if key in members.removed:
            return None
        member = members.find_member(key) or members.add(name, key, tier or "edge")
        if tier not in (None, member.tier):
            raise InvalidConfig(
                f"this machine is the site's {member.tier}, and cannot become its {tier}; to start"
                f" over, remove {folder}"
            )

        if known is None:
            membership = members.make_membership(member, controller_key)
            kept_options = NodeOptions()
        else:
            membership = known.membership
            kept_options = known.options
        machine = Machine(
            controller_key=controller_key,
            controller_host=parse_host(from_this_host(members.listen)),
            controller_port=parse_port(members.listen),
            membership=membership,
            options=kept_options.override(options),
        )

        # Only a check: if it raises, the new member is not saved.
        make_node_config(folder / subfolder, machine)

    if machine != known:
        save_machine(folder / subfolder, machine)
    return machine


def format_page_address(members: Members) -> str:
    """The address of the dashboard, for a browser on another host."""
    return replace_wildcard(f"https://{members.http}", members.public_hosts[0])


def find_edge_address(folder: Path, name: str) -> str:
    """The address at which other machines reach the site's edge of this name.

    Raises InvalidConfig and InvalidInput.
    """
    members = read_members(folder)
    addresses = {
        one.name: format_tcp_address(
            (one.place.hosts or members.public_hosts)[0], one.place.port, one.key
        )
        for one in members.machines
        if one.tier == "edge" and one.place is not None
    }
    if name not in addresses:
        raise InvalidInput(describe_unknown_name("edge", name, list(addresses)))
    return addresses[name]


def issue_token(
    folder: Path,
    tier: MemberKind,
    valid_s: float,
    max_uses: int = 1,
    *,
    is_ephemeral: bool = False,
) -> tuple[str, Invitation]:
    """Issue a token for joining the site.

    Returns it with the controller's record of it. Raises InvalidConfig.
    """
    if is_ephemeral and tier not in TIERS:
        raise InvalidConfig(f"--ephemeral is for machines, got {tier}; leave the option out")

    seed = generate_seed()
    invitation = Invitation(
        key=OwnKey(seed).public,
        tier=tier,
        expires_at_s=time.time() + valid_s,
        max_uses=max_uses,
        is_ephemeral=is_ephemeral,
    )
    with edit_members(folder) as members:
        members.invite(invitation, time.time())
    controller = bytes.fromhex(Keyring(folder / "keys").own.public)
    token = Token(tier, controller, members.public_hosts, parse_port(members.listen), seed)
    return encode_token(token), invitation
