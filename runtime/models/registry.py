"""The registry of models.

It has the zoo, which comes with drlctl, and the user's own models in `get_models_dir()`.

That folder has:

    NAME.model.json   the folder to which the name points, and the specification from which it was
                      built
    NAME-KEY/         a built model, which needs no other file; earlier versions stay until the
                      model is removed
    imported/         the files that specifications name

It may also have the user's own files, which nothing here changes.

A specification is the recipe from which a model is built. It names code to import.
So it is no part of a model's folder, and a model that was added as a folder has none.
"""

from __future__ import annotations

import hashlib
from collections.abc import Collection
from pathlib import Path

import msgspec
from msgspec.structs import replace

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidConfig, InvalidInput, UnknownModel, describe_unknown_name
from drlctl.runtime.models.folders import (
    IMPORTED,
    check_whole,
    copy_folder,
    delete_build,
    is_whole,
    list_folders,
)
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.zoo import NAME_PATTERN, ZOO, ModelSpec
from drlctl.runtime.storage.files import get_models_dir, read_json, write_json

_SUFFIX = ".model.json"


class ModelSource(msgspec.Struct, frozen=True):
    """The ONNX file or hub repository from which a model was added."""

    fingerprint: str


class Addition(msgspec.Struct, frozen=True):
    """The last `drlctl models add` for a name (remembered.py). Later builds keep it."""

    origin: str
    options: ModelOptions
    samples_sha256: str = ""
    """The hash of the files in `options.samples`; empty without them."""


class _NameFile(msgspec.Struct, frozen=True, kw_only=True):
    """The content of NAME.model.json, which links a name to a model's folder and specification."""

    folder: str = ""
    """Name of the model's folder; empty if it is not built yet."""
    spec: object = None
    """The specification, which is decoded only when needed.

    The model thus stays usable if a later drlctl changes the format.
    """
    source: ModelSource | None = None
    addition: Addition | None = None
    versions: dict[str, object] = {}
    """The specification of each version, by the name of its folder.

    These are the versions that jobs have trained, and those from which they started.
    """


def find_folder(name: str) -> Path | None:
    """The folder to which one of the user's names points; None if there is none.

    Raises UnknownModel like `check_whole`.
    """
    entry = _read_entry(name)
    if entry is None or not entry.folder:
        return None
    folder = get_models_dir() / entry.folder
    if not folder.exists():
        return None
    check_whole(folder)
    return folder


def find_spec(name: str) -> ModelSpec:
    """The specification of a model. Raises UnknownModel for a name that is unknown or has none."""
    spec = read_known_spec(name)
    if spec is not None:
        return spec
    if name not in list_names():
        unknown = describe_unknown_name("model", name, list_trained_names())
        raise UnknownModel(
            f"{unknown}; a command also takes the path of an ONNX file, or hf://OWNER/NAME"
        )

    raise UnknownModel(
        f"{name!r} cannot be built or changed here, because it was added as a folder or by another"
        " drlctl; add it again with `drlctl models add`, or do this on the host that built it"
    )


def read_known_spec(name: str) -> ModelSpec | None:
    """The specification of a model; None if it has none that this drlctl can read."""
    if name in ZOO:
        return ZOO[name]
    entry = _read_entry(name)
    if entry is None:
        return None
    try:
        return msgspec.convert(entry.spec, ModelSpec)
    except msgspec.MsgspecError, InvalidConfig:
        return None


def is_unlabelled(name: str) -> bool:
    """`Manifest.is_unlabelled` of one of the user's models; False if it is not built.

    Raises UnknownModel like `find_folder`.
    """
    folder = find_folder(name)
    return folder is not None and load_manifest(folder).is_unlabelled


def list_names() -> list[str]:
    """Names of all models: those of the zoo, then the user's own, each sorted."""
    own = {path.name.removesuffix(_SUFFIX) for path in get_models_dir().glob(f"[!.]*{_SUFFIX}")}
    return [*sorted(ZOO), *sorted(own - set(ZOO))]


def list_trained_names() -> list[str]:
    """`list_names` without the zoo's untrained architectures."""
    return [name for name in list_names() if name not in ZOO or ZOO[name].is_trained_here]


def read_source(name: str) -> ModelSource | None:
    """The source of a model; None if it has none, or has been changed since.

    Raises UnknownModel for a damaged entry.
    """
    entry = _read_entry(name)
    return entry.source if entry else None


def read_addition(name: str) -> Addition | None:
    """How a model was added.

    The result is None if that is unknown, or if its entry is damaged and so may be replaced.
    """
    try:
        entry = _read_entry(name)
    except UnknownModel:
        return None
    return entry.addition if entry else None


def register(
    spec: ModelSpec,
    folder: Path | None = None,
    source: ModelSource | None = None,
    addition: Addition | None = None,
) -> None:
    """Store a specification under its name, and replace an earlier one.

    `folder`: its built model in `get_models_dir()`, if any.

    Raises InvalidConfig for a name of the zoo.
    """
    check_name(spec.name)
    addition = addition or read_addition(spec.name)
    write_json(
        _get_path(spec.name),
        _NameFile(
            folder=folder.name if folder else "", spec=spec, source=source, addition=addition
        ),
    )


