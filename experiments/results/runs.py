"""Run folders: `runs/<name>/`, one per evaluation, study or training job.

run.json                command, seeds, versions and time
scenario.toml           the scenario with all defaults
profile.json            measurements of the model and the nodes
records.jsonl           one line per request and policy; not in a simulated run
simulated.jsonl         the same policies and seeds in the simulator
episodes.csv            one line per policy, training seed and episode
sweep.json, value-N/    of a sweep: its values, and the run of each
traces.json             of a simulated run: the requests that the report plots
live/                   the run of the demo's live check
profiled/               of a site: the simulated run in its recorded scenario
arrivals-*, link-*      of a site: the traces that scenario.toml names
training/               the training of the learned policy, if it was trained in this run
                        (agents/training/folder.py)
jobs.json               the training jobs of `drlctl fit`, in order
rounds.jsonl, nodes/    of training jobs: one line per round, and the state of each node
summary.json            all figures
STUDY.json              the results of the studies `techniques`, `video` and `replay`, in place of
                        summary.json
tables/                 the numbers as CSV, and the tables as LaTeX
report.html, plots/     the report and its figures as PNG, PDF and SVG
"""

from __future__ import annotations

import contextlib
import platform
import re
import shlex
import sys
from collections.abc import Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import msgspec
import tomli_w

from drlctl.envs.scenario import Scenario, encode_scenario, read_scenario, redact_scenario
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.host.passwords import hide_in_argument
from drlctl.runtime.host.software import find_version
from drlctl.runtime.models.registry import is_unlabelled
from drlctl.runtime.profiling.reproduction import Reproduction
from drlctl.runtime.storage.files import hold_lock, read_json, write_atomically, write_json

_NAME = re.compile(r"[A-Za-z0-9][A-Za-z0-9._-]{0,99}")
_LOCK_NAME = ".lock"
JOBS_NAME = "jobs.json"
"""The file with the training jobs of a run."""
_PACKAGES = (
    "drlctl",
    "numpy",
    "msgspec",
    "pyzmq",
    "onnxruntime",
    "gymnasium",
    "torch",
    "stable-baselines3",
    "matplotlib",
)


class RunInfo(msgspec.Struct, frozen=True, kw_only=True):
    """The command, seeds, software versions and time of a run."""

    name: str
    command: str
    """The command line, quoted for a shell."""
    seed: int
    """The first of the run's seeds."""
    seeds: tuple[int, ...]
    created_at: str
    """ISO 8601, wall clock, UTC."""
    versions: dict[str, str]
    learned: str | None = None
    """The learned policy, which is compared with the others; None if all are heuristics."""
    reference: str | None = None
    """The policy with which the others are compared; None if that is the learned one."""
    best_heuristic: str | None = None
    """The heuristic that costs least in simulated episodes with other seeds.

    If it is None, the results of the run choose the best heuristic.
    """
    nodes: tuple[str, ...] = ()
    """Sentences about the site whose policy is evaluated; empty without one."""
    is_unlabelled: bool = False
    """Whether the full model's predictions stand in for labels."""
    reproduction: Reproduction | None = None
    """For a site, its simulation against its recording."""
    own_price: str = ""
    """The name of the user's function that prices requests; empty for the scenario's objective."""


class RunFolder:
    """The paths of a run's files."""

    def __init__(self, path: Path) -> None:
        """`path` need not exist: `create_run` creates it, `open_run` checks it."""
        self.path = path
        self.info = path / "run.json"
        self.scenario = path / "scenario.toml"
        self.profile = path / "profile.json"
        self.records = path / "records.jsonl"
        self.simulated = path / "simulated.jsonl"
        self.episodes = path / "episodes.csv"
        self.traces = path / "traces.json"
        self.live = path / "live"
        self.profiled = path / ("world" if (path / "world").is_dir() else "profiled")
        """A site's run in the simulator that was fitted to it. Version 0.3.0 named it `world`."""
        self.training = path / "training"
        self.rounds = path / "rounds.jsonl"
        self.nodes = path / "nodes"
        self.weights = path / "weights.safetensors"
        self.summary = path / "summary.json"
        self.tables = path / "tables"
        self.report = path / "report.html"
        self.plots = path / "plots"

    def load_info(self) -> RunInfo:
        """Read run.json. Raises InvalidInput if this is no run folder."""
        return read_json(
            self.info, RunInfo, "a run's description", fix=f"{self.path} is not a run folder"
        )

    def load_scenario(self) -> Scenario:
        """Read scenario.toml. Raises InvalidConfig."""
        return read_scenario(self.scenario)

    def save_scenario(self, scenario: Scenario) -> None:
        """Write scenario.toml, without the passwords of URLs. Raises OSError."""
        tables = encode_scenario(redact_scenario(scenario))
        write_atomically(self.scenario, tomli_w.dumps(_drop_none(tables)).encode())


