"""Find models, or build them.

The code that builds is imported only if a model must be built, because that takes seconds, and torch may not be installed.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import NamedTuple

from drlctl.runtime.artifacts.store import manifest_file
from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.extras import needs_extra
from drlctl.runtime.files import cache_dir, models_dir
from drlctl.runtime.models.added.fitted_spec import fitted_spec
from drlctl.runtime.models.added.imported_files import import_file
from drlctl.runtime.models.folders import cached_models, ensure_folder, folder_in, is_whole
from drlctl.runtime.models.recipes import RECIPES
from drlctl.runtime.models.registry import add_folder, check_name, find_folder, find_spec, known_spec, register
from drlctl.runtime.models.spec.identity import content_key, weights_key
from drlctl.runtime.models.spec.zoo import NAME_PATTERN, ZOO, ModelSpec
from drlctl.runtime.progress import Progress, silent


def ensure_model(name: str, cache: Path | None = None, progress: Progress | None = None) -> Path:
    """The directory of a model, which is built first if there is none.

    `cache`: a folder for all models; default: `cache_dir()` for the zoo's, and `models_dir()` for the user's own.
    `progress` is called with the name of a phase and the completed share, 0..1.  If several processes need the same model, one builds it
    and the others wait.  Raises like `find_model`, and MissingExtra if a PyTorch network must be built without the `train` extra.
    """
    directory = find_model(name, cache)
    if directory is not None:
        return directory
    build = build_spec if name in ZOO else build_own
    return build(find_spec(name, cache), cache, progress)


def ensure_models(names: Sequence[str], progress: Progress | None = None) -> tuple[Path, ...]:
    """The directories of several models, as for `ensure_model`."""
    return tuple(ensure_model(name, progress=progress) for name in names)


def ensure_trained_model(name: str, progress: Progress | None = None) -> Path:
    """As `ensure_model`, but it raises InvalidInput for a network of the zoo with random weights."""
    if name in ZOO and not ZOO[name].dataset:
        raise InvalidInput(
            f"{name} comes with drlctl and has random weights, so its answers mean nothing; "
            f"`drlctl models list` has the names of your own models, such as {name}.onnx"
        )
    return ensure_model(name, progress=progress)


def build_spec(spec: ModelSpec, cache: Path | None = None, progress: Progress | None = None) -> Path:
    """The directory in the cache of the model of a specification, as for `ensure_model`.  It need not be registered."""
    return _ensure_in(cached_models(cache), spec, cache, progress)


def build_own(spec: ModelSpec, cache: Path | None = None, progress: Progress | None = None) -> Path:
    """Build one of the user's own models, and let its name point to the new directory.  Earlier ones stay, because nodes may use them.

    Raises InvalidConfig for a name of the zoo.  A specification that cannot be built is not registered.
    """
    check_name(spec.name)
    directory = _ensure_in(models_dir(cache), spec, cache, progress)
    register(spec, cache, directory)
    return directory


def build_task(name: str, models: Sequence[str], max_accuracy_loss: float, cache: Path | None = None) -> Path:
    """Combine models, the smallest first, into a task of this name (runtime/models/building/combined.py).  It needs none of their files.

    Raises InvalidConfig for a name that is invalid or taken by one of the models, and like `ensure_model` and `write_task`.
    """
    from drlctl.runtime.models.building.combined import write_task

    check_name(name)
    if NAME_PATTERN.fullmatch(name) is None or name in models:
        raise InvalidConfig(f"a task needs a name of its own, of letters, digits and . _ @ + -; got {name!r}")
    folders = [ensure_model(model, cache) for model in models]
    key = hashlib.sha256(repr(([manifest_file(folder).sha256 for folder in folders], max_accuracy_loss)).encode()).hexdigest()
    directory = folder_in(models_dir(cache), name, key)
    ensure_folder(directory, partial(write_task, name, folders, known_spec(models[-1], cache), max_accuracy_loss))
    return add_folder(directory, cache)


class NewVersion(NamedTuple):
    """A built version of a model.  `register(spec, folder=folder)` lets the model's name point to it."""

    spec: ModelSpec
    folder: Path


def build_version(
    name: str, weights: Path, classes: Sequence[str], progress: Progress | None = None, *, cache: Path | None = None
) -> NewVersion:
    """Build a version of a model from the result of a training job, with the preprocessing, variants and exits that the model has.

    `weights`: safetensors with the state dict of the factory's network, whose logits have one value for each of `classes`.
    `cache`: a folder for the new files, in place of that of the user's models.
    Raises InvalidModel for weights that do not fit, and like `find_spec`, `fitted_spec` and `ensure_model`.
    """
    spec = fitted_spec(find_spec(name), Path(import_file(weights.read_bytes(), ".safetensors", cache)), classes)
    return NewVersion(spec, _ensure_in(models_dir(cache), spec, cache, progress))


def find_model(name: str, cache: Path | None = None) -> Path | None:
    """The directory of a model if it is built, else None.  Raises UnknownModel for an unknown name, and like `find_folder`."""
    directory = find_folder(name, cache)
    if directory is not None:
        return directory
    if name in ZOO:
        directory = folder_in(cached_models(cache), name, content_key(ZOO[name]))
        return directory if is_whole(directory) else None
    if name not in RECIPES:  # the specification of a recipe needs its photographs
        find_spec(name, cache)
    return None


def _ensure_in(parent: Path, spec: ModelSpec, cache: Path | None, progress: Progress | None) -> Path:
    directory = folder_in(parent, spec.name, content_key(spec))
    ensure_folder(directory, partial(_write, spec, cache, progress or silent))
    return directory


def _write(spec: ModelSpec, cache: Path | None, progress: Progress, directory: Path) -> None:
    """Models with other variants or cuts use the same file of trained weights."""
    if spec.graph is not None:
        from drlctl.runtime.models.building import from_onnx

        from_onnx.build(spec, Path(spec.graph), directory, progress)
        return
    with needs_extra("train", f"building {spec.name}"):
        from drlctl.runtime.models.building import from_torch
    if spec != ZOO.get(spec.name):  # the tests build those of the zoo
        from_torch.check_buildable(spec)
    from_torch.build(spec, directory, (cache or cache_dir()) / "trained" / f"{weights_key(spec)[:32]}.safetensors", progress)
