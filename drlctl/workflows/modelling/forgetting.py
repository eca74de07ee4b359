"""Deletes a model, or the inputs that its user has given it, wherever this machine has copies.

Copies are in the model's earlier versions, in the files imported for them, in the cache of emulated
nodes, and in the folders of sites. An earlier version may have trained weights, or be needed for a
rollback. So it stays, and gets made-up inputs.
"""

from __future__ import annotations

from pathlib import Path

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import (
    EXAMPLES_NAME,
    SPLITS,
    Examples,
    has_results,
    load_examples,
    load_exit_results,
    save_examples,
)
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest, write_manifest
from drlctl.runtime.console.output import note
from drlctl.runtime.errors import InvalidConfig, UnknownModel
from drlctl.runtime.host.advice import quote
from drlctl.runtime.inference.engine import Engine, make_random_inputs
from drlctl.runtime.media.images import ImageFiles
from drlctl.runtime.models.building.trial_inputs import find_parameters
from drlctl.runtime.models.datasets import name_publicly
from drlctl.runtime.models.datasets.arrays import SUFFIXES
from drlctl.runtime.models.datasets.built_in import BUILT_IN
from drlctl.runtime.models.datasets.sample import NO_LABEL
from drlctl.runtime.models.folders import delete_build, list_folders
from drlctl.runtime.models.registry import (
    check_removable,
    delete_unused_imports,
    list_builds,
    remove,
)
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.storage.files import get_cache_dir
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.site.folder import UP_NAME
from drlctl.site.releases import ReleaseFolder
from drlctl.workflows.modelling.sites import has_released, is_running, list_copies, list_sites

INPUT_OPTIONS = ("samples", "data", "example")
"""The options that give a model inputs of its user."""


def remove_model(name: str) -> None:
    """Remove one of the user's models, and delete its samples in the sites of this machine.

    Raises InvalidConfig if one of them serves it, and like `check_removable`.
    """
    check_removable(name)
    for site in list_sites():
        if is_running(site) and has_released(site, name):
            raise InvalidConfig(f"{name} is being served, so it stays; {_advise_stop(site, name)}")

    _forget_in_sites(name, kept="")
    for copy in _list_cached(name):
        delete_build(copy)
    for folder in remove(name):
        note(f"{folder} stays, because it has files that drlctl has not made")


def _advise_stop(site: Path, name: str) -> str:
    if site.parent.name == UP_NAME:
        return "first stop `drlctl up`"
    return (
        f"first run `drlctl release --remove {quote(name)} --site {quote(site)}`, or stop the site"
        f" with `drlctl down {quote(site)}`"
    )


def forget_inputs(name: str, present: Path, options: ModelOptions) -> None:
    """Delete the user's inputs in the earlier versions of a model.

    `present` is the folder that was just built with `options`. Inputs of the kind that it still has
    stay.
    """
    kept = next((field for field in INPUT_OPTIONS if getattr(options, field)), "")
    for folder in (*list_builds(name), *_list_cached(name)):
        if folder != present and _must_forget(folder, kept):
            _forget_in_manifest(folder)
            _forget_examples(folder)
    delete_unused_imports(SUFFIXES)
    _forget_in_sites(name, kept)


def _list_cached(name: str) -> list[Path]:
    return list_folders(get_cache_dir() / "emulated", name)


def _forget_in_sites(name: str, kept: str) -> None:
    """The manifests stay as they are, because signed releases name their hashes."""
    for site in list_sites():
        copies = [copy for copy in list_copies(site, name) if _must_forget(copy, kept)]
        if not copies:
            continue
        with ReleaseFolder(site).hold_lock():
            for copy in copies:
                _forget_examples(copy)
        note(
            f"the site in {site} now has no samples of {name}. It keeps the released versions,"
            " for serving and for rollbacks, until newer releases displace them"
        )


def _must_forget(folder: Path, kept: str) -> bool:
    """Whether a build may have inputs of the user, from another option than `kept`."""
    try:
        manifest = load_manifest(folder)
    except UnknownModel:
        return True
    if not manifest.dataset:
        return kept != "example"
    option = "samples" if manifest.is_unlabelled else "data"
    return option != kept and manifest.dataset not in BUILT_IN


def _forget_in_manifest(folder: Path) -> None:
    """Remove the data's path and the values of small inputs, which drlctl 0.4.0 has recorded."""
    try:
        manifest = load_manifest(folder)
        inputs = load_examples(folder, SPLITS[0]).inputs(0)
        variants = {
            name: replace(info, parameters=find_parameters(Engine(folder), name, inputs))
            for name, info in manifest.variants.items()
            if info.parameters
        }
    except UnknownModel as exc:
        note(f"the manifest in {folder} stays as it is: {exc}")
        return

    dataset = name_publicly(manifest.dataset)
    write_manifest(
        replace(manifest, variants=manifest.variants | variants, dataset=dataset), folder
    )


def _forget_examples(folder: Path) -> None:
    """Replace the inputs and labels of a build. How often each variant was correct stays known."""
    try:
        manifest = load_manifest(folder)
        examples = {split: _make_blank(manifest, load_examples(folder, split)) for split in SPLITS}
        results = {
            split: {
                variant: load_exit_results(folder, split, variant)
                for variant in manifest.variants
                if has_results(folder, split, variant)
            }
            for split in SPLITS
        }
    except UnknownModel:  # a damaged or outdated build cannot use its examples
        (folder / EXAMPLES_NAME).unlink(missing_ok=True)
    else:
        save_examples(folder, examples, results)


def _make_blank(manifest: Manifest, real: Examples) -> Examples:
    """As many made-up inputs, of the same sizes and without labels."""
    labels = np.full(len(real.labels), NO_LABEL, np.int64)
    if isinstance(real.images, ImageFiles):
        black = bytes(pack([np.zeros(real.images.shape[1:], np.uint8)], "jpeg75").frames[0])
        files = [black.ljust(len(file), b"\0") for file in real.images.files]
        return Examples(
            images=ImageFiles(files, real.images.channels, real.images.frame), labels=labels
        )

    full = manifest.variants[manifest.full_variant]
    first, *further = (
        np.broadcast_to(tensor, (len(labels), *tensor.shape))
        for tensor in make_random_inputs(full, 0, np.random.default_rng(0))
    )
    return Examples(images=first, labels=labels, further=tuple(further))
