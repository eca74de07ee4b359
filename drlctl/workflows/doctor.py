"""Checks of this machine for `drlctl doctor`.

They change nothing, except that a missing cache folder is created.
"""

from __future__ import annotations

import os
import platform
import tempfile
import time
from collections import Counter
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing
from typing import Literal

import msgspec
import psutil

from drlctl.runtime.artifacts.manifest import MANIFEST_NAME, load_manifest
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.host.advice import quote
from drlctl.runtime.host.extras import list_requirements
from drlctl.runtime.host.limits import count_usable_processors, read_free_memory_bytes
from drlctl.runtime.host.software import find_version
from drlctl.runtime.messages import Ping
from drlctl.runtime.models.folders import KEY_DIGITS
from drlctl.runtime.storage.files import get_cache_dir, get_models_dir
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.sockets import Context, Poller
from drlctl.workflows.feature_trials import TRIALS, run_trials

Verdict = Literal["ok", "warn", "fail"]

THREAD_VARIABLES = ("OMP_NUM_THREADS", "OPENBLAS_NUM_THREADS", "MKL_NUM_THREADS")
USUAL_EXTRAS = ("", "site", "train", "report")
"""The README's commands need these, so they have a row even if they are not installed."""
NUM_PARALLEL_TRIALS = 2
"""Each may load torch, which takes 0.5 GB."""

NUM_ECHOES = 200
ECHO_TIMEOUT_S = 2.0
MIN_CORES = 2
MIN_FREE_BYTES = 2 * 1024**3
"""Least free memory. The demo's four processes and the training take about half of this."""


class Check(msgspec.Struct, frozen=True, kw_only=True):
    """The result of one check."""

    name: str
    verdict: Verdict
    detail: str
    fix: str = ""


def examine() -> list[Check]:
    """Run all checks. `fail`: something installed does not work; `warn`: something is lacking."""
    return [
        _check_python(),
        *_check_features(),
        *_check_inference(),
        _check_cores(),
        _check_threads(),
        _check_memory(),
        _check_loopback(),
        _check_cache(),
        _check_models(),
    ]


def is_fit(checks: list[Check]) -> bool:
    """Whether no check failed."""
    return all(check.verdict != "fail" for check in checks)


def _check_python() -> Check:
    version = find_version("drlctl") or "not installed"
    detail = (
        f"Python {platform.python_version()} on {platform.system()} {platform.machine()}, drlctl"
        f" {version}"
    )
    return Check(name="python", verdict="ok", detail=detail)


def _check_features() -> list[Check]:
    extras = dict.fromkeys(trial.extra for trial in TRIALS)
    with ThreadPoolExecutor(NUM_PARALLEL_TRIALS) as pool:
        return [check for check in pool.map(_check_packages, extras) if check]


def _check_packages(extra: str) -> Check | None:
    """Try the packages of an extra, or with "" those that drlctl always needs.

    The result is None for an unusual extra that is not installed.
    """
    # ONNX Runtime also comes under other names.
    found = {name: find_version(name) for name in list_requirements(extra) if name != "onnxruntime"}
    versions = ", ".join(f"{name} {number or 'MISSING'}" for name, number in found.items())
    name = f"extra {extra}" if extra else "packages"
    install = f"`drlctl doctor {quote('--install', extra)}`"
    if not all(found.values()):
        missing = Check(
            name=name, verdict="warn" if extra else "fail", detail=versions, fix=f"run {install}"
        )
        return missing if extra in USUAL_EXTRAS else None

    if problem := run_trials(extra):
        fix = f"{install} installs supported versions; if you have those, reinstall them"
        return Check(name=name, verdict="fail", detail=f"{problem} ({versions})", fix=fix)
    actions = ", ".join(trial.action for trial in TRIALS if trial.extra == extra)
    return Check(name=name, verdict="ok", detail=f"can {actions} ({versions})")


def _check_inference() -> list[Check]:
    """Import ONNX Runtime, and start its accelerators.

    Several packages contain it, each with other execution providers.
    """
    try:
        import onnxruntime as ort
    except ImportError as exc:
        detail = f"cannot import onnxruntime: {exc}"
        return [
            Check(
                name="inference", verdict="fail", detail=detail, fix="run `drlctl doctor --install`"
            )
        ]

    from drlctl.runtime.inference.accelerators import (
        find_start_error,
        has_provider,
        try_accelerators,
    )

    errors = try_accelerators()
    if has_provider("tensorrt"):
        errors["tensorrt"] = find_start_error("tensorrt")
    return [
        Check(name="inference", verdict="ok", detail=f"ONNX Runtime {ort.__version__}"),
        *(_judge_accelerator(provider, error) for provider, error in errors.items()),
    ]


def _judge_accelerator(provider: str, error: str) -> Check:
    name = f"provider {provider}"
    if not error:
        return Check(name=name, verdict="ok", detail="can compute a convolution")
    if provider == "tensorrt":  # the package for GPUs always lists it, and lacks its libraries
        fix = "only `--provider tensorrt` needs it; for that, install NVIDIA's TensorRT"
        return Check(name=name, verdict="warn", detail=error, fix=fix)

    fix = (
        "install the driver and libraries for this version of ONNX Runtime, and let this user open"
        " the device; until then, nodes compute without it"
    )
    return Check(name=name, verdict="fail", detail=error, fix=fix)


