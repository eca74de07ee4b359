"""Fixtures and scheduling for all tests."""

from __future__ import annotations

import os
import signal
import tempfile
from pathlib import Path

import pytest
from _pytest.runner import runtestprotocol
from hypothesis import settings
from xdist.remote import Producer
from xdist.scheduler import LoadScopeScheduling

from drlctl.runtime.host.steal import StealMeter, is_disturbed
from drlctl.runtime.models.build import ensure_model

os.environ.pop("PYTHONDONTWRITEBYTECODE", None)  # so that only the first process that tests start compiles this project
DATA_HOME = tempfile.TemporaryDirectory(prefix="drlctl-tests-")
os.environ["XDG_DATA_HOME"] = DATA_HOME.name  # so that tests neither see nor change the user's own models
os.environ.pop("DRLCTL_MODELS", None)
settings.register_profile("any host", deadline=None)
settings.load_profile("any host")  # no time limit per example, because other load on the host can slow it down

TIMED = (
    "conformance/test_systems",
    "drlctl/serving/test_daemon",
    "drlctl/system/test_client",
    "drlctl/system/test_own_models",
    "drlctl/system/test_right_answers",
    "drlctl/system/test_up",
    "envs/live/test_system",
    "envs/test_live_loading",
    "runtime/node/test_live",
)
"""Parts of the ids of tests with time limits for nodes or daemons.  They run one at a time."""
LIVE = (
    *TIMED,
    "drlctl/workflows/jobs/test_fit",
    "drlctl/workflows/jobs/test_jobs_live",
    "drlctl/workflows/studies/test_levels",
    "drlctl/workflows/test_pipeline",
    "drlctl/workflows/profiles/test_remote",
    "envs/live/test_training_job",
    "runtime/training/test_live",
)
"""Parts of the ids of tests that can fail because of steal time, and are then repeated."""
MAX_ATTEMPTS = 3
ATTEMPTS = "attempts"
TIMED_SCOPE = "timed"
SHARING = "runtime/training/test_live"
"""Part of the ids of tests that share one set of nodes."""


def pytest_configure() -> None:
    """Restore the handler of SIGINT, which shells ignore for background jobs, and test processes would inherit that."""
    if signal.getsignal(signal.SIGINT) is signal.SIG_IGN:
        signal.signal(signal.SIGINT, signal.default_int_handler)


def pytest_unconfigure() -> None:
    """Remove the models that tests have added."""
    DATA_HOME.cleanup()


def pytest_collection_finish(session: pytest.Session) -> None:
    """Build the model before the first test, because this takes a minute or more and tests have timeouts."""
    if not session.config.option.collectonly and any("digits_model" in getattr(item, "fixturenames", ()) for item in session.items):
        ensure_model("digits-cnn")


def pytest_collection_modifyitems(items: list[pytest.Item]) -> None:
    """Start the slow scopes first, so that the two processes finish at about the same time."""
    slow = {scope_of(item.nodeid) for item in items if item.get_closest_marker("slow")} - {TIMED_SCOPE}
    items.sort(key=lambda item: (scope_of(item.nodeid) != TIMED_SCOPE, scope_of(item.nodeid) not in slow))


def scope_of(nodeid: str) -> str:
    """The group of tests that runs in one process: tests with time limits, tests that share nodes, or the tests of one file."""
    if any(part in nodeid for part in TIMED):
        return TIMED_SCOPE
    return SHARING if SHARING in nodeid else nodeid.partition("::")[0]


class ByScope(LoadScopeScheduling):
    """Distributes tests by `scope_of`.  xdist's own groups change node ids, which pytest 9.2 does not allow."""

    def _split_scope(self, nodeid: str) -> str:
        return scope_of(nodeid)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: Producer) -> ByScope:
    """Use `ByScope` in the order of `pytest_collection_modifyitems`."""
    config.option.loadscopereorder = False
    return ByScope(config, log)


@pytest.hookimpl(tryfirst=True)
def pytest_runtest_protocol(item: pytest.Function, nextitem: pytest.Item | None) -> bool | None:
    """Repeat a failed live test if there was much steal time."""
    if not any(part in item.nodeid for part in LIVE):
        return None
    item.ihook.pytest_runtest_logstart(nodeid=item.nodeid, location=item.location)
    for attempt in range(1, MAX_ATTEMPTS + 1):
        meter = StealMeter()
        reports = runtestprotocol(item, nextitem=nextitem, log=False)
        if attempt == MAX_ATTEMPTS or not (any(report.failed for report in reports) and is_disturbed(meter.fraction())):
            break
        item._initrequest()  # reset the fixtures
    for report in reports:
        report.user_properties.append((ATTEMPTS, attempt))
        item.ihook.pytest_runtest_logreport(report=report)
    item.ihook.pytest_runtest_logfinish(nodeid=item.nodeid, location=item.location)
    return True


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """Print the tests that passed only after a repetition."""
    for report in terminalreporter.stats.get("passed", []):
        if dict(report.user_properties).get(ATTEMPTS, 1) > 1:
            terminalreporter.write_line(f"repeated because of steal time: {report.nodeid}")


@pytest.fixture(scope="session")
def digits_model() -> Path:
    """Directory of the built `digits-cnn`."""
    return ensure_model("digits-cnn")
