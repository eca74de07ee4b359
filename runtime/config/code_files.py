"""Finds the files of a user's Python code without running it, so that a sandbox can show just them.

These are the named module, and the modules that its `import` statements find in the user's folders.
A package with an `__init__.py` counts as a whole.
"""

from __future__ import annotations

import ast
import sys
from collections.abc import Iterator, Sequence
from importlib.machinery import PathFinder
from pathlib import Path

from drlctl.runtime.errors import InvalidConfig


def list_code_files(target: str, code_dir: str | None) -> set[Path]:
    """The files and packages that `package.module:factory`, `FILE.py:factory` or `AGENT.zip` needs.

    `code_dir` is searched after the installed modules. Raises InvalidConfig for unreadable code.
    """
    module = target.partition(":")[0]
    folders = [Path(code_dir)] if code_dir else []
    if module.endswith((".py", ".zip")):
        folders.append(Path(module).parent.resolve())
        waiting = [Path(module)]
    else:
        waiting = _find_module(module, folders)

    found = set()
    while waiting:
        path = waiting.pop()
        if path in found:
            continue
        found.add(path)
        for source in path.rglob("*.py") if path.is_dir() else [path]:
            waiting += _find_imported(source, folders)
    return {path for path in found if found.isdisjoint(path.parents)}


def _find_imported(source: Path, folders: Sequence[Path]) -> Iterator[Path]:
    for statement in _parse(source):
        if isinstance(statement, ast.Import):
            for alias in statement.names:
                yield from _find_module(alias.name, folders)
        elif isinstance(statement, ast.ImportFrom):
            # Each imported name may be a module too.
            for alias in statement.names:
                name = ".".join(filter(None, [statement.module, alias.name]))
                if statement.level:
                    yield from _find_below(name, source.parents[statement.level - 1 :][:1])
                else:
                    yield from _find_module(name, folders)


def _parse(source: Path) -> list[ast.AST]:
    """All nodes of a Python file; none for other files, and for those that Python cannot run."""
    if source.suffix != ".py" or not source.is_file():
        return []
    try:
        return list(ast.walk(ast.parse(source.read_bytes())))
    except SyntaxError, ValueError:
        return []
    except OSError as exc:
        raise InvalidConfig(
            f"cannot read the allowed code in {source}: {exc.strerror}; let this user read it"
        ) from exc


def _find_module(name: str, folders: Sequence[Path]) -> list[Path]:
    """Like `_find_below`, but empty if an installed module has that name."""
    top = name.partition(".")[0]
    elsewhere = [entry for entry in sys.path if Path(entry).absolute() not in folders]
    installed = PathFinder.find_spec(top, elsewhere)
    if top in sys.stdlib_module_names or (installed is not None and installed.origin):
        return []
    return _find_below(name, folders)


def _find_below(name: str, folders: Sequence[Path]) -> list[Path]:
    """The first file or package on the way to a module; empty if there is none.

    A folder without an `__init__.py` is only passed through, because it may have any other files.
    """
    part, _, rest = name.partition(".")
    spec = PathFinder.find_spec(part, list(map(str, folders)))
    if spec is None:
        return []
    if spec.origin is None:
        return _find_below(rest, [folder / part for folder in folders]) if rest else []
    origin = Path(spec.origin)
    return [origin if spec.submodule_search_locations is None else origin.parent]
