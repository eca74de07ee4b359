"""Find models, or build them.

A built model is a folder with the ONNX files that nodes run, and a manifest. A specification
(ModelSpec) says how to build one. The zoo is the set of models that come with drlctl.

The name of a user's model points to a built folder (registry.py), and only a command builds another
one. A model of the zoo is built at its first use, and again after its specification, ZOO_VERSION or
the release of drlctl has changed.

The code that builds is imported only if a model must be built, because that takes seconds, and
torch may not be installed.
"""

from __future__ import annotations

import hashlib
import shutil
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

import msgspec

from drlctl.runtime.errors import InvalidInput, UnknownModel
from drlctl.runtime.host.advice import quote
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.host.progress import Progress, ignore_progress
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.models.added.fitted_spec import make_fitted_spec
from drlctl.runtime.models.added.imported_files import import_file
from drlctl.runtime.models.folders import (
    TRAINED_NAME,
    ensure_folder,
    is_whole,
    name_folder,
    write_new_folder,
)
from drlctl.runtime.models.registry import (
    Addition,
    ModelSource,
    check_name,
    find_folder,
    find_spec,
    register,
)
from drlctl.runtime.models.spec.zoo import ZOO, ZOO_VERSION, ModelSpec
from drlctl.runtime.storage.files import get_cache_dir, get_models_dir


def ensure_model(name: str, progress: Progress = ignore_progress) -> Path:
    """The directory of a model. One of the zoo is built first if there is none.

    `progress` is called with the name of a phase and the completed share, 0..1. If several
    processes need the same model, one builds it and the others wait. Raises UnknownModel, and
    MissingExtra if a PyTorch network must be built without the `train` extra.
    """
    directory = find_model(name)
    if directory is not None:
        return directory
    if name not in ZOO:
        raise UnknownModel(
            f"the folder of {name!r} is gone; `drlctl models build {quote(name)}` builds it again"
        )
    directory = _locate_in_zoo(name)
    ensure_folder(directory, partial(_write, ZOO[name], None, progress))
    return directory


def ensure_models(names: Sequence[str], progress: Progress = ignore_progress) -> tuple[Path, ...]:
    """The directories of several models.

    Those of the zoo are built first if necessary. Raises like `ensure_model`.
    """
    return tuple(ensure_model(name, progress=progress) for name in names)


def ensure_trained_model(name: str, progress: Progress = ignore_progress) -> Path:
    """The directory of a model, built if necessary.

    Raises like `ensure_model`, and InvalidInput for a zoo model with random weights.
    """
    if name in ZOO and not ZOO[name].dataset:
        raise InvalidInput(
            f"{name} comes with drlctl and has random weights, so its predictions mean nothing; "
            f"`drlctl models list` has the names of your own models, such as {name}.onnx"
        )
    return ensure_model(name, progress=progress)


def build_spec(
    spec: ModelSpec,
    cache: Path | None = None,
    progress: Progress = ignore_progress,
    *,
    earlier: Path | None = None,
) -> Path:
    """Build a model into a new directory beside the user's models. No name points to it yet.

    `earlier`: the directory of a build of the same network, whose trained weights are used again.
    Raises InvalidModel, InvalidDataset, InvalidConfig and MissingExtra.
    """
    return write_new_folder(
        get_models_dir(cache), spec.name, partial(_write, spec, earlier, progress)
    )


def build_own(
    spec: ModelSpec,
    progress: Progress = ignore_progress,
    source: ModelSource | None = None,
    addition: Addition | None = None,
) -> Path:
    """Build one of the user's own models, and let its name point to the new directory.

    Earlier ones stay, because nodes may use them.

    Raises InvalidConfig for a name of the zoo. A specification that cannot be built is not
    registered.
    """
    check_name(spec.name)
    directory = build_spec(spec, progress=progress)
    register(spec, directory, source, addition)
    return directory


class NewVersion(NamedTuple):
    """A built version of a model, to which no name points yet."""

    spec: ModelSpec
    folder: Path


def build_version(
    name: str,
    weights: Path,
    classes: Sequence[str],
    progress: Progress = ignore_progress,
    *,
    cache: Path | None = None,
) -> NewVersion:
    """Build a version of a model from the result of a training job.

    The version has the same preprocessing, variants and exits as the model.

    Args:
        name: The name of the model.
        weights: A safetensors file with the state dict of the factory's network.
        classes: The names of the classes, one for each of the network's logits.
        progress: Receives the progress of the build.
        cache: A folder for the new files, in place of that of the user's models.

    Raises InvalidModel for weights that do not fit, and the errors of `find_spec`,
    `make_fitted_spec` and `ensure_model`.
    """
    spec = make_fitted_spec(
        find_spec(name), Path(import_file(weights.read_bytes(), ".safetensors", cache)), classes
    )
    return NewVersion(spec, build_spec(spec, cache, progress))


def find_model(name: str) -> Path | None:
    """The directory of a model if it is built, else None.

    Raises UnknownModel for an unknown name, and like `find_folder`.
    """
    directory = find_folder(name)
    if directory is not None:
        return directory
    if name in ZOO:
        directory = _locate_in_zoo(name)
        return directory if is_whole(directory) else None
    find_spec(name)  # raises for a name without a specification
    return None


def _locate_in_zoo(name: str) -> Path:
    release = SOFTWARE_VERSION.partition("+")[0]
    key = hashlib.sha256(msgspec.json.encode((ZOO[name], ZOO_VERSION, release))).hexdigest()
    return name_folder(get_cache_dir() / "models", name, key)


def _write(spec: ModelSpec, earlier: Path | None, progress: Progress, directory: Path) -> None:
    if spec.graph is not None:
        from drlctl.runtime.models.building import from_onnx

        from_onnx.build(spec, Path(spec.graph), directory, progress)
        return
    with needs_extra("train", f"building {spec.name}"):
        from drlctl.runtime.models.building import from_torch
    if spec != ZOO.get(spec.name):  # the tests build those of the zoo
        from_torch.check_buildable(spec)
    if earlier is not None and (earlier / TRAINED_NAME).exists():
        shutil.copy(earlier / TRAINED_NAME, directory)
    from_torch.build(spec, directory, progress)
