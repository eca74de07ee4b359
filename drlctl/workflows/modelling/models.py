"""List and show models: for `drlctl models list` and `show`."""

from __future__ import annotations

import logging

import msgspec

from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.errors import UnknownModel
from drlctl.runtime.models.build import find_model
from drlctl.runtime.models.registry import find_spec, list_trained_names, read_known_spec
from drlctl.runtime.models.spec.zoo import ModelSpec

log = logging.getLogger(__name__)


class Entry(msgspec.Struct, frozen=True, kw_only=True):
    """One model, with its manifest if it is built."""

    name: str
    variants: tuple[str, ...]
    spec: ModelSpec | None
    """None for a model that was added as a folder."""
    version: str | None = None
    """`version`, `directory` and `manifest` are None if the model is not built yet."""
    directory: str | None = None
    manifest: Manifest | None = None


def list_models() -> list[Entry]:
    """The trained models of the zoo by name, then the user's own.

    A damaged one is left out with a warning.
    """
    entries = []
    for name in list_trained_names():
        try:
            entries.append(show_model(name))
        except UnknownModel as exc:
            log.warning("%s is left out: %s", name, exc)
    return entries


def show_model(name: str) -> Entry:
    """One model. Raises UnknownModel with the names of all models."""
    directory = find_model(name)
    if directory is None:
        spec = find_spec(name)
        return Entry(name=name, variants=spec.variants, spec=spec)

    manifest = load_manifest(directory)
    return Entry(
        name=name,
        variants=tuple(manifest.variants),
        spec=read_known_spec(name),
        version=manifest.version,
        directory=str(directory),
        manifest=manifest,
    )
