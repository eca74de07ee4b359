"""The configuration of a site: a scenario file with the keys that differ from the scenario `local`.

Each release has its text.

A configuration is TOML text, and most functions here take or return that text. For example,
`apply_settings` turns the setting `workload.deadline_s=0.3` into a table [workload] with that key.
`parse_site_config` gives the Scenario, with all defaults filled in.
"""

from __future__ import annotations

import json
import tomllib
from collections.abc import Iterator, Sequence
from fnmatch import fnmatchcase
from pathlib import Path
from typing import Any

import msgspec
import tomli_w
from msgspec.structs import replace

from drlctl.envs.migrations import migrate_scenario
from drlctl.envs.scenario import Scenario, decode_scenario, extend_tables, merge_tables
from drlctl.runtime.config.parsing import list_fields, list_named_files, parse_setting
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.host.passwords import redact_url
from drlctl.runtime.messages import TIERS
from drlctl.site.releases import ReleaseFolder

Tables = dict[str, Any]

COPY_NAME = "description.toml"
"""The file with the configuration on a trainer's host, which has no releases."""
BASE: Tables = {"extends": "local"}
LABORATORY_KEYS = (
    "workload.*rate_per_s",
    "workload.calm_s",
    "workload.burst_s",
    "workload.arrivals_from_start",
    "workload.num_requests",
    "workload.soft_slo",
    "workload.inputs*",
    "background*",
    "topology.num_*",
    "topology.stretch",
    "topology.*.thermal*",
    "topology.devices.*.per_cell",
    "topology.devices.*.edges",
    "fit.name",
    "fit.root",
    "fit.data.num_clients",
    "fit.data.partition",
    "fit.data.alpha",
)
"""Patterns of the keys that make up requests, machines and data for an experiment.

A site has its real ones.
"""
CODE_AND_FOLDER_KEYS = ("fit.network*", "fit.facts*", "fit.folder")
"""Patterns of the keys that a site refuses, because they choose a job's code or folder."""


def read_site_config(site: Path) -> str:
    """The configuration of the release that is being rolled out, or else of the one in use.

    Raises InvalidRelease.

    If a release with new limits has failed, the nodes keep those limits. So its configuration
    stays, and the next release inherits them.
    """
    folder = ReleaseFolder(site)
    number = folder.coming()[0] or folder.find_present()
    if not number:
        copy = site / COPY_NAME
        if copy.exists():
            return copy.read_text(encoding="utf-8")
        return ""

    text = folder.read(number).release.site_config
    for ordered, _ in folder.read_intact([folder.read_last_order().number]):
        if ordered.site_config != text and read_limits(ordered.site_config) != read_limits(text):
            return name_models(ordered.site_config, parse_site_config(text).models)
    return text


def read_limits(site_config: str) -> RequestLimits:
    """The owner's limits in a configuration. Raises InvalidConfig."""
    scenario = parse_site_config(site_config)
    workload = scenario.workload
    device = scenario.topology.device
    tenants = device.tenancy.tenants
    caches = {tier: scenario.topology.tier(tier).cache for tier in TIERS}
    return RequestLimits(
        workload.deadline_s,
        workload.max_similarity,
        scenario.allowance,
        scenario.device_goals,
        timeout_s=max(workload.timeout_s, workload.deadline_s),
        tenant_similarities={"": tenants[0].max_similarity}
        | {tenant.name: tenant.max_similarity for tenant in tenants},
        has_private_data=scenario.fit.data.private,
        max_distances={
            tier: -1 if cache is None or cache.max_distance is None else cache.max_distance
            for tier, cache in caches.items()
        },
        filter_threshold=device.filter.threshold if device.filter else -1,
        neighbours=scenario.topology.neighbours,
        forbids_camera=scenario.forbids_camera,
    )


def read_site_scenario(site: Path) -> Scenario:
    """A site's configuration; the defaults if it has no release.

    Raises InvalidRelease and InvalidConfig.
    """
    return parse_site_config(read_site_config(site))


def read_fit_settings(site: Path) -> list[str]:
    """The keys of [fit] that the owner has set, as `--set` takes them.

    Raises like `read_site_scenario`.
    """
    return list_fit_settings(read_site_config(site))


