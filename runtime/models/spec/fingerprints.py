"""Hashes of a data set's files and of the code of modules."""

from __future__ import annotations

import ast
import hashlib
import importlib.util
import threading
from collections.abc import Callable, Iterable
from functools import partial
from pathlib import Path
from typing import NamedTuple

from drlctl.runtime.errors import InvalidDataset, InvalidModel
from drlctl.runtime.files import visible

INSTALLED = frozenset({"site-packages", "dist-packages"})
"""Folders of installed packages."""

_PARSING = threading.Lock()
"""Prevents a SystemError of Python 3.11, whose parser counts the nesting depth of all threads in one variable."""


class ModuleCode(NamedTuple):
    """The hash of a module's code, and the full names that it imports."""

    sha256: str
    imports: tuple[str, ...]


def hash_data(source: Path) -> str:
    """SHA-256 over the names and contents of all files below a folder, or over one file.  Hidden ones, such as git's, do not count.

    Raises InvalidDataset if they cannot be read.
    """
    digest = hashlib.sha256()
    try:
        for path in filter(Path.is_file, visible(source, "**/*")) if source.is_dir() else [source]:
            with path.open("rb") as file:
                content = hashlib.file_digest(file, "sha256").digest()
            digest.update(path.relative_to(source).as_posix().encode() + b"\0" + content)
    except OSError as exc:
        raise InvalidDataset(f"cannot read {exc.filename}: {exc.strerror}") from exc
    return digest.hexdigest()


def hash_factory(target: str) -> str | None:
    """SHA-256 of the code of the module in `package.module:factory`, and of the local modules that it imports.

    Imports of installed packages do not count.  Returns None for a module without source code.
    Raises InvalidModel if the module cannot be found or read.
    """
    name = target.partition(":")[0]
    try:
        found = importlib.util.find_spec(name)
        if found is None or found.origin is None or not found.origin.endswith(".py"):
            return None
        path = Path(found.origin)
        root = path.parents[name.count(".") + (path.name == "__init__.py")]
        if not INSTALLED.isdisjoint(root.parts):
            return read_source(path.read_bytes()).sha256
        return hash_sources(follow_imports([name], partial(_find_below, root, name.partition(".")[0])))
    except (ImportError, OSError, ValueError, SyntaxError) as exc:
        raise InvalidModel(f"the code of {target!r} cannot be read: {type(exc).__name__}: {exc}; is its folder on PYTHONPATH?") from exc


def follow_imports(names: Iterable[str], find: Callable[[str], ModuleCode | None]) -> dict[str, ModuleCode]:
    """The named modules and all direct and indirect imports.  `find` returns None for modules that do not count."""
    found = dict[str, ModuleCode]()
    waiting = list(names)
    while waiting:
        name = waiting.pop()
        if name not in found and (source := find(name)) is not None:
            found[name] = source
            waiting += source.imports
    return found


def hash_sources(sources: dict[str, ModuleCode]) -> str:
    """SHA-256 over the names and the code of modules, in any order."""
    return hashlib.sha256("\n".join(f"{name} {source.sha256}" for name, source in sorted(sources.items())).encode()).hexdigest()


def read_source(text: bytes, package: str = "") -> ModuleCode:
    """Hash a module's code and list its imports.  `package` is the full name of its package, for relative imports.

    Raises SyntaxError and ValueError for text that is not Python.
    """
    tree = _parse(text)
    return ModuleCode(sha256=hashlib.sha256(_flatten(tree).encode()).hexdigest(), imports=_imported_names(tree, package))


def _parse(text: bytes) -> ast.Module:
    """The syntax tree of a module without comments, docstrings and `if TYPE_CHECKING:` blocks."""
    with _PARSING:
        tree = ast.parse(text)
    for node in ast.walk(tree):
        for _, value in ast.iter_fields(node):
            if isinstance(value, list):
                value[:] = [child for child in value if not _is_without_effect(child, node)]
    return tree


def _is_without_effect(node: object, parent: ast.AST) -> bool:
    """Whether the program is the same without `node`, a member of a list in `parent`."""
    if isinstance(node, ast.Expr):
        return isinstance(node.value, ast.Constant) and isinstance(node.value.value, str)
    if isinstance(node, ast.Constant):
        return isinstance(parent, ast.JoinedStr) and node.value == ""  # Python 3.12 adds one to f"{x:{width}}"
    return isinstance(node, ast.If) and isinstance(node.test, ast.Name) and node.test.id == "TYPE_CHECKING" and not node.orelse


def _flatten(tree: ast.AST) -> str:
    """The tree as text, which is the same in every version of Python: nodes in order, with their fields and the lengths of lists.

    Empty fields are left out, because they differ between versions of Python.  For example, 3.12 added `type_params`.
    """
    parts = list[str]()
    waiting = list[object]([tree])
    while waiting:
        item = waiting.pop()
        if isinstance(item, ast.AST):
            fields = {name: value for name, value in ast.iter_fields(item) if value is not None and value != []}
            parts.append(f"{type(item).__name__}({','.join(fields)})")
            waiting += reversed(fields.values())
        elif isinstance(item, list):
            parts.append(f"[{len(item)}]")
            waiting += reversed(item)
        else:
            parts.append(repr(item))
    return " ".join(parts)


def _imported_names(tree: ast.AST, package: str) -> tuple[str, ...]:
    """Full names of imported modules, and of the names imported from them, which may also be modules."""
    names = set[str]()
    parents = package.split(".")
    for node in ast.walk(tree):
        if isinstance(node, ast.Import):
            names.update(alias.name for alias in node.names)
        elif isinstance(node, ast.ImportFrom):
            above = parents[: len(parents) + 1 - node.level] if node.level else []
            base = ".".join([*above, *([node.module] if node.module else [])])
            names.update([base, *(f"{base}.{alias.name}" for alias in node.names)])
    return tuple(sorted(names))


def _find_below(root: Path, own_package: str, name: str) -> ModuleCode | None:
    """Find a module below the folder `root`.  Its imports include its package, whose `__init__` Python runs first."""
    if name.partition(".")[0] == "drlctl" != own_package:  # it counts as installed, also if `root` is a clone
        return None
    place = root.joinpath(*name.split("."))
    parent = name.rpartition(".")[0]
    for path, package in ((place / "__init__.py", name), (place.with_suffix(".py"), parent)):
        if name and path.is_file():
            source = read_source(path.read_bytes(), package)
            return source._replace(imports=(*source.imports, parent))
    return None
