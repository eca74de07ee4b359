"""`drlctl doctor` tries the installed features."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from drlctl.workflows import doctor
from drlctl.workflows.feature_trials import TRIALS
from tests.support.gpu import StandInGpu

TOKENIZERS_OF_ANOTHER_KIND = '__version__ = "1.0"'
PYAV_WITHOUT_READING = """
import av

write = av.open
av.open = lambda file, mode, **options: write(file, mode) if mode == "w" else write(other=1)
"""


def test_each_extra_for_users_has_a_trial() -> None:
    project = tomllib.loads((Path(__file__).parents[3] / "pyproject.toml").read_text())["project"]
    extras = project["optional-dependencies"].keys() - {"dev", "docs", "ci"}
    assert {trial.extra for trial in TRIALS} == {"", *extras}


@pytest.mark.long
def test_all_installed_features_work() -> None:
    checks = {check.name: check for check in doctor.examine()}
    assert [check for check in checks.values() if check.verdict == "fail"] == []
    assert "tokenize a text" in checks["packages"].detail
    assert "can decode a video" in checks["extra video"].detail
    assert not [name for name in checks if "scenario" in name]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("extra", "module", "code", "problem"),
    [
        ("", "tokenizers", TOKENIZERS_OF_ANOTHER_KIND, "cannot tokenize a text"),
        ("video", "sitecustomize", PYAV_WITHOUT_READING, "cannot decode a video: TypeError"),
        ("video", "av", "import os; os.kill(os.getpid(), 9)", "crashed"),
    ],
    ids=["text", "video", "crash"],
)
def test_an_installed_feature_that_does_not_work_fails(
    extra: str,
    module: str,
    code: str,
    problem: str,
    *,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    (tmp_path / f"{module}.py").write_text(code)
    monkeypatch.setenv("PYTHONPATH", str(tmp_path))
    monkeypatch.setattr(doctor, "TRIALS", [trial for trial in TRIALS if trial.extra == extra])

    [failed] = [check for check in doctor.examine() if check.verdict == "fail"]
    assert problem in failed.detail
    assert f"drlctl doctor --install {extra}".strip() in failed.fix


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "cuda", "tensorrt"),
    [
        ({}, "ok", "ok"),
        ({"has_tensorrt": False}, "ok", "warn"),
        ({"has_driver": False}, "fail", "warn"),
        ({"run_error": "CUDNN failure 1001: CUDNN_STATUS_NOT_INITIALIZED"}, "fail", "warn"),
    ],
)
def test_each_accelerator_is_started(
    settings: dict[str, object],
    cuda: str,
    tensorrt: str,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    monkeypatch.setattr(doctor, "TRIALS", [])
    gpu = StandInGpu(tmp_path, monkeypatch)
    gpu.install()
    gpu.change(**settings)

    checks = {check.name: check for check in doctor.examine()}
    assert checks["provider cuda"].verdict == cuda
    assert checks["provider tensorrt"].verdict == tensorrt
    assert ("cannot start" in checks["provider cuda"].detail) == (cuda == "fail")
