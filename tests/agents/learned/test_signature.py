"""Tests of signed bundles."""

from __future__ import annotations

import shutil
from pathlib import Path

import msgspec
import pytest

from drlctl.agents.learned.bundle import MANIFEST_NAME, WEIGHTS_NAME, Bundle, load_bundle, save_bundle
from drlctl.agents.learned.signature import SIGNATURE_NAME
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.keys.identity import OwnKey, new_seed
from tests.agents.bundles import make_bundle

TRAINER, STRANGER = OwnKey(new_seed()), OwnKey(new_seed())


def test_only_trusted_signatures_count(tmp_path: Path) -> None:
    """An unsigned bundle, one of a stranger, and one with another's signature are refused."""
    signed, unsigned, strange = (tmp_path / name for name in ("signed", "unsigned", "strange"))
    assert save_bundle(make_bundle(), signed, TRAINER).is_trusted
    assert load_bundle(signed, {TRAINER.public}).is_trusted
    assert not load_bundle(signed).is_trusted
    save_bundle(make_bundle(seed=1), unsigned)
    save_bundle(make_bundle(seed=1), strange, STRANGER)
    with pytest.raises(InvalidBundle, match="not signed"):
        load_bundle(unsigned, {TRAINER.public})
    with pytest.raises(InvalidBundle, match="not trusted"):
        load_bundle(strange, {TRAINER.public})
    shutil.copy(signed / SIGNATURE_NAME, unsigned)
    with pytest.raises(InvalidBundle, match="changed after it was signed"):
        load_bundle(unsigned, {TRAINER.public})
    shutil.copy(unsigned / WEIGHTS_NAME, signed)
    with pytest.raises(InvalidBundle, match="another bundle"):
        load_bundle(signed, {TRAINER.public})


@pytest.mark.parametrize("text", [b"", b"{}", b"\xff", b"[" * 5000, b'{"key": "x", "signature": "y"}'])
def test_a_damaged_signature_is_refused(tmp_path: Path, text: bytes) -> None:
    """With one error, whatever the file contains."""
    save_bundle(make_bundle(), tmp_path / "bundle", TRAINER)
    (tmp_path / "bundle" / SIGNATURE_NAME).write_bytes(text)
    with pytest.raises(InvalidBundle):
        load_bundle(tmp_path / "bundle", {TRAINER.public})


def test_a_white_space_more_is_a_change(tmp_path: Path) -> None:
    """The signature covers every byte of the manifest."""
    save_bundle(make_bundle(), tmp_path / "bundle", TRAINER)
    with (tmp_path / "bundle" / MANIFEST_NAME).open("ab") as manifest:
        manifest.write(b"\n")
    with pytest.raises(InvalidBundle, match="changed"):
        load_bundle(tmp_path / "bundle", {TRAINER.public})


def dated(year: int, is_trusted: bool = True) -> Bundle:
    bundle = make_bundle()
    provenance = msgspec.structs.replace(bundle.manifest.provenance, created_at=f"{year}-01-01T00:00:00+00:00")
    return msgspec.structs.replace(bundle, manifest=msgspec.structs.replace(bundle.manifest, provenance=provenance), is_trusted=is_trusted)


def test_a_trusted_bundle_gives_way_to_newer_trusted_ones_only() -> None:
    """Without trust, any bundle may follow."""
    dated(2026).check_successor(dated(2026))
    dated(2026).check_successor(dated(2027))
    dated(2026, is_trusted=False).check_successor(dated(2020, is_trusted=False))
    with pytest.raises(InvalidBundle, match="newer"):
        dated(2026).check_successor(dated(2025))
    with pytest.raises(InvalidBundle, match="trusted"):
        dated(2026).check_successor(dated(2027, is_trusted=False))
