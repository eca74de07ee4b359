"""A live site answers its HTTP traffic with a cascade."""

from __future__ import annotations

import itertools
import json
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from drlctl.operate.local_site import find_free_port
from tests.support.live.cli import RunHere
from tests.support.live.processes import ENVIRONMENT, page, until, up
from tests.support.models.colour_classifier import PALETTE, draw_photo, write_classifier

pytestmark = [pytest.mark.live, pytest.mark.long]

LIMIT_S = 60.0


def test_a_cascade_keeps_its_target(
    tmp_path: Path, run_here: RunHere, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("DRLCTL_MODELS", str(tmp_path / "models"))
    monkeypatch.setitem(ENVIRONMENT, "DRLCTL_MODELS", str(tmp_path / "models"))
    file = write_classifier(tmp_path)
    options = ("--samples", "samples", "--variants", "fp32,fp32-32", "--preprocess", "0-1")
    added = run_here("models", "add", str(file), *options, cwd=tmp_path)
    assert added.returncode == 0, added.stderr
    http = f"127.0.0.1:{find_free_port()}"
    seeds = itertools.count(100)

    def infer(query: str = "") -> tuple[bool, Any]:
        """Whether the prediction is right, and how it was made."""
        seed = next(seeds)
        request = urllib.request.Request(
            f"http://{http}/v2/models/net/infer?{query}", draw_photo(seed, seed % len(PALETTE))
        )
        status, text = page(request)
        assert status == 200, text
        response = json.loads(text)
        return response["prediction"] == str(seed % len(PALETTE)), response["parameters"]

    with up(tmp_path, "net", "--http", http, "--set", "lossy.agreement=0.995"):
        until(lambda: infer()[1]["produced_by"] == "fp32-32, cascade", LIMIT_S)

        responses = [infer() for _ in range(60)]
        assert sum(is_correct for is_correct, _ in responses) >= 58
        assert any(not parameters["exact"] for _, parameters in responses)
        assert all(infer("exact=true")[1]["exact"] for _ in range(10))
