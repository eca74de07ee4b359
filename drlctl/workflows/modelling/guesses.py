"""The preprocessing that drlctl guessed up to version 0.4.0, and its confirmation by the owner.

Such a model keeps serving with the guess. Confirming it builds and releases nothing, so it needs
neither the model's source nor its samples. A site's releases are signed and stay as they are, so
the site gets an empty file for each confirmed version.
"""

from __future__ import annotations

from pathlib import Path

from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import Manifest, load_manifest, write_manifest
from drlctl.runtime.errors import UnknownModel, describe_unknown_name
from drlctl.runtime.models.added.description import describe_guess, format_options, read_guess
from drlctl.runtime.models.registry import (
    find_folder,
    read_addition,
    read_known_spec,
    read_source,
    register,
)
from drlctl.runtime.models.spec.settings import OPTION
from drlctl.site.releases import ReleaseFolder
from drlctl.workflows.modelling.sites import list_sites

CONFIRMED_NAME = "confirmed"


def describe_site_guesses(site: Path) -> list[str]:
    """Lines that ask the owner about each served model whose guess is not confirmed."""
    return [
        line
        for manifest in _list_served(site)
        if not _locate_confirmation(site, manifest).exists()
        for line in describe_guess(manifest)
    ]


def confirm_guess(name: str) -> list[str]:
    """Confirm the guess in the model of this name, and in the sites of this host that serve it.

    Returns the settings that were confirmed, as options. Raises UnknownModel.
    """
    served = [(site, manifest) for site in list_sites() for manifest in _list_served(site)]
    found = []
    for site, manifest in served:
        if manifest.model == name:
            found.append(manifest)
            _confirm_in_site(site, manifest)

    if folder := find_folder(name):
        found.append(load_manifest(folder))
        _confirm_in_folder(folder, found[-1])
    if not found:
        names = sorted({manifest.model for _, manifest in served})
        raise UnknownModel(describe_unknown_name("model", name, names))
    return sorted({format_options(guess) for guess in map(read_guess, found) if guess})


def _confirm_in_site(site: Path, manifest: Manifest) -> None:
    if read_guess(manifest):
        path = _locate_confirmation(site, manifest)
        path.parent.mkdir(exist_ok=True)
        path.touch()


def _confirm_in_folder(folder: Path, manifest: Manifest) -> None:
    """Turn the guess into options that the model remembers. Its version stays the same."""
    guess = read_guess(manifest)
    if not guess:
        return

    origins = dict.fromkeys(guess, OPTION)
    if (spec := read_known_spec(manifest.model)) is not None:
        addition = read_addition(spec.name)
        if addition is not None:
            settings = replace(addition.options.settings, **guess)
            addition = replace(addition, options=replace(addition.options, settings=settings))
        confirmed = replace(spec, origins=spec.origins | origins)
        register(confirmed, folder, read_source(spec.name), addition)
    write_manifest(replace(manifest, origins=manifest.origins | origins), folder)


def _list_served(site: Path) -> list[Manifest]:
    releases = ReleaseFolder(site)
    number = releases.find_present()
    models = releases.read(number).release.models if number else ()
    return [releases.manifest(model) for model in models]


def _locate_confirmation(site: Path, manifest: Manifest) -> Path:
    return site / CONFIRMED_NAME / manifest.version
