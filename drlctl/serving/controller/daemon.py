"""The controller daemon: sockets, signals and HTTP around `Supervisor`.

    one thread    poll > up to BATCH messages, each: decode, read or decide, answer > tell the devices of a change > poll
    SIGHUP        a worker thread loads and verifies the bundle; the loop swaps it in between two messages
    each second   that thread looks for a new bundle of the learner
    SIGTERM       reports not ready, answers queued messages, and stops when there are no more, or after the grace period
    again         stops at once

Signal handlers only set a flag and wake the loop.  Requests are not logged; they are recorded only for a learner.
"""

from __future__ import annotations

import contextlib
import gc
import logging
import os
import platform
import signal
import time
from collections.abc import Callable, Iterator, Sequence
from datetime import UTC, datetime
from pathlib import Path
from types import FrameType
from typing import Literal

import msgspec
import numpy as np

from drlctl.agents.policy import Policy
from drlctl.envs.cost.catalogue import decisions_digest
from drlctl.envs.cost.model import CostModel
from drlctl.runtime.errors import DrlctlError, InvalidBundle, InvalidConfig, MalformedMessage, OtherVersion
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.host.platforms import require_posix
from drlctl.runtime.host.software import SOFTWARE_VERSION
from drlctl.runtime.messages import (
    BundleFound,
    BundleQuery,
    ControllerReport,
    DeviceReport,
    Message,
    Observation,
    Ping,
    Pong,
    Refused,
    StatusQuery,
)
from drlctl.runtime.protocol.reports.other_versions import OtherVersions
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.compatibility import NOTICE
from drlctl.runtime.transport.frames import to_frames, unseal
from drlctl.runtime.transport.sockets import Context, Descriptor, Poller, Router, Waker, check_listen, is_wildcard
from drlctl.serving.controller.bundle_source import BundleSource
from drlctl.serving.controller.metrics import Metrics
from drlctl.serving.controller.page.routes import page_routes
from drlctl.serving.controller.recorder import CANDIDATE_NAME, Recorder
from drlctl.serving.controller.shares import TimeShares
from drlctl.serving.controller.supervisor import Sender, Supervisor
from drlctl.serving.decisions import LoadedPolicy
from drlctl.serving.drift import MAX_DRIFT
from drlctl.serving.fallback import load_cost_model
from drlctl.serving.http_status import PagesConfig
from drlctl.serving.systemd import notifying

log = logging.getLogger(__name__)

BATCH = 64
"""Messages that are answered before the loop checks signals and reloads."""
IDLE_S = 0.5
"""Longest time between two iterations of the loop."""
LIVE_S = 5.0
"""Time without an iteration after which the loop counts as hung: ten idle periods."""
QUIET_S = 0.5
"""While stopping: time without questions after which no more are expected.  It is long enough for a peer on a busy host."""
DRAIN_POLL_S = 0.02
CHECK_S = 1.0
"""Time between two looks for silent devices and for a learner's bundle."""
LOG_EVERY_S = 60.0
MAX_KEPT_BYTES = 4096
"""The observations of a report with more bytes for each are not kept, so that they cannot fill the memory.  A usual one has 1,000."""
REPORTED_DEVICES = 8
"""Most drifting or troubled devices that `drlctl status` is told about.  /status has all."""

Author = Literal["operator", "learner"]


