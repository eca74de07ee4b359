"""Reads what stays usable of a released bundle whose network this version cannot run."""

from __future__ import annotations

import msgspec

from drlctl.agents.learned.bundle import BUNDLE_SCHEMA, BundleFiles, Provenance
from drlctl.envs.cost.model import CostModel
from drlctl.envs.features.names import NAMED_SCHEMA, NUMBERED, PRUNED_SCHEMA, read_feature_number

FIRST_LASTING_SCHEMA = 4
"""The schema of drlctl 0.3.0. From it on, every later version can read an `OutdatedBundle`."""


class OutdatedBundle(msgspec.Struct, frozen=True, kw_only=True):
    """The part of a manifest that stays usable when a later drlctl cannot run its network."""

    schema: int
    feature_schema: str
    cost_model: CostModel
    provenance: Provenance
    digest: str


def find_outdated(files: BundleFiles) -> OutdatedBundle | None:
    """The usable part of a bundle from an older drlctl; None for any other bundle.

    It verifies no digest, so the files must be trusted, like those of a signed release.
    """
    try:
        found = msgspec.json.decode(files.manifest, type=OutdatedBundle)
    except msgspec.MsgspecError, ValueError, RecursionError:  # `open_bundle` explains the error
        return None

    number = read_feature_number(found.feature_schema)
    is_computed = found.provenance.features or found.feature_schema in NUMBERED
    # Nobody has trained such a bundle, so it stands for the pretrained policy of the day.
    is_first_pretrained = number == PRUNED_SCHEMA and not found.provenance.timesteps
    has_older_format = FIRST_LASTING_SCHEMA <= found.schema < BUNDLE_SCHEMA
    has_older_features = found.schema == BUNDLE_SCHEMA and (
        is_first_pretrained or (0 < number < NAMED_SCHEMA and not is_computed)
    )
    return found if has_older_format or has_older_features else None