def _check_cores() -> Check:
    usable = count_usable_processors()
    load = f", load {os.getloadavg()[0]:.1f}" if hasattr(os, "getloadavg") else ""
    few = usable < MIN_CORES
    if few:
        fix = (
            "device, edge and cloud share one core, so emulated tiers are slower than they should"
            " be"
        )
    else:
        fix = ""

    return Check(
        name="cores", verdict="warn" if few else "ok", detail=f"{usable:g} usable{load}", fix=fix
    )


def _check_threads() -> Check:
    found = {name: os.environ[name] for name in THREAD_VARIABLES if name in os.environ}
    many = any(value != "1" for value in found.values())
    detail = (
        ", ".join(f"{name}={value}" for name, value in found.items())
        or "one per process (drlctl's default)"
    )
    if many:
        fix = "unset them: with more threads than cores, all processes are several times slower"
    else:
        fix = ""
    return Check(name="threads", verdict="warn" if many else "ok", detail=detail, fix=fix)


def _check_memory() -> Check:
    free = read_free_memory_bytes()
    low = free < MIN_FREE_BYTES
    return Check(
        name="memory",
        verdict="warn" if low else "ok",
        detail=f"{free / 1024**3:.1f} GiB available",
        fix="close other programs: the demo needs 2 GiB" if low else "",
    )


def _check_loopback() -> Check:
    try:
        seconds = sorted(_echo(NUM_ECHOES))
    except (DrlctlError, OSError) as exc:
        return Check(
            name="loopback",
            verdict="fail",
            detail=f"ZeroMQ over 127.0.0.1 does not work: {exc}",
            fix="allow TCP on the loopback interface",
        )

    detail = (
        f"ZeroMQ echo over 127.0.0.1: median {seconds[len(seconds) // 2] * 1e6:.0f} us, worst"
        f" {seconds[-1] * 1e6:.0f} us"
    )
    return Check(name="loopback", verdict="ok", detail=detail)


def _echo(count: int) -> list[float]:
    """Seconds of `count` round trips between two sockets of this process."""
    seconds = []
    with (
        Context() as context,
        closing(context.open_router()) as router,
        closing(context.open_dealer(router.address)) as dealer,
    ):
        here = Poller([dealer])
        there = Poller([router])
        for sequence in range(count):
            started_s = time.perf_counter()
            until_s = started_s + ECHO_TIMEOUT_S
            while (
                not dealer.send(to_frames(Ping(sequence=sequence)))
                and time.perf_counter() < until_s
            ):
                there.wait(0.01)  # not connected yet
            received = router.recv() if there.wait(ECHO_TIMEOUT_S) else None
            if received and router.send(*received) and here.wait(ECHO_TIMEOUT_S):
                response = dealer.recv()
            else:
                response = None
            if response is None or from_frames(response)[0] != Ping(sequence=sequence):
                raise OSError(f"echo {sequence} did not come back within {ECHO_TIMEOUT_S:g} s")
            seconds.append(time.perf_counter() - started_s)
    return seconds


def _check_cache() -> Check:
    try:
        folder = get_cache_dir()
        folder.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryFile(dir=folder):
            pass
    except (DrlctlError, OSError) as exc:
        return Check(
            name="cache",
            verdict="fail",
            detail=str(exc),
            fix="set DRLCTL_CACHE to a folder that can be written",
        )

    detail = f"{folder}, {psutil.disk_usage(str(folder)).free / 1024**3:.1f} GiB free"
    if folder.is_relative_to(tempfile.gettempdir()):
        fix = (
            "set DRLCTL_CACHE to a permanent folder: models in a temporary one are lost at a"
            " restart"
        )
        return Check(name="cache", verdict="warn", detail=detail, fix=fix)
    return Check(name="cache", verdict="ok", detail=detail)


def _check_models() -> Check:
    builds = Counter[str]()  # a model is there again for each change of its code or options
    # The folder of models may have a user's own files too.
    own = get_models_dir().glob(f"*-{'[0-9a-f]' * KEY_DIGITS}/{MANIFEST_NAME}")
    for path in sorted({*get_cache_dir().rglob(MANIFEST_NAME), *own}):
        try:
            manifest = load_manifest(path.parent)
        except DrlctlError as exc:
            return Check(
                name="models",
                verdict="warn",
                detail=str(exc),
                fix=f"remove {path.parent}; it is built again when needed",
            )
        builds[f"{manifest.model} ({', '.join(sorted(manifest.variants))})"] += 1

    if not builds:
        fix = (
            "none built yet: `drlctl demo` or `drlctl profile` builds what a scenario needs (extra"
            " train)"
        )
        return Check(name="models", verdict="warn", detail="none", fix=fix)

    detail = "; ".join(
        kind if count == 1 else f"{kind} in {count} builds" for kind, count in builds.items()
    )
    return Check(name="models", verdict="ok", detail=detail)
