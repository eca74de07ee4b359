"""Test of compression on Fashion-MNIST. It takes half an hour and runs only on request."""

from __future__ import annotations

import os
from pathlib import Path

import pytest

from tests.support.docs import run_example


@pytest.mark.slow
@pytest.mark.timeout(7200)
@pytest.mark.filterwarnings("default")
@pytest.mark.skipif(
    "DRLCTL_DATA" not in os.environ, reason="DRLCTL_DATA does not say where images/fashion_mnist is"
)
@pytest.mark.skipif(
    "DRLCTL_LONG_TESTS" not in os.environ, reason="takes half an hour; DRLCTL_LONG_TESTS=1 runs it"
)
def test_forms_and_variants_keep_their_accuracy(tmp_path: Path) -> None:
    """Accuracy is 91 % in fp32, and falls by at most 0.5 points in int8 and fp16, 1.5 with half the
    FLOPs and 2.5 with a quarter.
    """
    from benchmarks.models.compression import run

    run_example(
        "convert_data",
        "idx",
        f"{os.environ['DRLCTL_DATA']}/images/fashion_mnist",
        str(tmp_path / "images"),
    )
    found = run(str(tmp_path / "images"), tmp_path)
    full = found["dense"]["fp32"][-1]
    assert full >= 0.91
    assert found["dense"]["int8"][-1] >= full - 0.005
    assert found["dense"]["fp16"][-1] >= full - 0.005
    assert found["pruned"]["fp32"][-1] >= full - 0.015
    assert found["slim"]["fp32"][-1] >= full - 0.025
    assert found["dense"]["fp32"] == sorted(found["dense"]["fp32"])
