"""Fixtures and scheduling for all tests."""

from __future__ import annotations

import functools
import gc
import logging
import os
import re
import signal
import subprocess
import sys
import tempfile
from collections.abc import Generator, Sequence
from pathlib import Path

import pytest
from hypothesis import settings

from drlctl.runtime.host.steal import StealMeter, is_disturbed
from tests.support.models.cache import built_model

# So that only the first process compiles this project.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False
SCRATCH = tempfile.TemporaryDirectory(prefix="drlctl-tests-")
# So that tests neither see nor change the user's own models, site and keys.
os.environ["XDG_DATA_HOME"] = SCRATCH.name
for variable in ("DRLCTL_MODELS", "DRLCTL_SITE", "DRLCTL_MACHINE", "DRLCTL_KEYS", "DRLCTL_TOKEN"):
    os.environ.pop(variable, None)
# DRLCTL_CACHE also moves the models and the site into the cache. To share only the cache, tests
# reach it through a symbolic link in XDG_CACHE_HOME.
if user_cache := os.environ.pop("DRLCTL_CACHE", None):
    os.environ["XDG_CACHE_HOME"] = tempfile.mkdtemp(dir=SCRATCH.name)
    Path(user_cache).mkdir(parents=True, exist_ok=True)
    Path(os.environ["XDG_CACHE_HOME"], "drlctl").symlink_to(Path(user_cache).resolve())
# An agent without a logger would leave a temporary folder behind.
os.environ["SB3_LOGDIR"] = SCRATCH.name
# An installation exposes only drlctl, but child processes import the networks and policies of tests
# too.
os.environ["PYTHONPATH"] = os.pathsep.join(
    filter(None, [os.environ.get("PYTHONPATH"), str(Path(__file__).parents[1])])
)
# Hypothesis's profile for CI has fixed seeds and no time limit per example, so a test does the same
# on every host.
settings.load_profile("ci")
settings.register_profile("quick", max_examples=10)

MAX_REPEATS = 2
START_PROCESS = subprocess.Popen.__init__
STARTS_A_NODE = re.compile(r"-m drlctl(\.\S+ --config| (serve|join) .*--exit-with-parent)")
STEAL = pytest.StashKey[StealMeter]()


def pytest_configure() -> None:
    """Restore the handler of SIGINT, which shells ignore for background jobs, and test processes
    would inherit that.
    """
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_unconfigure() -> None:
    """Remove the models that tests have added."""
    SCRATCH.cleanup()


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Hide the imported modules from the garbage collector, which would search their millions of
    objects again and again.
    """
    gc.disable()
    try:
        return (yield)
    finally:
        gc.freeze()
        gc.set_threshold(100_000)
        gc.enable()


def pytest_itemcollected(item: pytest.Item) -> None:
    """Add what follows from a test's markers.

    Tests of one group run in one process, one after the other.
    """
    if item.get_closest_marker("timed"):
        item.add_marker(pytest.mark.live)
        item.add_marker(pytest.mark.xdist_group("timed"))
    if item.get_closest_marker("live"):
        item.add_marker(
            pytest.mark.flaky(
                reruns=MAX_REPEATS, condition=lambda: is_disturbed(item.stash[STEAL].fraction())
            )
        )
    needs_tiny_model = "tiny_cache" in getattr(item, "fixturenames", ())
    if needs_tiny_model:
        item.add_marker(pytest.mark.xdist_group("tiny_cache"))  # so that it is built once
    if needs_model(item) or needs_tiny_model or item.get_closest_marker("long"):
        item.add_marker(pytest.mark.slow)
    if not item.get_closest_marker("xdist_group"):
        item.add_marker(pytest.mark.xdist_group(item.nodeid.partition("::")[0]))


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start the long groups first, so that all processes finish at about the same time.

    The process with the timed tests builds the model. Meanwhile the others run the slow groups that
    do not need it.
    """
    with_model = {group_of(item) for item in items if needs_model(item)}
    with_quick = {group_of(item) for item in items if not item.get_closest_marker("slow")}

    def turn(item: pytest.Item) -> int:
        group = group_of(item)
        if group == "timed":
            return 0
        if group in with_model:
            return 2
        return 3 if group in with_quick else 1

    items.sort(key=turn)


def group_of(item: pytest.Item) -> str:
    """The name of a test's group."""
    return next(item.iter_markers("xdist_group")).args[0]


def needs_model(item: pytest.Item) -> bool:
    """Whether a test needs the built `digits-cnn`. Nodes serve it by default."""
    return (
        "digits_model" in getattr(item, "fixturenames", ())
        or item.get_closest_marker("live") is not None
    )


@pytest.hookimpl(wrapper=True, tryfirst=True)
def pytest_runtest_protocol(item: pytest.Item) -> Generator[None, object, object]:
    """Build the model before the test's timeout begins.

    Fail a test that starts nodes without the marker `live`. Hide this host's steal time from tests
    without it, because drlctl would repeat their simulated measurements.

    Skip `os.fsync` in this process, because no test cuts the power. The tests of `runtime/storage`
    keep it.
    """
    if needs_model(item):
        built_model()
    with pytest.MonkeyPatch.context() as patch:
        if not item.get_closest_marker("live"):
            patch.setattr(subprocess.Popen, "__init__", start_no_node)
            patch.setattr(StealMeter, "fraction", lambda _meter: None)
        if item.path.parent.name != "storage":
            patch.setattr(os, "fsync", lambda _descriptor: None)
        return (yield)


def start_no_node(
    process: subprocess.Popen[bytes], args: Sequence[str], *others: object, **options: object
) -> None:
    """Start any process but a node or a controller."""
    if STARTS_A_NODE.search(" ".join(map(str, args))):
        pytest.fail(
            "this test starts a node or a controller, so it needs @pytest.mark.live or"
            f" @pytest.mark.timed: {args}"
        )
    START_PROCESS(process, args, *others, **options)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_setup(item: pytest.Item) -> None:
    """Measure the steal time during each attempt at a live test."""
    if item.get_closest_marker("live"):
        item.stash[STEAL] = StealMeter()


@pytest.fixture(autouse=True)
def _logging_stays_on() -> Generator[None]:
    """Benchmarks and the scorecard turn it off for their whole process."""
    yield
    if logging.root.manager.disable:
        logging.disable(logging.NOTSET)  # this visits each of torch's hundreds of loggers


@pytest.fixture(scope="session", autouse=True)
def _operators_are_parsed_once() -> None:
    """torch's exporter parses and registers all its operators for every export, which takes longer
    than exporting a small network.
    """
    if "torch" in sys.modules:
        from onnxscript import TracedOnnxFunction
        from torch.onnx._internal.exporter._registration import ONNXRegistry

        TracedOnnxFunction.function_ir = property(
            functools.cache(TracedOnnxFunction.function_ir.fget)
        )
        ONNXRegistry.from_torchlib = staticmethod(functools.cache(ONNXRegistry.from_torchlib))


@pytest.fixture(scope="session")
def digits_model() -> Path:
    """Directory of the built `digits-cnn`."""
    return built_model()
