"""The thread of a node that fetches, verifies and loads the releases of its controller.

It also keeps the release in use for the next start.

The process calls `first` before it serves. Later, the state machine asks for LoadRelease and
KeepRelease. Loading has these steps, and ends with a ReleaseLoaded:

    1. Fetch the release. A node with keys takes it only with its own signature or that of its
       controller.
    2. Fetch the manifests, and the files that this tier needs.
    3. If the release brings a new model or code, begin its probation
       (runtime/node/release_record.py).
    4. Load the models, and on a device the policies.
    5. If the state machine asks for that, apply the release's settings to the worker process. The
       event loop then applies them to the rest of the node.

A running node takes a release only as a whole. A starting device has nothing else to serve, so one
model is enough for it.

A probation counts a crash on the disk in advance. The node takes that back when it has survived for
a while after `end_loading`.
"""

from __future__ import annotations

import logging
import math
import threading
import time
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from typing import Protocol

import msgspec

from drlctl.runtime.artifacts.fetch import fetch_file, fetch_parts, fetch_small
from drlctl.runtime.artifacts.losses import Allowance
from drlctl.runtime.artifacts.manifest import Manifest, StoredFile, parse_manifest
from drlctl.runtime.artifacts.release import Release, ReleasedModel, is_signed_by, read_release
from drlctl.runtime.artifacts.segments import list_files
from drlctl.runtime.artifacts.store import list_stored_files
from drlctl.runtime.core.events import DropModel, KeepRelease, LoadRelease, ReleaseLoaded, Tick
from drlctl.runtime.core.policy import (
    DEFAULT_LIMITS,
    DevicePolicy,
    PolicyStore,
    RequestLimits,
    decode_limits,
)
from drlctl.runtime.energy.model import ComputePower
from drlctl.runtime.errors import (
    DrlctlError,
    InvalidRelease,
    NotAllowed,
    NotStored,
    PeerLost,
    describe_error,
)
from drlctl.runtime.host.job_thread import JobThread
from drlctl.runtime.host.logs import log_state
from drlctl.runtime.keys.keyring import Keyring
from drlctl.runtime.messages import NodeReport, Outcome, Refused, ReleaseRef, ReleaseView, Rollout
from drlctl.runtime.messages.download import DownloadMeter
from drlctl.runtime.messages.health import MAX_ERROR_CHARS, Condition
from drlctl.runtime.messages.releases import INTERRUPTED
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.emulation import EmulatedLinks
from drlctl.runtime.node.lending_port import Sharing
from drlctl.runtime.node.release_record import ReleaseRecord, name_record
from drlctl.runtime.node.workers.channel import MeasurePower
from drlctl.runtime.node.workers.memory_plan import MemoryPlan
from drlctl.runtime.node.workers.provision import Provision, StoppableSession
from drlctl.runtime.transport.session import CONNECT_S, Session
from drlctl.runtime.transport.sockets import HANDSHAKE_MS, Context

log = logging.getLogger(__name__)

START_PAUSE_S = 2.0
"""Time between two attempts of a node that cannot start without its controller's release."""
NUM_CHILD_ATTEMPTS = 4
"""The number of attempts after which a node gives up if its parent process waits for it.

The parent can then report the reason.
"""
REFILL_PERIOD_S = 10.0
"""How often a device checks whether more variants fit, as they may once a version is dropped."""
FAILED_REFILL_PAUSE_S = 3600.0
REPAIR_PAUSE_S = 10.0
"""The shortest time between two checks of the models' files."""
FIRST_LOG_S, LOG_PERIOD_S = 1.5, 10.0
"""The log shows the progress of a download after the first time, and then with this period."""


class Refill:
    """The job of loading the variants for which there was no memory before."""


class Repair:
    """The job of fetching missing or damaged files of the loaded models again."""


Job = LoadRelease | KeepRelease | DropModel | Tick | Refill | Repair


