"""Folders of built models: name, check, write, copy and delete them."""

from __future__ import annotations

import glob
import hashlib
import os
import re
import secrets
import shutil
import tempfile
import zipfile
from collections.abc import Callable
from pathlib import Path

import msgspec

from drlctl.runtime.artifacts.examples import EXAMPLES_NAME
from drlctl.runtime.artifacts.manifest import (
    MANIFEST_NAME,
    WEIGHTS_NAME,
    load_manifest,
    read_stored,
    store,
)
from drlctl.runtime.artifacts.store import list_stored_files
from drlctl.runtime.errors import UnknownModel
from drlctl.runtime.models.spec.zoo import NAME_PATTERN
from drlctl.runtime.storage.files import hold_lock, resolve_below, write_atomically

KEY_DIGITS = 16
IMPORTED = "imported"
"""The folder beside a user's models with the files that their specifications name."""
TRAINED_NAME = "trained.safetensors"
"""The PyTorch weights in the folder of a model that this host has trained.

Further variants and training jobs start from them.
"""
UNFINISHED_PREFIX = ".building-"
_VARIANT_FILE = re.compile(rf"(\d+-\d+(x\d+)?|whole|head)\.onnx|{re.escape(WEIGHTS_NAME)}")
"""The names of the files in the subfolder of a variant."""


class _AnyManifest(msgspec.Struct):
    """The fields that manifests of all formats have."""

    model: str
    variants: dict[str, object]
    built_on: str


def name_folder(parent: Path, name: str, key: str) -> Path:
    """The folder of one build of a model. `key`: hex digits that tell it from other builds."""
    return parent / f"{name}-{key[:KEY_DIGITS]}"


def list_folders(parent: Path, name: str) -> list[Path]:
    """The folders of all builds of a model, the newest last, also those of killed commands.

    A user's folder with a similar name is not among them.
    """
    pattern = f"{glob.escape(name)}-{'[0-9a-f]' * KEY_DIGITS}"
    found = [*parent.glob(pattern), *parent.glob(f"{UNFINISHED_PREFIX}*/{pattern}")]
    return sorted((folder for folder in found if is_build(folder, name)), key=os.path.getmtime)


def is_build(folder: Path, name: str) -> bool:
    """Whether a folder has a manifest of this model, of any format."""
    try:
        manifest = msgspec.json.decode((folder / MANIFEST_NAME).read_bytes(), type=_AnyManifest)
    except OSError, ValueError, RecursionError, msgspec.MsgspecError:
        return False
    return manifest.model == name


def delete_build(folder: Path) -> None:
    """Delete the files of a built model, and the folders that are then empty.

    Other files stay, and so does all that a symbolic link leads to. Raises OSError.
    """
    if folder.is_symlink():
        folder.unlink()
        return

    (folder / EXAMPLES_NAME).unlink(missing_ok=True)
    for variant in folder.iterdir():
        if variant.is_symlink() or not variant.is_dir():
            continue
        files = [file for file in variant.iterdir() if _VARIANT_FILE.fullmatch(file.name)]
        for file in files:
            file.unlink()
        if files:
            _remove_if_empty(variant)

    # The manifest goes last, so that a second attempt recognises the folder.
    for name in (TRAINED_NAME, MANIFEST_NAME):
        (folder / name).unlink(missing_ok=True)
    _remove_if_empty(folder)


def _remove_if_empty(folder: Path) -> None:
    if not any(folder.iterdir()):
        folder.rmdir()


def check_whole(folder: Path) -> None:
    """Raise UnknownModel unless the manifest is readable, and all files exist with their sizes."""
    _require_file(folder, MANIFEST_NAME)
    for file in list_stored_files(load_manifest(folder)):
        if _require_file(folder, file.path).stat().st_size != file.num_bytes:
            raise _make_damage_error(folder, file.path)
    if not zipfile.is_zipfile(_require_file(folder, EXAMPLES_NAME)):
        raise _make_damage_error(folder, EXAMPLES_NAME)


def is_whole(folder: Path) -> bool:
    """Whether a model's folder is complete, with a readable manifest and all files at their sizes.

    A crash can leave it incomplete.
    """
    try:
        check_whole(folder)
    except UnknownModel:
        return False
    return True


def ensure_folder(folder: Path, write: Callable[[Path], None]) -> None:
    """Unless the folder is complete, let `write` fill an empty one and rename it into place.

    One process writes, and the others wait.
    """
    if is_whole(folder):
        return
    folder.parent.mkdir(parents=True, exist_ok=True)
    with hold_lock(folder.with_name(f".{folder.name}.lock")):
        if is_whole(folder):
            return
        unfinished = folder.with_name(f".{folder.name}.building")
        for leftover in (unfinished, folder):
            shutil.rmtree(leftover, ignore_errors=True)
        unfinished.mkdir(mode=0o700)
        write(unfinished)
        os.rename(unfinished, folder)


def write_new_folder(parent: Path, name: str, write: Callable[[Path], None]) -> Path:
    """Let `write` fill an empty folder, and keep that as a further build of the model.

    A failure leaves nothing behind.
    """
    parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=UNFINISHED_PREFIX, dir=parent) as temporary:
        unfinished = name_folder(Path(temporary), name, secrets.token_hex())
        unfinished.mkdir(mode=0o700)
        write(unfinished)
        return unfinished.rename(parent / unfinished.name)


def copy_folder(source: Path, parent: Path) -> Path:
    """Copy a model's folder into `parent`, unless it is there.

    Only the manifest, its verified files and the examples are copied.

    Raises UnknownModel for a damaged folder, and for names that lead out of it, because it may come
    from anywhere.
    """
    check_whole(source)
    manifest = load_manifest(source)
    if NAME_PATTERN.fullmatch(manifest.model) is None or not manifest.variants:
        raise UnknownModel(
            f"expected a model with a valid name and variants in {source}, got"
            f" {manifest.model[:80]!r}; do not use it"
        )
    if source.resolve() in list_folders(parent.resolve(), manifest.model):
        return parent / source.resolve().name

    def write(target: Path) -> None:
        for file in list_stored_files(manifest):
            store(target, file.path, read_stored(source, file))
        for name in (EXAMPLES_NAME, MANIFEST_NAME):
            write_atomically(target / name, (source / name).read_bytes())

    folder = name_folder(
        parent, manifest.model, hashlib.sha256((source / MANIFEST_NAME).read_bytes()).hexdigest()
    )
    ensure_folder(folder, write)
    return folder


def _require_file(folder: Path, name: str) -> Path:
    """The path of a regular file in the folder.

    Raises UnknownModel for a pipe, a device, and a link to the outside.
    """
    path = resolve_below(folder, name)
    if path is None or not os.path.isfile(path):
        raise _make_damage_error(folder, name)
    return path


def _make_damage_error(folder: Path, name: str) -> UnknownModel:
    return UnknownModel(
        f"the file {name!r} of the model in {folder} is missing or damaged; copy or add the model"
        " again"
    )