class DaemonConfig(msgspec.Struct, frozen=True, kw_only=True, forbid_unknown_fields=True):
    """Configuration of a daemon."""

    bundle: Path
    listen: str = "tcp://127.0.0.1:*"
    http: str = "127.0.0.1:0"
    """HOST:PORT of the status pages; empty for none."""
    keys: Path | None = None
    """Folder of a keyring.  The daemon then answers only nodes whose keys are allowed there, as peers, and /status needs the token."""
    older: bool = False
    """Whether the first bundle may be older than one that was in use before.  Matters only with keys."""
    certificate: Path | None = None
    """PEM file with a certificate and its private key, for HTTPS."""
    insecure: bool = False
    """Whether `listen` and `http` may be addresses that other hosts can reach without keys."""
    cost_models: tuple[Path, ...] = ()
    """JSON files: cost models of other models than the bundle's, for which the queue price decides."""
    max_drift: float = MAX_DRIFT
    """Factor between measured and expected times from which the corrected queue price decides (drlctl/serving/drift.py)."""
    learning: Path | None = None
    """Folder that is shared with a learner (drlctl/serving/controller/recorder.py); None: nothing is recorded or learned."""
    grace_s: float = 10.0
    """Longest time from SIGTERM to the exit.  Source: a third of Kubernetes' termination grace period."""
    exit_with_parent: bool = False
    """Stop when stdin is closed, so that the daemon does not outlive its launcher."""

    def __post_init__(self) -> None:
        check_listen(self.listen, self.insecure, str(self.keys or ""))
        if not self.max_drift > 1:
            raise InvalidConfig(f"--max-drift must be a factor above 1, or inf for no limit, got {self.max_drift:g}")
        if self.http:
            self.pages()

    def pages(self) -> PagesConfig:
        """Address and protection of the status pages.  Raises InvalidConfig."""
        return PagesConfig(address=self.http, keys=self.keys, certificate=self.certificate, insecure=self.insecure)