def create_run(
    root: Path,
    scenario: Scenario | str,
    *,
    command: Sequence[str] = (),
    seeds: Sequence[int],
    learned: str | None = None,
    reference: str | None = None,
    name: str | None = None,
    now: datetime | None = None,
    nodes: Sequence[str] = (),
    reproduction: Reproduction | None = None,
    own_price: str = "",
) -> RunFolder:
    """Create a run folder below `root` with run.json and scenario.toml.

    `scenario` is the evaluated one, or only a name.

    The default command is that of this process. The default name has the scenario and the time.
    Raises InvalidInput for a name that exists or is not allowed, and for seeds that are missing or
    repeated; OSError if the folder cannot be written.
    """
    if not seeds or len(set(seeds)) != len(seeds):
        raise InvalidInput(f"a run needs at least one seed and no seed twice, got {list(seeds)}")
    now = now or datetime.now(UTC)
    subject = scenario if isinstance(scenario, str) else scenario.name
    folder = _claim(root, name, f"{_sanitise_name(subject)}-{now:%Y%m%d-%H%M%S}")
    words = command or [Path(sys.argv[0]).name.replace("__main__.py", "drlctl"), *sys.argv[1:]]
    info = RunInfo(
        name=folder.path.name,
        command=shlex.join(map(hide_in_argument, words)),
        seed=seeds[0],
        seeds=tuple(seeds),
        created_at=now.isoformat(timespec="seconds"),
        versions=collect_versions(),
        learned=learned,
        reference=reference,
        nodes=tuple(nodes),
        reproduction=reproduction,
        own_price=own_price,
        is_unlabelled=isinstance(scenario, Scenario) and is_unlabelled(scenario.model),
    )
    write_json(folder.info, info)
    if isinstance(scenario, Scenario):
        folder.save_scenario(scenario)
    return folder


def open_run(path: Path) -> RunFolder:
    """Open an existing run folder. Raises InvalidInput if it is none."""
    folder = RunFolder(path)
    folder.load_info()
    return folder


@contextlib.contextmanager
def lock_run(folder: RunFolder) -> Iterator[None]:
    """Lock the run's folder against other processes during the `with` block.

    The lock ends with the process at the latest.

    Raises InvalidInput if another process has locked it, OSError if the folder cannot be written.
    """
    with contextlib.ExitStack() as stack:
        try:
            stack.enter_context(hold_lock(folder.path / _LOCK_NAME, wait=False))
        except BlockingIOError:
            raise InvalidInput(
                f"another process uses {folder.path}: wait for its end, or stop it"
            ) from None
        yield


def collect_versions() -> dict[str, str]:
    """Versions of Python, the platform and the main installed packages."""
    versions = {"python": platform.python_version(), "platform": platform.platform()}
    for package in _PACKAGES:
        if version := find_version(package):
            versions[package] = version
    return versions


def _claim(root: Path, name: str | None, automatic: str) -> RunFolder:
    """Create the folder; its creation fails if another process was faster."""
    if name is not None and not _NAME.fullmatch(name):
        raise InvalidInput(
            "a run's name has letters, digits, '.', '_' and '-' and starts with a letter or digit,"
            f" got {name!r}"
        )

    root.mkdir(parents=True, exist_ok=True)
    for number in range(1, 1000):
        path = root / (name or (automatic if number == 1 else f"{automatic}-{number}"))
        try:
            path.mkdir()
        except FileExistsError:
            if name is not None:
                raise InvalidInput(f"run {path} exists; choose another name or remove it") from None
            continue
        return RunFolder(path)
    raise InvalidInput(f"{root} has 999 runs named {automatic}; choose a name for this one")


def _drop_none(data: Any) -> Any:
    """Plain data without the keys whose value is None, which TOML cannot express."""
    if isinstance(data, dict):
        return {key: _drop_none(value) for key, value in data.items() if value is not None}
    if isinstance(data, list | tuple):
        return [_drop_none(item) for item in data]
    return data


def _sanitise_name(text: str) -> str:
    return re.sub(r"[^A-Za-z0-9._-]+", "-", text).strip("-.")[:60] or "run"