def list_fit_settings(text: str) -> list[str]:
    """The keys of [fit] in a scenario's text.

    They count even with their default values, because `drlctl fit` has other defaults.
    """
    return [f"{key}={value}" for key, value in list_values(text).items() if key.startswith("fit.")]


def parse_site_config(text: str) -> Scenario:
    """The scenario in a configuration's text.

    It opens no file that the text names. Raises InvalidConfig.
    """
    tables = _parse_tables(text)
    try:
        return _decode(tables)
    except InvalidConfig as exc:
        raise InvalidConfig(
            f"{exc}; if another version of drlctl wrote that key, upgrade this host, or remove the"
            " key with `drlctl release --set KEY=`"
        ) from exc


def drop_unreadable_keys(before: str, after: str) -> str:
    """The configuration `before`, in a form that this version can compare with the valid `after`.

    If `before` has keys that only another version knows, it loses all keys that `after` lacks.
    """
    try:
        parse_site_config(before)
    except InvalidConfig:
        removed = list_values(before).keys() - list_values(after).keys()
        return apply_settings(before, [f"{key}=" for key in removed])
    return before


def format_site_config(scenario: Scenario) -> str:
    """The shortest text for which `parse_site_config` and `load_scenario` give this scenario."""
    return tomli_w.dumps(_shorten(replace(scenario, fixed_keys=())))


def rename_old_keys(text: str) -> str:
    """A configuration with the keys that `--set` takes, even if an older version has written it.

    It is for people, so it lacks a password that such a version has accepted. Raises InvalidConfig.
    """
    return redact_site_config(tomli_w.dumps(_parse_tables(text))) if text else text


def redact_site_config(text: str) -> str:
    """A configuration without the password that version 0.4 has accepted in `site.traces_url`.

    Raises InvalidConfig.
    """
    tables = _parse_tables(text)
    url = tables.get("site", {}).get("traces_url", "")
    if url == redact_url(url):
        return text
    return tomli_w.dumps(merge_tables(tables, {"site": {"traces_url": redact_url(url)}}))


def apply_settings(text: str, settings: Sequence[str]) -> str:
    """A configuration after these changes.

    `KEY=VALUE` sets a key, `KEY=` resets a key or a table, and all others stay.

    Raises InvalidConfig if the result is invalid, or if a reset finds nothing to remove.
    """
    tables = _parse_tables(text)
    for setting in settings:
        if setting.partition("=")[1:] == ("=", ""):  # `KEY=`
            _remove_key(tables, setting.removesuffix("=").strip())
        else:
            tables = merge_tables(tables, parse_setting(setting))

    short = _shorten(_decode(tables))
    # Keys of [fit] stay even with their default values, for the reason that `list_fit_settings`
    # gives.
    if tables.get("fit"):
        short["fit"] = tables["fit"]
    return tomli_w.dumps(short)


def name_models(text: str, models: Sequence[str]) -> str:
    """The configuration with these models."""
    return apply_settings(
        text,
        [
            f"{key}={json.dumps(value)}"
            for key, value in (("model", models[0]), ("other_models", models[1:]))
        ],
    )


def list_values(text: str) -> dict[str, str]:
    """Each dotted key of a configuration -> its value as `--set` takes it. Raises InvalidConfig."""
    return dict(_flatten(_parse_tables(text)))


def list_changes(before: str, after: str) -> dict[str, str]:
    """Each key that differs between two configurations -> a line with both values."""
    old = list_values(before)
    new = list_values(after)
    keys = sorted(key for key in old | new if old.get(key) != new.get(key))
    for values in (old, new):
        if url := values.get("site.traces_url"):
            values["site.traces_url"] = redact_url(url)
    return {key: f"{key}: {old.get(key, 'default')} -> {new.get(key, 'default')}" for key in keys}


def select_keys(keys: dict[str, str], patterns: Sequence[str]) -> list[str]:
    """The dotted keys that match one of the patterns, in which * stands for any text."""
    return [key for key in keys if any(fnmatchcase(key, pattern) for pattern in patterns)]


