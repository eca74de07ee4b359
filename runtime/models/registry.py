"""The registry of model specifications: those of the zoo, and the user's own, which are JSON files in the cache."""

from __future__ import annotations

import importlib
from pathlib import Path

import msgspec

from drlctl.runtime.errors import InvalidConfig, MissingExtra, UnknownModel, unknown_name
from drlctl.runtime.files import cache_dir, write_atomically
from drlctl.runtime.models.recipes import RECIPES, Recipe
from drlctl.runtime.models.zoo import NAME_PATTERN, ZOO, ModelSpec

_SUFFIX = ".spec.json"


def find_spec(name: str, cache: Path | None = None) -> ModelSpec:
    """The specification of a model.  One with a recipe is registered at the first use.

    Raises UnknownModel for a name that is unknown, and for a recipe the errors of `photographs` and `weights_file`.
    """
    if name in ZOO:
        return ZOO[name]
    path = _path(name, cache)
    if name in RECIPES and not path.is_file():
        register(_from_recipe(RECIPES[name]), cache)
    if NAME_PATTERN.fullmatch(name) is None or not path.is_file():
        raise UnknownModel(unknown_name("model", name, names(cache)))
    try:
        return msgspec.json.decode(path.read_bytes(), type=ModelSpec)
    except (OSError, msgspec.MsgspecError, InvalidConfig) as exc:
        raise UnknownModel(f"{path} is not a model's specification: {exc}; write it again with `drlctl models build`") from exc


def _from_recipe(recipe: Recipe) -> ModelSpec:
    try:
        make_spec = importlib.import_module("drlctl.runtime.models.custom_spec").make_spec
    except ModuleNotFoundError as exc:
        raise MissingExtra(f"building a model needs {exc.name}: pip install 'drlctl[train]'") from exc
    photographs = recipe.photographs()  # before the weights, which are easier to get
    options = msgspec.structs.replace(recipe.options, weights=str(recipe.weights_file()))
    spec: ModelSpec = make_spec(recipe.architecture, str(photographs), options)
    return spec


def names(cache: Path | None = None) -> list[str]:
    """Names of all models: those of the zoo, then the user's own, each sorted."""
    own = (path.name.removesuffix(_SUFFIX) for path in _folder(cache).glob(f"[!.]*{_SUFFIX}"))
    return [*sorted(ZOO), *sorted(set(own) - set(ZOO))]


def register(spec: ModelSpec, cache: Path | None = None) -> None:
    """Store a specification under its name, and replace an earlier one.  Raises InvalidConfig for a name of the zoo."""
    check_name(spec.name)
    write_atomically(_path(spec.name, cache), msgspec.json.format(msgspec.json.encode(spec), indent=2) + b"\n")


def check_name(name: str) -> None:
    """Raise InvalidConfig for a name of the zoo."""
    if name in ZOO:
        raise InvalidConfig(f"{name!r} is the name of a model that comes with drlctl; choose another one with --name")


def _folder(cache: Path | None) -> Path:
    return (cache or cache_dir()) / "models"


def _path(name: str, cache: Path | None) -> Path:
    return _folder(cache) / f"{name}{_SUFFIX}"