def keep_trained_version(spec: ModelSpec, folder: Path) -> None:
    """Remember a trained version of a user's model, and the present one, for `switch_version`."""
    entry = _read_entry(spec.name)
    if entry is not None and spec.name not in ZOO:
        versions = entry.versions | {entry.folder: entry.spec, folder.name: spec}
        write_json(_get_path(spec.name), replace(entry, versions=versions))


def switch_version(name: str, version: str) -> None:
    """Let a name point to this version, if it is one that `keep_trained_version` has remembered."""
    entry = _read_entry(name)
    if entry is None:
        return
    for key, spec in entry.versions.items():
        folder = get_models_dir() / key
        if key != entry.folder and is_whole(folder) and load_manifest(folder).version == version:
            write_json(_get_path(name), replace(entry, folder=key, spec=spec, source=None))
            return


def add_folder(source: Path) -> Path:
    """Copy a built model, and let its name point to the copy.

    A build of a zoo model then replaces this host's own.

    Raises UnknownModel like `copy_folder`, and InvalidConfig like `check_name`.
    """
    check_whole(source)
    _check_own_entry(load_manifest(source).model)
    folder = copy_folder(source, get_models_dir())
    write_json(_get_path(load_manifest(folder).model), _NameFile(folder=folder.name))
    return folder


def check_removable(name: str) -> None:
    """Raise UnknownModel unless the name is one of the user's models, and like `check_name`."""
    if name not in list_names():
        raise UnknownModel(describe_unknown_name("model", name, list_names()))
    if name in ZOO and not _get_path(name).exists():
        raise UnknownModel(f"{name!r} comes with drlctl; only your own models can be removed")
    _check_own_entry(name)


def remove(name: str) -> list[Path]:
    """Remove a user's model with all its builds, and the imported files that no model needs.

    Returns the folders that stay, because they have other files too. Raises like `check_removable`.
    """
    check_removable(name)
    folders = list_builds(name)
    for folder in folders:
        delete_build(folder)
    _get_path(name).unlink(missing_ok=True)
    delete_unused_imports()
    return [folder for folder in folders if folder.exists()]


def list_builds(name: str) -> list[Path]:
    """The folders of all versions of a user's model, also if the present one is damaged."""
    parent = get_models_dir()
    folders = list_folders(parent, name)
    try:
        entry = _read_entry(name) or _NameFile()
    except UnknownModel:
        return folders

    present = parent / entry.folder
    is_named_so = entry.folder.rpartition("-")[0] == name
    if is_named_so and present.parent == parent and present.is_dir() and present not in folders:
        folders.append(present)
    return folders


def delete_unused_imports(suffixes: Collection[str] = ()) -> None:
    """Delete the imported files that no model names; with `suffixes`, only such files."""
    parent = get_models_dir()
    entries = b"".join(path.read_bytes() for path in parent.glob(f"*{_SUFFIX}") if path.is_file())
    for path in (parent / IMPORTED).glob("[0-9a-f]" * 64 + ".*"):
        is_meant = not suffixes or path.suffix.lower() in suffixes
        if is_meant and path.name.encode() not in entries and _is_imported(path):
            path.unlink()


def _is_imported(path: Path) -> bool:
    """Whether a file is named after the hash of its content, as drlctl's copies are."""
    if not path.is_file():
        return False
    with path.open("rb") as file:
        return hashlib.file_digest(file, "sha256").hexdigest() == path.stem


def check_name(name: str) -> None:
    """Raise InvalidConfig for a name of the zoo, or if a user's file has the place of its entry."""
    if name in ZOO:
        raise InvalidConfig(
            f"{name!r} is the name of a model that comes with drlctl; choose another one with"
            " --name"
        )
    _check_own_entry(name)


def _check_own_entry(name: str) -> None:
    """A file that is no entry counts as a damaged one only if the model has builds."""
    path = _get_path(name)
    if NAME_PATTERN.fullmatch(name) is None or not path.exists():
        return
    try:
        is_entry = {"folder", "spec"} <= read_json(path, dict, "an entry").keys()
    except InvalidInput:
        is_entry = False

    if not is_entry and not list_folders(path.parent, name):
        raise InvalidConfig(
            f"drlctl needs {path} for the model {name!r}, but has not written that file; move it"
            " away, or give the model another --name"
        )


def _read_entry(name: str) -> _NameFile | None:
    if NAME_PATTERN.fullmatch(name) is None or not _get_path(name).is_file():
        return None
    return read_json(
        _get_path(name),
        _NameFile,
        "the entry of a model",
        error=UnknownModel,
        fix="add the model again",
    )


def _get_path(name: str) -> Path:
    return get_models_dir() / f"{name}{_SUFFIX}"
