"""Import functions that are named `package.module:factory` or `path/to/file.py:factory`.

Only this module imports code by a name from outside: of the command line, the zoo, or a model
specification in the user's own cache. A name in a message gets here only if the node's operator
allowed it (runtime/training/access.py).
"""

from __future__ import annotations

import hashlib
import importlib
import importlib.util
import sys
from collections.abc import Callable, Iterable
from pathlib import Path
from types import ModuleType
from typing import Any

from drlctl.runtime.errors import InvalidInput


def import_factory(target: str) -> Callable[..., Any]:
    """Import the function or class `package.module:factory` or `FILE.py:factory`.

    Raises InvalidInput if it does not exist.
    """
    module_name, _, attribute = target.partition(":")
    is_url = attribute.startswith("/")
    if not module_name or not attribute or is_url:
        raise InvalidInput(
            f"the name of a factory must have the form package.module:factory, got {target!r}"
        )

    try:
        if module_name.endswith(".py"):
            module = _import_file(Path(module_name))
        else:
            module = importlib.import_module(module_name)
    except Exception as exc:
        raise InvalidInput(
            f"cannot import {module_name!r}: {type(exc).__name__}: {exc}; is its folder on"
            " PYTHONPATH?"
        ) from exc

    factory = getattr(module, attribute, None)
    if not callable(factory):
        problem = "does not exist" if factory is None else f"is of type {type(factory).__name__}"
        raise InvalidInput(
            f"{attribute!r} in module {module_name!r} must be a function or class, but it {problem}"
        )
    return factory


def _import_file(path: Path) -> ModuleType:
    """Run a file as a module of its own. It can import the files beside it, like a script."""
    folder = str(path.parent.resolve())
    if folder not in sys.path:
        sys.path.append(folder)
    name = f"{path.stem}_{abs(hash(str(path.resolve())))}"
    spec = importlib.util.spec_from_file_location(name, path)
    assert spec is not None, "the name ends with .py"
    assert spec.loader is not None
    module = sys.modules[name] = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def import_from_here(*, last: bool = False) -> None:
    """Make the factories in the current folder importable.

    `python -m` does that by itself, but an installed command does not. With `last`, the folder is
    searched after all others, so that no file in it shadows an installed module.
    """
    here = str(Path.cwd())
    if here not in sys.path:
        sys.path.insert(len(sys.path) if last else 0, here)


def identify_code(target: str) -> str:
    """The name by which a release or a job refers to a custom policy or strategy.

    `target` is `module:Class`, `FILE.py:Class` or `AGENT.zip`. A file is identified by its name and
    content, whatever its folder. Raises InvalidInput if it cannot be read.
    """
    path = target.rpartition(":")[0] or target
    if not path.endswith((".zip", ".py")):
        return target
    try:
        digest = hashlib.sha256(Path(path).read_bytes()).hexdigest()
    except OSError as exc:
        raise InvalidInput(f"cannot read the policy or strategy {path}: {exc.strerror}") from exc
    return f"{Path(target).name}@{digest[:12]}"


def find_allowed_code(identity: str, allowed: Iterable[str]) -> str | None:
    """The entry of `allowed` with this result of `identify_code`, if there is one.

    Raises InvalidInput for a missing file.
    """
    name = identity.rpartition("@")[0] or identity
    return next(
        (
            target
            for target in allowed
            if Path(target).name == name and identify_code(target) == identity
        ),
        None,
    )