class Configurator(Protocol):
    """Derives a node's configuration from that in a release, and knows the node's membership."""

    number: int
    """Number of the release from which the node has its configuration; 0 if it has the defaults."""

    @property
    def controller(self) -> str:
        """The present address of the controller."""

    @property
    def upstreams(self) -> tuple[str, ...]:
        """The present addresses of the upstream servers, the preferred first."""

    @property
    def sharing(self) -> Sharing | None:
        """How a device shares with its neighbours now; None if it does not."""

    def note_lending(self, address: str) -> None:
        """Take note of the address at which the device listens for its neighbours."""

    @property
    def condition(self) -> Condition:
        """The number of the membership, and the faults of the machine."""

    @property
    def on_outcome(self) -> Callable[[Outcome], None] | None:
        """Gets each outcome once it is sent; None if nobody follows them. It must be quick."""

    def make_config(self, site_config: str) -> NodeConfig:
        """The node's configuration under this configuration of its site.

        Raises DrlctlError if the node could not run with that.
        """

    def read_limits(self, site_config: str) -> RequestLimits:
        """The limits in this configuration."""

    def use(self, config: NodeConfig) -> None:
        """Take up a configuration from `make_config`, which the node has from now on."""


class OtherConfiguration(Exception):
    """The node must be made anew, with the configuration from its first release."""

    def __init__(self, release: Release) -> None:
        super().__init__(release.number)
        self.release = release


