"""Tests of the hashes of source code."""

from __future__ import annotations

from pathlib import Path

import pytest

from drlctl.runtime.models.spec.fingerprints import follow_imports, hash_data, hash_factory, read_source

SAMPLE = """
from __future__ import annotations
import os.path as p, sys
from . import sibling

@decorator(1, *a, k=None, **kw)
class A(B[int, str], metaclass=M):
    x: int = 3
    __slots__ = ()

async def f(a, /, b=(), *c, d, e=0x10, **g) -> None:
    async with a as b, c: await d
    async for i in range(10): yield i
    global h
    return

def g():
    try: return f"{a!r:>{width}} {b:{w}.{d}} {c=}" "tail" f""
    except* (ValueError, OSError) as exc: raise exc from None
    finally: del a[1:, ::2], b.c

match command:
    case {"k": [1, *rest], **others} | A(x=None) if (n := 3): pass
    case _: x = [*a, {**b}, {1, 2}, lambda: ..., not -1.5j, u"ü", b"\\x00", 1_000, "", 1 < 2 <= 3]
while a if b else c: break
else: assert x, "no"
"""


def code(text: str) -> str:
    return read_source(text.encode()).sha256


def test_every_version_of_python_gives_the_same() -> None:
    """The hash is the same in all supported versions of Python."""
    assert code(SAMPLE)[:16] == "6f83498a81df9313"


def test_only_code_counts() -> None:
    """Comments, docstrings and type-checking imports do not change the hash, and constants do."""
    plain = code("def f(x):\n    return x\n")
    assert code('"""Doc."""\nif TYPE_CHECKING:\n    import a\ndef f(x):\n    """More."""\n    return x  # why\n') == plain
    texts = ["f(1)", "f(1.0)", "f(True)", "f('')", "f()", "f(None)", "f([])", "f([''])", "f({**a})", "f({a: a})", "f(1, [])", "f([1])"]
    assert len({code(text) for text in texts}) == len(texts)


def test_hidden_files_are_no_data(tmp_path: Path) -> None:
    """Files of git may change without changing the data set, and all others count."""
    (tmp_path / "a" / ".git").mkdir(parents=True)
    (tmp_path / "a" / "1.png").write_bytes(b"1")
    before = hash_data(tmp_path)
    (tmp_path / "a" / ".git" / "index").write_bytes(b"2")
    assert hash_data(tmp_path) == before
    (tmp_path / "a" / "2.png").write_bytes(b"2")
    assert hash_data(tmp_path) != before


def test_a_tree_nested_deeply_is_read() -> None:
    """Deeply nested expressions can be hashed."""
    assert code("x = " + " + ".join(["a"] * 900)) != code("x = " + " + ".join(["a"] * 901))


def test_imports_are_followed_as_far_as_they_are_known() -> None:
    """Direct, indirect, relative and circular imports are followed within the given sources."""
    texts = {
        "nets.a": b"import os\nfrom nets.b import Block\nfrom others.d import Thing\n",
        "nets.b": b"from . import c\n\n\ndef make():\n    from .a import A\n",
        "nets.c": b"from nets.missing import nothing\n",
        "nets.d": b"unused = 1\n",
    }
    sources = {name: read_source(text, "nets") for name, text in texts.items()}
    assert set(follow_imports(["nets.a", "nets.other"], sources.get)) == {"nets.a", "nets.b", "nets.c"}
    assert read_source(b"from ..x import y\nimport z.w", "a.b").imports == ("a.x", "a.x.y", "z.w")


def test_code_that_a_factory_imports_counts(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A factory's hash covers the modules that it imports, and no others."""
    monkeypatch.syspath_prepend(tmp_path)
    package = tmp_path / "somebodys_networks"
    (package / "parts").mkdir(parents=True)
    (package / "__init__.py").write_text("")
    (package / "net.py").write_text("import torch\nfrom .parts import blocks\nfrom somebodys_widths import WIDTH\n\n\ndef make(): ...\n")
    (package / "parts" / "__init__.py").write_text("")
    (package / "parts" / "blocks.py").write_text("from ..more import THING\n")
    (package / "more.py").write_text("THING = 1\n")
    (package / "unused.py").write_text("OTHER = 1\n")
    (tmp_path / "somebodys_widths.py").write_text("WIDTH = 8\n")
    before = hash_factory("somebodys_networks.net:make")
    (package / "unused.py").write_text("OTHER = 2\n")
    (tmp_path / "somebodys_widths.py").write_text("WIDTH = 8  # wide\n")
    assert hash_factory("somebodys_networks.net:make") == before
    for path in (tmp_path / "somebodys_widths.py", package / "more.py", package / "parts" / "blocks.py", package / "__init__.py"):
        path.write_text("WIDTH = THING = 16\n")
        assert hash_factory("somebodys_networks.net:make") != before
        before = hash_factory("somebodys_networks.net:make")


def test_drlctl_beside_a_factory_does_not_count(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A network in the folder of a clone stays the same when the clone is updated."""
    monkeypatch.syspath_prepend(tmp_path)
    (tmp_path / "drlctl").mkdir()
    (tmp_path / "drlctl" / "__init__.py").write_text("VERSION = 1\n")
    (tmp_path / "network_in_a_clone.py").write_text("import drlctl\n")
    before = hash_factory("network_in_a_clone:make")
    (tmp_path / "drlctl" / "__init__.py").write_text("VERSION = 2\n")
    assert hash_factory("network_in_a_clone:make") == before