def check_change(before: str, after: str) -> None:
    """Raise InvalidConfig if a change has no effect on a site, or names a file or code.

    A single key without effect is enough.
    """
    values = dict(list_values(after).items() - list_values(before).items())
    scenario = parse_site_config(after)
    unused = [
        f"topology.{name}.*" for name, link in scenario.topology.links.items() if not link.emulated
    ]
    if keys := [key for key in select_keys(values, unused) if not key.endswith(".emulated")]:
        raise InvalidConfig(
            f"{keys[0]} has no effect on a link with emulated = false; remove one of the two"
        )
    if keys := select_keys(values, LABORATORY_KEYS):
        raise InvalidConfig(
            f"a site has its real requests, machines and data, so {', '.join(keys)} would have no"
            " effect; leave that out"
        )
    check_no_files(before, after)


def check_no_files(before: str, after: str) -> None:
    """Raise InvalidConfig if a change names a file or code, or has a password.

    `fit.data.source` may be a name, which each device resolves itself.
    """
    scenario = parse_site_config(after)
    earlier = parse_site_config(before)
    url = scenario.site.traces_url
    if url != earlier.site.traces_url and url != redact_url(url):
        raise InvalidConfig(
            "every machine gets the site's configuration, so site.traces_url takes neither a"
            " password nor a query; leave them out, and give each device the whole URL in"
            " OTEL_EXPORTER_OTLP_TRACES_ENDPOINT"
        )

    files = set(list_named_files(scenario)) - set(list_named_files(earlier))
    # Without these characters the source is a name, not a path.
    if not set(scenario.fit.data.source) & set("/\\:."):
        files.discard(scenario.fit.data.source)
    if named := [*files, *select_keys(list_changes(before, after), CODE_AND_FOLDER_KEYS)]:
        raise InvalidConfig(
            f"a site's configuration names no files and no code, got {named[0]}; each machine"
            " allows its own with `drlctl join`"
        )


def _parse_tables(text: str) -> Tables:
    try:
        return BASE | migrate_scenario(tomllib.loads(text))
    except (ValueError, RecursionError) as exc:
        raise InvalidConfig(f"the site's configuration is not valid TOML: {exc}") from exc


def _decode(tables: Tables) -> Scenario:
    origin = "the site's configuration"
    return decode_scenario(extend_tables(tables, origin), origin)


def _shorten(scenario: Scenario) -> Tables:
    """The tables of a scenario, without the keys that `local`, a default or another key implies."""
    tables = _omit_defaults(scenario, extend_tables(BASE, "local"))
    topology = tables.get("topology", {})
    for key, implied in (
        ("radio", "radio_power"),
        ("devices", "num_devices"),
        ("edges", "num_edges"),
    ):
        if key in topology:
            topology.pop(implied, None)

    # An empty [job] stays, because its presence switches the job on.
    return BASE | {key: value for key, value in tables.items() if value != {} or key == "job"}


def _omit_defaults(value: Any, base: Tables) -> Any:
    """A configuration as plain data, without the keys that a file extending `base` may omit."""
    if isinstance(value, dict):
        return {name: _omit_defaults(each, {}) for name, each in value.items()}
    if isinstance(value, tuple):
        return [_omit_defaults(each, {}) for each in value]
    if not isinstance(value, msgspec.Struct):
        return value

    tables: Tables = {}
    config = value.__struct_config__
    if config.tag_field:
        tables[config.tag_field] = config.tag

    for field in list_fields(type(value)):
        given = getattr(value, field.name)
        # A key is left out if it is an empty table, or has the value that it would get from `base`
        # or else by default.
        if given not in ({}, base.get(field.name, field.default)):
            tables[field.name] = _omit_defaults(given, base.get(field.name, {}))
    return tables


def _flatten(tables: Tables, prefix: str = "") -> Iterator[tuple[str, str]]:
    for name, value in tables.items():
        if isinstance(value, dict) and value:
            yield from _flatten(value, f"{prefix}{name}.")
        else:
            yield prefix + name, json.dumps(value, ensure_ascii=False)


def _remove_key(tables: Any, key: str) -> None:
    """Remove a dotted key, and each table that has no other key."""
    name, _, rest = key.partition(".")
    if not isinstance(tables, dict) or name not in tables:
        raise InvalidConfig(
            f"the configuration has no {key!r} to reset; `drlctl release --describe` prints its"
            " keys"
        )
    if rest:
        _remove_key(tables[name], rest)
    if not rest or not tables[name]:
        del tables[name]