class ReleaseLoader(JobThread[Job, ReleaseLoaded]):
    """Performs instructions about releases.

    `provision` has the node's file store and its worker process, into which the loader loads new
    versions.
    `policies`: None in a process that runs no policies. The returned events have `at_s=0.0`,
    because the node sets their time.
    """

    def __init__(
        self,
        config: NodeConfig,
        context: Context,
        provision: Provision,
        policies: PolicyStore | None,
        wake: Callable[[], None],
        *,
        configurator: Configurator | None = None,
    ) -> None:
        super().__init__("releases", self._perform_job, wake)
        self._config = config
        self._context = context
        self._provision = provision
        self._store = provision.store
        self._workers = provision.workers
        self._policies = policies
        self._configurator = configurator
        self.power: ComputePower | None = None
        """The power that the device has measured with its first model.

        It is None if it has not measured any.
        """
        self.full_reference_s = 0.0
        """The time of the first model on this host, when the last settings were applied."""
        self.has_resumed = False
        """Whether the node has started with the release that it used last."""
        self._risky: set[ReleaseRef] = set()
        """The releases with a new model, code or settings, which could crash the node."""
        self._unkept: ReleaseRef | None = None
        """The release in use, while some of its files wait for room on the disk; else None."""
        self._allowance = DEFAULT_LIMITS.allowance
        self._refill_at_s = time.perf_counter() + REFILL_PERIOD_S
        self._repair_at_s = -math.inf
        self._closing = threading.Event()
        self._cancelled = threading.Event()
        self._skipped: list[Exception] = []
        """The errors of the parts that the last load has left out."""
        self._hashes: dict[ReleaseRef, list[str]] = {}
        """The hashes of the files of each release that was loaded.

        Empty until the node has its first release.
        """
        record_name = name_record(config.tier, config.controller)
        self.record = ReleaseRecord(self._store.directory / record_name)

    @property
    def _controller(self) -> str:
        return (self._configurator or self._config).controller

    def submit(self, job: Job) -> None:
        """Queue a job."""
        if isinstance(job, LoadRelease):
            self._cancelled.clear()
        super().submit(job)

    def tick(self, at_s: float) -> None:
        """Give the thread the work that is due.

        It writes the release record and any unsaved files, loads further variants, and repairs
        files.
        """
        if self.record.is_due(at_s) or self._unkept:
            self.submit(Tick(at_s=at_s))
        if at_s >= self._refill_at_s and self._provision.lacks_variants:
            self._refill_at_s = math.inf
            self.submit(Refill())
        if self._workers.lacks_files and self._config.controller and at_s >= self._repair_at_s:
            self._repair_at_s = math.inf
            self.submit(Repair())

    def cancel(self) -> None:
        """Let the download of the last LoadRelease fail."""
        self._cancelled.set()

    def close(self) -> None:
        """Stop soon. Safe to call twice."""
        self._closing.set()
        self.cancel()
        super().close()

    def first(self) -> ReleaseLoaded | None:
        """Load the release with which the node starts: its last one, or else the controller's.

        Returns None without a controller. Otherwise it waits for the release, and reports failures
        to the log and the controller.
        Raises OtherConfiguration, and InvalidRelease in a child process that has failed
        NUM_CHILD_ATTEMPTS times.
        """
        if not self._config.controller:
            return None
        configured = self._configurator.number if self._configurator else 0

        # The last release is of no use if the node has been configured from another one.
        if (ref := self.record.last) is not None and configured in (0, ref.number):
            if (loaded := self._attempt(ref, None)).models or not loaded.error:
                self.has_resumed = True
                self._keep(ref)
                return loaded
            log.warning("release %d of the last start is not used: %s", ref.number, loaded.error)
        return self._wait_for_release()

    def _wait_for_release(self) -> ReleaseLoaded:
        """Ask the controller for its release, again and again, until one can be loaded."""
        error = ""  # of the last load; it goes to the controller with the next report
        logged = ""
        num_attempts = 0
        while True:
            with Session(self._context, self._controller) as session:
                try:
                    ref = self._ask_for_release(session, error)
                except DrlctlError as exc:
                    reason = str(exc)
                else:
                    loaded = self._attempt(ref, session)
                    if loaded.models or not loaded.error:
                        self._keep(ref)
                        return loaded
                    reason = error = loaded.error[:MAX_ERROR_CHARS]

                last_resort = self._load_last_resort()
                if last_resort is not None:
                    return last_resort

                num_attempts += 1
                if self._config.exit_with_parent and num_attempts == NUM_CHILD_ATTEMPTS:
                    raise InvalidRelease(reason)
                if reason != logged:
                    log.warning("the node waits for its controller's release: %s", reason)
                    logged = reason
                time.sleep(START_PAUSE_S)

    def _load_last_resort(self) -> ReleaseLoaded | None:
        """On a device, load any release on the disk, even one whose probation it has failed."""
        if self._config.tier != "device":
            return None
        for ref in reversed(self.record.content.used):
            loaded = self._attempt(ref, None)
            if loaded.models:
                return loaded
        return None

    def _ask_for_release(self, session: Session, error: str) -> ReleaseRef:
        session.send(
            NodeReport(
                name=self._config.name, tier=self._config.tier, release=ReleaseView(error=error)
            ),
            timeout_s=HANDSHAKE_MS / 1e3,
        )
        while (received := session.receive(CONNECT_S)) is not None:
            match received[0]:
                case Rollout(present=ReleaseRef() as ref, limits=limits):
                    self.record.keep_limits(limits)
                    return ref
                case Refused(message=text):
                    raise NotAllowed(text)
        raise PeerLost(f"{session.address} does not respond")

    def _perform_job(self, job: Job) -> ReleaseLoaded | None:
        if isinstance(job, DropModel):
            self._workers.call(job)
            return None
        if isinstance(job, Refill):
            self._refill()
            return None
        if isinstance(job, Repair):
            self._repair()
            return None
        if isinstance(job, Tick):
            if self._unkept is not None:
                self._keep(self._unkept)
            self.record.update(job.at_s)
            return None
        if isinstance(job, KeepRelease):
            self._put_in_use(job.ref)
            return None

        try:
            with StoppableSession(self._context, self._controller, self._cancelled) as session:
                return self._attempt(job.ref, session, applies_settings=job.applies_settings)
        except DrlctlError as exc:
            return ReleaseLoaded(ref=job.ref, error=_describe_failure(exc), at_s=0.0)

    def _put_in_use(self, ref: ReleaseRef) -> None:
        """Keep a release for the next start."""
        if ref in self._risky:
            # The probation begins again, because the first requests may come long after the
            # loading.
            self.record.begin_probation(ref)
            self.record.end_loading(time.perf_counter())
        self._keep(ref)

    # ------------------------------------------------------------ loading

    def _attempt(
        self, ref: ReleaseRef, session: Session | None, *, applies_settings: bool = False
    ) -> ReleaseLoaded:
        """Load a release; without a session, only from the disk.

        On a full disk, the files of earlier releases make room.
        """
        known = set(self._workers.models)
        try:
            try:
                loaded = self._load(ref, session)
            except NotStored:
                if not self._store.evict_all():
                    raise
                loaded = self._load(ref, session)
            return self._apply_settings(loaded) if applies_settings else loaded
        except OtherConfiguration:
            raise
        # Whatever the files contain, the node goes on with the release that it has.
        except Exception as exc:  # noqa: BLE001
            for key in self._workers.models.keys() - known:
                self._workers.call(DropModel(key=key))
            return ReleaseLoaded(ref=ref, error=_describe_failure(exc), at_s=0.0)
        finally:
            self.record.end_loading(time.perf_counter())

    def _apply_settings(self, loaded: ReleaseLoaded) -> ReleaseLoaded:
        """Do the slow part of changing to the configuration of a loaded release.

        If that raises an error, the node keeps its configuration.
        """
        config = loaded.settings
        assert isinstance(config, NodeConfig), "only a release with settings has other ones"
        assert self._configurator is not None, "it has made them"
        self._risky.add(loaded.ref)
        self.record.begin_probation(loaded.ref)

        full_reference_s = loaded.models[0].manifest.full_reference_s
        self._provision.configure(config, full_reference_s)
        self._configurator.use(config)
        self._config = config
        self.full_reference_s = full_reference_s
        return msgspec.structs.replace(loaded, has_applied_settings=True)

    def _load(self, ref: ReleaseRef, session: Session | None) -> ReleaseLoaded:
        """Fetch a release and its files, and load its models and policies."""
        self._skipped = []
        if session:
            self.record.check(ref)

        release = self._fetch_release(ref, session)
        limits, config = self._read_configuration(release, session)

        models = release.models
        hashes = [
            ref.sha256,
            *(file.sha256 for file in release.policy_files),
            *(model.manifest.sha256 for model in models),
        ]
        self._store.hold("loaded", hashes)  # the store evicts no file that is held
        manifests = []
        for model in models:
            with self._optional():
                manifests.append(self._fetch_manifest(model, session))

        hashes += [file.sha256 for manifest in manifests for file in list_stored_files(manifest)]
        self._store.hold("loaded", hashes)  # again, with the files that the manifests name
        planned = self._provision.plan(manifests, limits.allowance, can_fetch=session is not None)
        plans = list(zip(manifests, planned, strict=True))

        # This comes before the probation, so that a power cut during a long download does not
        # count against the release.
        if session is not None:
            self._fetch_model_files(plans, session)

        has_new_model = not all(
            self._provision.is_loaded(manifest, plan) for manifest, plan in plans
        )
        if has_new_model or any(policy.policy_spec for policy in release.policies.values()):
            self._risky.add(ref)
            self.record.begin_probation(ref)

        prepared = []
        for manifest, plan in plans:
            with self._optional():
                prepared.append(self._provision.prepare(session, manifest, plan))

        if models and not prepared:
            raise self._skipped[-1]
        if self._config.measures_power and not self._hashes:  # only with the first release
            self._measure_power(prepared[0].key)

        policies = self._load_policies(
            release, manifests, ref.max_drift, limits.allowance, session, config=config
        )
        self._hashes[ref] = hashes
        self._allowance = limits.allowance
        ring = self._context.keyring
        moved_to = release.find_move_address(self._config.name, ring.own.public) if ring else None
        return ReleaseLoaded(
            ref=ref,
            models=tuple(prepared),
            policies=policies,
            moved_to=moved_to,
            limits=decode_limits(self.record.limits, limits),
            error="; ".join(map(str, self._skipped)),
            settings=config,
            at_s=0.0,
        )

    def _fetch_release(self, ref: ReleaseRef, session: Session | None) -> Release:
        """Fetch a release. A node with keys raises InvalidRelease unless it trusts the signer."""
        file = StoredFile(path="release", sha256=ref.sha256, num_bytes=ref.num_bytes)
        data = fetch_small(session, file, self._store)
        release = read_release(data)

        keys = self._config.signers_dir
        if keys is not None and not is_signed_by(data, Keyring(keys).read_signers()):
            raise InvalidRelease(
                "no trusted key has signed the release; expected that of the site's controller"
            )
        return release

    def _read_configuration(
        self, release: Release, session: Session | None
    ) -> tuple[RequestLimits, NodeConfig]:
        """The limits and the node's configuration under a release.

        A node that is still starting raises OtherConfiguration if that is not the one that it has.
        """
        if not self._configurator:
            return DEFAULT_LIMITS, self._config

        limits = self._configurator.read_limits(release.site_config)
        config = self._config
        with self._optional():
            wanted = self._configurator.make_config(release.site_config)
            EmulatedLinks(wanted)  # only a check: it raises for a trace that cannot be read
            config = wanted

        is_starting = not self._hashes
        # Releases on the disk configure a starting node only once, or two that fail would take
        # turns for ever.
        if config != self._config and is_starting and (session or not self._configurator.number):
            raise OtherConfiguration(release)
        return limits, config

    def _fetch_model_files(
        self, plans: Sequence[tuple[Manifest, MemoryPlan]], session: Session
    ) -> None:
        """Download the files that this tier needs for the planned variants of each model."""
        meter = DownloadMeter(self._config.name)
        log_at_s = time.perf_counter() + FIRST_LOG_S

        def log_progress(done_bytes: int, total_bytes: int) -> None:
            nonlocal log_at_s
            at_s = time.perf_counter()
            download = meter.measure(done_bytes, total_bytes, at_s)
            if at_s >= log_at_s:
                log_at_s = at_s + LOG_PERIOD_S
                log_state("the node downloads a release", {"progress": download.describe()})

        tier = self._config.tier
        files = [file for each, plan in plans for file in list_files(each, tier, plan.absent)]
        fetch_parts(session, files, self._store, log_progress)

    def _refill(self) -> None:
        manifests = [
            call.manifest
            for call in self._workers.models.values()
            if call.plan and call.plan.absent
        ]
        plans = self._provision.plan(manifests, self._allowance, can_fetch=True)
        pause_s = REFILL_PERIOD_S
        try:
            for manifest, plan in zip(manifests, plans, strict=True):
                if plan.added_bytes:
                    with StoppableSession(
                        self._context, self._controller, self._closing
                    ) as session:
                        self._provision.prepare(session, manifest, plan)
        except DrlctlError as exc:
            log.warning("further variants seem to fit the memory, but cannot be loaded: %s", exc)
            if not isinstance(exc, PeerLost):  # each attempt may have cost the worker process
                pause_s = FAILED_REFILL_PAUSE_S
        self._refill_at_s = time.perf_counter() + pause_s

    def _repair(self) -> None:
        self._workers.lacks_files = False
        try:
            with StoppableSession(self._context, self._controller, self._closing) as session:
                self._provision.restore_files(session)
        except DrlctlError as exc:
            log.warning("a model's files are missing or damaged, and cannot be fetched: %s", exc)
            self._workers.lacks_files = True
        self._repair_at_s = time.perf_counter() + REPAIR_PAUSE_S

    def _measure_power(self, key: str) -> None:
        self.power = self._workers.call(MeasurePower(key)).power
        if self.power is not None:
            log_state("the device has measured its power", msgspec.structs.asdict(self.power))

    def _load_policies(
        self,
        release: Release,
        manifests: Sequence[Manifest],
        max_drift: float,
        allowance: Allowance,
        session: Session | None,
        *,
        config: NodeConfig,
    ) -> dict[str, DevicePolicy]:
        """Load the policy of each model.

        A starting device that cannot run a custom policy uses the pretrained one that comes with
        it.
        """
        policies = {}
        for manifest in manifests:
            released = release.policies.get(manifest.model)
            if self._policies is None or released is None:
                continue

            choices = [(released.policy_spec, released.files)]
            if released.policy_spec:
                choices.append(("", released.bundle_files))
            for policy_spec, stored in choices:
                with self._optional():
                    files = [fetch_small(session, file, self._store) for file in stored]
                    policies[manifest.model] = self._policies.load(
                        policy_spec,
                        files,
                        manifest,
                        max_drift,
                        allowance=allowance,
                        measured_power=self.power if config.measures_power else None,
                        decision_budget_s=config.topology.decision_budget_s,
                    )
                    break
        return policies

    @contextmanager
    def _optional(self) -> Iterator[None]:
        """Load a part of a release that a starting device can do without.

        The first start under `drlctl up` or `init` needs all.
        """
        try:
            yield
        except Exception as exc:
            if (
                self._hashes
                or self._config.tier != "device"
                or (self._config.exit_with_parent and not self.record.content.used)
            ):
                raise
            log.warning("a part of the release cannot be loaded: %s", exc)
            self._skipped.append(exc)

    def _fetch_manifest(self, model: ReleasedModel, session: Session | None) -> Manifest:
        manifest = parse_manifest(
            fetch_file(session, model.manifest, self._store), f"the manifest of {model.model!r}"
        )
        if (manifest.model, manifest.version) != (model.model, model.version):
            raise InvalidRelease(
                f"expected version {model.version} of {model.model}, got version {manifest.version}"
                f" of {manifest.model}"
            )
        return manifest

    # ------------------------------------------------------------ the next start

    def _keep(self, ref: ReleaseRef) -> None:
        """Make this the release of the next start.

        If some of its files do not fit on the disk, a later Tick tries again.
        """
        self._store.keep_unsaved()
        self._unkept = ref if self._store.unsaved else None
        if self._unkept is None:
            self._store.hold("kept", self._hashes.get(ref, ()))
            self.record.keep(ref)


def _describe_failure(error: Exception) -> str:
    """Why a release was not loaded. A lost connection is not the release's fault."""
    return INTERRUPTED if isinstance(error, PeerLost) else describe_error(error)
