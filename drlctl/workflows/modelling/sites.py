"""The sites on this machine that have copies of the user's models.

A site may be in any folder, so the commands that give it models note its path beside them.
"""

from __future__ import annotations

import hashlib
import logging
import os
from pathlib import Path

from drlctl.runtime.models.folders import is_build
from drlctl.runtime.storage.files import get_models_dir
from drlctl.site.folder import (
    NODE_NAME,
    get_lasting_site_dir,
    get_temporary_site_dir,
    is_occupied,
    is_served,
)
from drlctl.site.releases import ReleaseFolder

log = logging.getLogger(__name__)

RECORDS_NAME = ".sites"


def remember_site(site: Path) -> None:
    """Let `list_sites` find a site from now on."""
    target = site.resolve()
    if target in _list_default_sites() or not get_models_dir().is_dir():
        return

    record = get_models_dir() / RECORDS_NAME / hashlib.sha256(os.fsencode(target)).hexdigest()[:16]
    try:
        if not record.exists():
            record.parent.mkdir(exist_ok=True)
            record.write_bytes(os.fsencode(target))
    except OSError as exc:  # a site can serve models from a read-only folder
        log.warning("`drlctl models` will not know the site in %s: %s", site, exc)


def list_sites() -> list[Path]:
    """The folders of the default sites and of the remembered ones, if they exist."""
    records = (get_models_dir() / RECORDS_NAME).glob("*")
    remembered = (Path(os.fsdecode(record.read_bytes())) for record in records)
    sites = {*_list_default_sites(), *remembered}
    return sorted(site for site in sites if site.is_absolute() and site.is_dir())


def _list_default_sites() -> tuple[Path, Path]:
    return get_lasting_site_dir().resolve(), get_temporary_site_dir().resolve()


def is_running(site: Path) -> bool:
    """Whether a site's controller runs, or a node beside it."""
    return is_served(site) or any(map(is_occupied, site.glob(f"{NODE_NAME}*")))


def has_released(site: Path, model: str) -> bool:
    """Whether the model is in the site's present release, or in the one that is coming.

    Raises InvalidRelease.
    """
    releases = ReleaseFolder(site)
    numbers = {releases.find_present(), releases.coming()[0]} - {0}
    return any(model in releases.read(number).release.versions for number in numbers)


def list_copies(site: Path, model: str) -> list[Path]:
    """The site's copies of all versions of a model."""
    return [copy for copy in sorted(site.glob("models/*")) if is_build(copy, model)]
