"""The tests use the user's cache, but not the user's models, site or keys."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from tests.support.live.processes import ENVIRONMENT

PRINT_FOLDERS = """
import tests.conftest
from drlctl.runtime.keys.keyring import get_keys_dir
from drlctl.runtime.storage.files import get_cache_dir, get_machine_dir, get_models_dir
from drlctl.site.folder import get_lasting_site_dir

for get in get_cache_dir, get_models_dir, get_lasting_site_dir, get_machine_dir, get_keys_dir:
    print(get().resolve())
"""


@pytest.mark.slow
def test_only_the_cache_is_shared_with_the_user(tmp_path: Path) -> None:
    names = ("CACHE", "MODELS", "SITE", "MACHINE", "KEYS")
    user_folders = {f"DRLCTL_{name}": str(tmp_path / name) for name in names}

    printed = subprocess.check_output(
        [sys.executable, "-c", PRINT_FOLDERS], env=ENVIRONMENT | user_folders, text=True
    )

    cache, *others = map(Path, printed.splitlines())
    assert cache == tmp_path / "CACHE"
    assert [folder for folder in others if folder.is_relative_to(tmp_path)] == []
