"""The folder of a training run, from which an interrupted run can be resumed.

It is updated at every evaluation:

    run.json          the arguments of `train`
    curve.jsonl       the learning curve: one line per evaluation on held-out episodes
    checkpoint.zip    the agent in stable-baselines3's format; taus.zip is the agent that learns tau
    bundle/           the best network so far, deployable (agents/learned/bundle.py)
    tensorboard/      the log for TensorBoard, if it was asked for

A checkpoint is a pickle, so loading it can run code. Only `train(..., resume=True)` does.
"""

from __future__ import annotations

import os
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import Any

import msgspec

from drlctl.agents.training.configs import Algorithm, DQNConfig, PPOConfig
from drlctl.envs.lossy import DEFAULT_CODECS
from drlctl.envs.migrations import migrate_scenario
from drlctl.envs.scenario import Scenario, decode_scenario, redact_scenario
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.storage.files import read_json, write_atomically, write_json

RUN_NAME = "run.json"
CURVE_NAME = "curve.jsonl"
CHECKPOINT_NAME = "checkpoint.zip"
TAUS_NAME = "taus.zip"
BUNDLE_NAME = "bundle"
UNUSED_KEYS = ("name", "description", "evaluation", "site", "other_models", "fixed_keys")
"""The keys of a scenario that no training reads."""


class RunRequest(msgspec.Struct, frozen=True, kw_only=True):
    """The arguments of a training run."""

    scenario: Scenario
    algo: Algorithm
    seed: int
    timesteps: int
    num_envs: int
    config: PPOConfig | DQNConfig
    fine_tune: bool


class CurvePoint(msgspec.Struct, frozen=True, kw_only=True):
    """One evaluation during training."""

    timesteps: int
    seconds: float
    """Training time so far, without evaluations."""
    learned_cost: float
    """Mean cost per request on the held-out episodes."""
    heuristic_cost: float
    """The queue price's mean cost per request on the same episodes."""
    is_best: bool
    """Whether this network became the bundle."""


def read_curve(path: Path) -> list[CurvePoint]:
    """Read a curve.jsonl up to its first incomplete line. A missing file has no points."""
    if not path.exists():
        return []

    points: list[CurvePoint] = []
    for line in path.read_bytes().splitlines():
        try:
            points.append(msgspec.json.decode(line, type=CurvePoint))
        except msgspec.MsgspecError, UnicodeDecodeError:
            break
    return points


def began_with_hard_deadlines(path: Path) -> bool:
    """Whether a run.json exists, and its scenario has no soft SLO. Raises InvalidInput."""
    if not path.exists():
        return False
    stored = read_json(path, dict[str, Any], "the arguments of a training")
    return not _decode_stored_scenario(stored, path).workload.soft_slo


def _decode_stored_scenario(stored: dict[str, Any], path: Path) -> Scenario:
    tables = migrate_scenario(stored.get("scenario", {}))
    tables.pop("fixed_keys", None)  # they no longer matter, because the scenario is stretched
    return decode_scenario(tables, str(path))


def _decode_config(stored: object, kind: type[PPOConfig | DQNConfig], path: Path) -> object:
    try:
        return msgspec.convert(stored, kind)
    except msgspec.ValidationError as exc:
        raise InvalidInput(f"{path} has invalid hyperparameters: {exc}") from exc


def _list_settings(arguments: dict[str, Any]) -> dict[str, Any]:
    """Dotted key -> value, for the fields of a RunRequest that affect the training."""
    scenario = redact_scenario(arguments["scenario"])
    tables = msgspec.json.decode(msgspec.json.encode(scenario))
    unused = UNUSED_KEYS if scenario.job is not None else (*UNUSED_KEYS, "fit")
    used = {key: value for key, value in tables.items() if key not in unused}
    others = {name: value for name, value in arguments.items() if name != "scenario"}
    return dict(_flatten(msgspec.json.decode(msgspec.json.encode(others)) | {"scenario": used}))


def _flatten(tables: dict[str, Any], prefix: str = "") -> Iterator[tuple[str, Any]]:
    for key, value in tables.items():
        if isinstance(value, dict):
            yield from _flatten(value, f"{prefix}{key}.")
        else:
            yield prefix + key, value


class TrainingFolder:
    """Reads and writes the folder's files. Raises OSError when that fails."""

    def __init__(self, path: Path) -> None:
        self.path = path
        self.bundle_path = path / BUNDLE_NAME
        path.mkdir(parents=True, exist_ok=True)

    def can_resume(self, name: str) -> bool:
        """Whether there is a checkpoint of this name, and a bundle."""
        return (self.path / name).exists() and self.bundle_path.exists()

    def check_same(self, request: RunRequest) -> None:
        """Raise InvalidInput if the folder's run began with settings that train differently."""
        path = self.path / RUN_NAME
        stored = read_json(path, dict[str, Any], "the arguments of a training")
        # Decode the settings, so that absent keys compare as their defaults.
        stored["scenario"] = _decode_stored_scenario(stored, path)
        if stored.get("algo") == request.algo:
            stored["config"] = _decode_config(stored.get("config"), type(request.config), path)

        before = _list_settings(stored)
        now = _list_settings(msgspec.structs.asdict(request))
        if request.scenario.codecs == DEFAULT_CODECS:  # a later version may have other ones
            before["scenario.codecs"] = now["scenario.codecs"]
        changed = [key for key in now | before if before.get(key) != now.get(key)]
        if changed:
            key = changed[0]
            others = f" ({len(changed) - 1} more settings differ)" if changed[1:] else ""
            raise InvalidInput(
                f"cannot resume {self.path}: it began with {key.removeprefix('scenario.')} ="
                f" {before.get(key)!r}, got {now.get(key)!r}{others}; repeat the settings in"
                f" {RUN_NAME}, or train without --resume"
            )

    def begin(self, request: RunRequest) -> None:
        """Start a new run: write its arguments, and delete an older run's curve and checkpoints."""
        for name in (CURVE_NAME, CHECKPOINT_NAME, TAUS_NAME):
            (self.path / name).unlink(missing_ok=True)
        kept = msgspec.structs.replace(request, scenario=redact_scenario(request.scenario))
        write_json(self.path / RUN_NAME, kept)

    @contextmanager
    def replace_checkpoint(self, name: str) -> Iterator[Path]:
        """A path to write to, whose file then replaces the checkpoint atomically."""
        temporary = self.path / f".new-{name}"
        yield temporary
        os.replace(temporary, self.path / name)

    def append(self, point: CurvePoint) -> None:
        """Add a line to the curve."""
        with (self.path / CURVE_NAME).open("ab") as file:
            file.write(msgspec.json.encode(point) + b"\n")

    def rewind_curve(self, timesteps: int) -> list[CurvePoint]:
        """Truncate the curve to the points up to `timesteps`, and return them."""
        path = self.path / CURVE_NAME
        points = [point for point in read_curve(path) if point.timesteps <= timesteps]
        write_atomically(path, b"".join(msgspec.json.encode(point) + b"\n" for point in points))
        return points
