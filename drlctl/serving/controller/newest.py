"""The newest bundle that controllers have used, so that nobody can bring back an older one, also while no controller runs.

`newest-bundles.json` in the folder of the keyring maps each model to the time at which its bundle was made.  A learner's
bundles have an entry of their own, so that the controller can always start with the operator's.
"""

from __future__ import annotations

import logging
from pathlib import Path

from drlctl.agents.learned.bundle import Bundle
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.files import read_json, write_json

log = logging.getLogger(__name__)

NAME = "newest-bundles.json"


def check_newest(keys: Path, bundle: Bundle, *, of_learner: bool = False) -> None:
    """Raise InvalidBundle if a controller has used a newer bundle for this model."""
    newest = _read(keys).get(_entry(bundle, of_learner), "")
    made_at = bundle.manifest.provenance.created_at
    if made_at < newest:
        fix = "`drlctl adapt` makes a new one" if of_learner else "`drlctl serve --older` accepts it"
        raise InvalidBundle(f"the bundle is from {made_at or 'an unknown time'}, and one from {newest} was in use: {fix}")


def remember(keys: Path, bundle: Bundle, *, of_learner: bool = False) -> None:
    """The bundle is in use."""
    known = _read(keys)
    model = _entry(bundle, of_learner)
    if known.get(model) == bundle.manifest.provenance.created_at:
        return
    try:
        write_json(keys / NAME, known | {model: bundle.manifest.provenance.created_at})
    except OSError as exc:
        log.warning("after a restart, older bundles will be accepted, because %s cannot be written: %s", keys / NAME, exc.strerror)


def _entry(bundle: Bundle, of_learner: bool) -> str:
    return bundle.manifest.cost_model.model + (" (learner)" if of_learner else "")


def _read(keys: Path) -> dict[str, str]:
    path = keys / NAME
    return read_json(path, dict[str, str], "a list of bundles", error=InvalidBundle) if path.exists() else {}
