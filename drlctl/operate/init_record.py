"""The arguments that `drlctl init` has already applied to a site.

Containers and start scripts repeat their command at each start. If it were applied again, it would
undo the releases that came after it. So an argument counts only if it differs from the last one of
its kind.

A site of version 0.4.0 has no record of its first command. Its releases then show what it has had.
"""

from __future__ import annotations

import logging
from pathlib import Path
from typing import Literal

import msgspec

from drlctl.runtime.errors import InvalidConfig
from drlctl.runtime.storage.files import encode_json, read_with_spare, write_with_spare
from drlctl.site.releases import ReleaseFolder
from drlctl.site.site_config import apply_settings, list_changes

log = logging.getLogger(__name__)

INIT_NAME = "init.json"


class InitRecord(msgspec.Struct, frozen=True, kw_only=True):
    """The last argument of each kind; empty if there was none."""

    models: tuple[str, ...] = ()
    """The models as they were typed, followed by the values of --samples and --preprocess."""
    scenario: str = ""
    """The site configuration that a scenario gave."""
    bundle: str = ""
    """The path that `init` got, or the digest of the bundle that `drlctl serve` got."""
    settings: dict[str, str] = {}
    """Key -> the setting, as --set takes it."""
    is_complete: bool = True
    """Whether it goes back to the site's first command."""

    def add(self, later: InitRecord) -> InitRecord:
        """This record after a later command."""
        return InitRecord(
            models=later.models or self.models,
            scenario=later.scenario or self.scenario,
            bundle=later.bundle or self.bundle,
            settings=self.settings | later.settings,
            is_complete=self.is_complete,
        )


def read_init_record(site: Path) -> InitRecord:
    """A site's record. One that is missing or damaged is empty and incomplete."""
    try:
        record = read_with_spare(site / INIT_NAME, InitRecord, "a record", InvalidConfig, "")
    except InvalidConfig as exc:
        log.warning("%s", exc)
        record = None
    return record or InitRecord(is_complete=False)


def save_init_record(site: Path, record: InitRecord) -> None:
    """Write a site's record. A site also starts from a disk that is full or read-only."""
    if record == read_init_record(site):
        return
    try:
        write_with_spare(site / INIT_NAME, encode_json(record))
    except OSError as exc:
        log.warning("the arguments are not saved in %s: %s", site / INIT_NAME, exc.strerror)


class InitHistory:
    """Tells whether a site has had an argument. In doubt it has, because that undoes nothing."""

    def __init__(self, site: Path, record: InitRecord) -> None:
        self._record = record
        self._releases = ReleaseFolder(site)

    def has_had(self, kind: Literal["models", "scenario", "bundle"], given: InitRecord) -> bool:
        """Whether the given argument of this kind is the one that the site had last."""
        last = getattr(self._record, kind)
        if last or self._record.is_complete:
            return bool(last == getattr(given, kind))
        return self._releases.numbers() != [1]  # with a single release, there is nothing to undo

    def has_had_setting(self, setting: str) -> bool:
        """Whether this is the last setting of its key that the site has had from `init`."""
        last = self._record.settings.get(name_key(setting))
        if last is not None:
            return _mean_the_same(last, setting)
        if self._record.is_complete:
            return False

        numbers = self._releases.numbers()
        kept = [stored.release for stored in self._releases.read_intact(numbers)]
        has_all_releases = len(kept) == max(numbers, default=0)
        return not has_all_releases or any(has_setting(one.site_config, setting) for one in kept)


def _mean_the_same(one: str, other: str) -> bool:
    """Whether two settings have one value, as 500ms and 0.5s have."""
    try:
        return apply_settings("", [one]) == apply_settings("", [other])
    except InvalidConfig:  # a reset, or a setting that is valid only beside others
        return one == other


def name_key(setting: str) -> str:
    """The KEY of `KEY=VALUE`."""
    return setting.partition("=")[0].strip()


def has_setting(site_config: str, setting: str) -> bool:
    """Whether a setting would leave this configuration as it is."""
    try:
        return not list_changes(site_config, apply_settings(site_config, [setting]))
    except InvalidConfig:  # a reset fails if there is nothing to reset
        return setting.endswith("=")