class Daemon:
    """One controller process."""

    def __init__(self, config: DaemonConfig, make_policy: Callable[[CostModel], Policy] | None = None) -> None:
        """`make_policy`: makes a policy of the user's own, which decides with the cost model of `config.bundle`.

        Raises InvalidBundle or InvalidProfile before anything is bound.
        """
        if make_policy is not None and config.learning is not None:
            raise InvalidConfig("a learner improves a trained bundle: give either --policy or --learning")
        self._config = config
        self._page = ""
        self._source = BundleSource(config.bundle, config.learning, config.keys, config.older, make_policy)
        self.metrics = Metrics(self.ready)
        loaded = self._source.operators()
        others = [load_cost_model(path, self._source.signers()) for path in config.cost_models]
        self._recorder = Recorder(config.learning) if config.learning is not None else None
        self._supervisor = Supervisor(loaded, self.metrics, others, config.max_drift, self._recorder)
        self._catalogue = decisions_digest(loaded.cost_model.decisions)
        self._rollout = self._supervisor.rollout()
        """As the devices were last told."""
        self._sent_bundles: set[tuple[str, str]] = set()
        """Device and digest, since the last check."""
        self._other_versions = OtherVersions("the controller")
        self._shares = TimeShares()
        self._waker = Waker()
        self._loader = JobThread("reload", self._load_aside, self._waker.wake)
        self._reload_wanted = False
        self._logged_at_s = -LOG_EVERY_S
        self._last_reload: dict[str, str] | None = None
        self._stop_at_s: float | None = None
        self._ticked_at_s = self._heard_at_s = self._checked_at_s = time.monotonic()
        self._source.remember(loaded)

    def run(self, announce: Callable[[dict[str, object]], None]) -> int:
        """Serve until SIGTERM and return the exit code.  `announce` is called once, with the addresses."""
        require_posix()
        with contextlib.ExitStack() as stack:
            stack.callback(self._waker.close)
            stack.callback(self._loader.close)
            if self._recorder is not None:
                stack.callback(self._recorder.close)
            stack.enter_context(self._signals())
            page = page_routes(self._supervisor, self.ready)
            context = stack.enter_context(Context(str(self._config.keys or ""), self._config.insecure))
            router = stack.enter_context(contextlib.closing(context.router(self._config.listen)))
            http = stack.enter_context(contextlib.closing(self._config.pages().serve(self, page))) if self._config.http else None
            self._page = _for_others(http.address) if http else ""
            parent = Descriptor(0) if self._config.exit_with_parent else None
            poller = Poller([router, self._waker, *([parent] if parent else [])])
            announce({"ready": True, "address": router.address, "http": http.address if http else None, **self._identity()})
            stack.enter_context(notifying(self))
            gc.collect()
            gc.freeze()  # these objects live until the end; frozen, they do not lengthen the collector's pauses
            self._loop(router, poller, parent)
            log.info("stopped after %s", self.metrics.decisions.totals() or self.metrics.answers.totals() or "no request")
        return 0

    # ------------------------------------------------------------ status pages

    def live(self) -> bool:
        """Whether the loop runs."""
        return time.monotonic() - self._ticked_at_s < LIVE_S

    def ready(self) -> bool:
        """Whether a bundle is loaded and the daemon is not stopping."""
        return self._stop_at_s is None and self.live()

    def status(self) -> dict[str, object]:
        """The content of /status."""
        return {
            "ready": self.ready(),
            "live": self.live(),
            "pid": os.getpid(),
            **self._identity(),
            "last_reload": self._last_reload,
            "decisions": self.metrics.decisions.totals(),
            "answers": self.metrics.answers.totals(),
            "troubles": self._supervisor.troubles,
            "drift": msgspec.to_builtins(self._supervisor.drift),
            "learning": self._supervisor.learning,
            "software": SOFTWARE_VERSION,
            "upgrades": self._other_versions.sentences(time.monotonic()),
        }

    def exposition(self) -> bytes:
        """The content of /metrics."""
        identity = self._identity()
        self.metrics.bundle(Path(identity["bundle"]).name, identity["model"], identity["digest"], self._catalogue)
        self.metrics.drift(self._supervisor.drift.values())
        self.metrics.troubled.set(len(self._supervisor.troubles))
        return self.metrics.exposition()

    # ------------------------------------------------------------ the loop

    def _loop(self, router: Router, poller: Poller, parent: Descriptor | None) -> None:
        while not self._finished():
            ready = poller.wait(IDLE_S if self._stop_at_s is None else DRAIN_POLL_S)
            self._ticked_at_s = time.monotonic()
            if parent is not None and parent in ready and not os.read(0, 4096):
                log.info("the parent process has ended")
                poller.remove(parent)
                self._stop()
            if self._waker in ready:
                self._waker.clear()
                if self._reload_wanted:
                    self._reload_wanted = False
                    self._loader.submit("operator")
                self._use_loaded()
                self._roll_out(router)
            self._serve(router)
            if self._ticked_at_s - self._checked_at_s >= CHECK_S:
                self._check()
                self._roll_out(router)

    def _check(self) -> None:
        self._checked_at_s = self._ticked_at_s
        self._sent_bundles.clear()
        self._supervisor.tick(self._ticked_at_s)
        if self._config.learning is not None and not self._supervisor.is_testing:
            self._loader.submit("learner")

    def _finished(self) -> bool:
        if self._stop_at_s is None:
            return False
        now_s = time.monotonic()
        return now_s - max(self._heard_at_s, self._stop_at_s) > QUIET_S or now_s - self._stop_at_s > self._config.grace_s

    def _serve(self, router: Router) -> None:
        for _ in range(BATCH):
            received = router.recv()
            if received is None:
                self._shares.clear()
                return
            name = Sender(received[0], router.sender).bound_name
            if not name:
                self._answer(router, *received)
            elif not self._shares.is_used_up(name, began_at_s := time.monotonic()):
                self._answer(router, *received)
                self._shares.spend(name, time.monotonic() - began_at_s)

    def _answer(self, router: Router, peer: bytes, frames: list[Frame]) -> None:
        try:
            message, payload = unseal(frames)  # tensors stay encoded, because decoding them may take long
        except OtherVersion as exc:
            self._refuse_version(router, Sender(peer, router.sender), exc)
            return
        except MalformedMessage:
            self.metrics.malformed.inc()
            return  # without a request id there is no answer, and the device times out
        sender = Sender(peer, router.sender)
        if isinstance(message, StatusQuery) and not payload.specs:  # every role may ask
            self._send(router, peer, self._report(message.request_id))
        elif router.sender is not None and "peer" not in router.sender.roles:
            self._refuse(router, peer, message, f"{router.sender.name} needs the role peer here: see `drlctl keys allow`")
        elif isinstance(message, Observation) and not payload.specs:
            started_s = time.perf_counter()
            self._heard_at_s = self._ticked_at_s
            answer = self._supervisor.answer(sender, message)
            decided_s = time.perf_counter() - started_s
            self._send(router, peer, answer.message)
            self.metrics.answered(answer.by, answer.reason, decided_s)  # after the answer, so that the device does not wait for it
        elif isinstance(message, DeviceReport) and not payload.specs:
            is_large = len(frames[0]) > MAX_KEPT_BYTES * (1 + len(message.origins))
            self._read(sender, msgspec.structs.replace(message, origins=()) if is_large else message)
            self._send(router, peer, self._supervisor.rollout(sender))
            self._roll_out(router)
        elif isinstance(message, BundleQuery) and not payload.specs:
            self._send_bundle(router, sender, message.digest)
        elif isinstance(message, Ping) and not payload.specs:
            self._send(router, peer, Pong(sequence=message.sequence, nodes=()))
        else:
            text = f"a controller answers an Observation without tensors, got {type(message).__name__} with {len(payload.specs)}"
            self._refuse(router, peer, message, text)

    def _read(self, sender: Sender, report: DeviceReport) -> None:
        try:
            self._supervisor.read(sender, report, self._ticked_at_s)
        except Exception:  # whatever a report causes, decisions go on
            self.metrics.malformed.inc()
            if self._ticked_at_s - self._logged_at_s > LOG_EVERY_S:
                self._logged_at_s = self._ticked_at_s
                log.exception("a report of %r caused an error in the controller; please report it", sender.bound_name or report.name)

    def _send_bundle(self, router: Router, sender: Sender, digest: str) -> None:
        """Send a bundle of the rollout, but at most once a second to a device.  One with an old rollout gets the next one anyway."""
        files = self._supervisor.files(digest)
        if files is not None and (sender.device_id, digest) not in self._sent_bundles:
            self._sent_bundles.add((sender.device_id, digest))
            self._send(router, sender.connection, BundleFound(digest=digest), [np.frombuffer(data, np.uint8) for data in files])

    def _roll_out(self, router: Router) -> None:
        """Tell all devices at once if the policies or the turn have changed."""
        if (rollout := self._supervisor.rollout()) != self._rollout:
            self._rollout = rollout
            for device in self._supervisor.devices.values():
                self._send(router, device.sender.connection, self._supervisor.rollout(device.sender))

    def _report(self, request_id: int) -> ControllerReport:
        software = [(device.name, device.report.software) for device in self._supervisor.devices.values()]
        beyond = {name: tuple(drift for drift in parts if drift.is_beyond_limit) for name, parts in self._supervisor.drift.items()}
        return ControllerReport(
            request_id=request_id,
            pid=os.getpid(),
            **self._identity(),
            model_version=self._supervisor.loaded.cost_model.model_version,
            stopping=self._stop_at_s is not None,
            decisions=self.metrics.decisions.totals(),
            answers=self.metrics.answers.totals(),
            troubles=dict(list(self._supervisor.troubles.items())[:REPORTED_DEVICES]),
            reload_error=self._last_reload["error"] if self._last_reload is not None else "",
            drift=dict([(name, parts) for name, parts in beyond.items() if parts][:REPORTED_DEVICES]),
            learning=self._supervisor.learning,
            page=self._page,
            software=SOFTWARE_VERSION,
            upgrades=self._other_versions.sentences(self._ticked_at_s),
            device_software=dict([(name, version) for name, version in software if version != SOFTWARE_VERSION][:REPORTED_DEVICES]),
        )

    def _refuse(self, router: Router, peer: bytes, message: Message, text: str) -> None:
        """Refuse a valid message that is not for a controller, if it has a request id."""
        self.metrics.malformed.inc()
        request_id = getattr(message, "request_id", None)
        if request_id is not None:
            self._send(router, peer, Refused(request_id=request_id, message=text))

    def _refuse_version(self, router: Router, sender: Sender, error: OtherVersion) -> None:
        self.metrics.malformed.inc()
        router.send(sender.connection, [NOTICE])
        for note in self._other_versions.add(sender.bound_name, sender.bound_name or "a node or command", error, self._ticked_at_s):
            log_state(note.text, note.details, note.level)

    def _send(self, router: Router, peer: bytes, message: Message, tensors: Sequence[np.ndarray] = ()) -> None:
        if not router.send(peer, to_frames(message, tensors)):
            self.metrics.undeliverable.inc()

    # ------------------------------------------------------------ signals and reloads

    @contextlib.contextmanager
    def _signals(self) -> Iterator[None]:
        handlers = {signal.SIGTERM: self._on_stop, signal.SIGINT: self._on_stop, signal.SIGHUP: self._on_reload}
        previous = {number: signal.signal(number, handler) for number, handler in handlers.items()}
        try:
            yield
        finally:
            for number, handler in previous.items():
                signal.signal(number, handler)

    def _on_stop(self, number: int, _frame: FrameType | None) -> None:
        if self._stop_at_s is not None:
            os._exit(128 + number)
        self._stop()

    def _on_reload(self, _number: int, _frame: FrameType | None) -> None:
        self._reload_wanted = True
        self._waker.wake()

    def _stop(self) -> None:
        if self._stop_at_s is None:
            self._stop_at_s = time.monotonic()
            self._waker.wake()

    def _use_loaded(self) -> None:
        """Use the bundles that the worker has loaded."""
        while self._loader.done:
            author, loaded = self._loader.done.popleft()
            if author == "operator":
                self._swap(loaded)
            else:
                self._offer(loaded)

    def _swap(self, loaded: LoadedPolicy | DrlctlError) -> None:
        try:
            if isinstance(loaded, DrlctlError):
                raise loaded
            before = self._supervisor.operators
            self._supervisor.replace(loaded)
        except DrlctlError as exc:
            self._reloaded("refused", str(exc))
            log.warning("the new bundle is refused, the old one stays in use: %s", exc)
        else:
            self._source.remember(loaded)
            self._reloaded("ok")
            assert before.bundle is not None
            assert loaded.bundle is not None
            for line in loaded.bundle.other_origin(before.bundle.manifest.provenance.scenario, before.cost_model):
                log.warning("%s", line)
            log.info("now deciding with bundle %s", loaded.digest[:12])

    def _offer(self, loaded: LoadedPolicy | DrlctlError) -> None:
        try:
            if isinstance(loaded, DrlctlError):
                raise loaded
            self._supervisor.offer(loaded)
        except DrlctlError as exc:
            self._supervisor.refuse(str(exc))
        else:
            self._source.remember(loaded, of_learner=True)

    def _reloaded(self, result: str, error: str = "") -> None:
        """Set the last reload in /status, and count it."""
        self._last_reload = {"at": datetime.now(UTC).isoformat(timespec="seconds"), "result": result, "error": error}
        self.metrics.reloads[result].inc()

    def _load_aside(self, author: Author) -> tuple[Author, LoadedPolicy | DrlctlError] | None:
        try:
            loaded = self._source.operators() if author == "operator" else self._source.new_candidate(self._supervisor.operators)
        except DrlctlError as exc:
            return author, exc
        except Exception as exc:  # noqa: BLE001  # serving goes on with any content of that folder
            return author, InvalidBundle(f"the {author}'s bundle cannot be used: {type(exc).__name__}: {exc}")
        return (author, loaded) if loaded is not None else None

    def _identity(self) -> dict[str, str]:
        loaded = self._supervisor.loaded
        config = self._config
        path = config.bundle if loaded is self._supervisor.operators or config.learning is None else config.learning / CANDIDATE_NAME
        return {"bundle": str(path), "digest": loaded.digest, "model": loaded.cost_model.model}


def _for_others(address: str) -> str:
    """The address of a page, with this host's name in place of one that means all its interfaces."""
    scheme, _, place = address.partition("://")
    return f"{scheme}://{platform.node()}:{place.rpartition(':')[2]}" if is_wildcard(address) else address
