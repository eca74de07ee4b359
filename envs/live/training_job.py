"""The training job beside live requests, which starts anew with every episode."""

from __future__ import annotations

import logging
import threading
from collections.abc import Callable, Mapping, Sequence

import numpy as np
from msgspec.structs import replace

from drlctl.envs.job_config import make_endless
from drlctl.envs.scenario import Scenario
from drlctl.envs.system import JobReport
from drlctl.runtime.errors import DrlctlError, PeerLost, SystemFailure
from drlctl.runtime.host.extras import needs_extra
from drlctl.runtime.messages import FitJob, FitReport, NetworkSpec, RoundRecord, TauSpec
from drlctl.runtime.node.launch import RunningNodes
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.training.access import TrainingAccess, make_access
from drlctl.runtime.training.role_assignment import AssignedRole, assign_roles
from drlctl.runtime.training.session import PREPARE_NODE_S, PREPARE_S, FitSession

log = logging.getLogger(__name__)

POLL_S = 0.2
"""Time between two requests for the server's report."""


class LiveJob:
    """A training job on running nodes.

    A thread follows its progress. Leaving the `with` block ends both.
    """

    def __init__(
        self,
        job: FitJob,
        places: Mapping[str, AssignedRole],
        is_gone: Callable[[str], bool] = lambda _: False,
        start: Sequence[np.ndarray] = (),
        keys: str = "",
    ) -> None:
        """Prepare the job, which `begin` starts.

        Args:
            job: The job's configuration.
            places: The role of each node.
            is_gone: Tells whether a node's process has ended.
            start: The first weights, which go to FitSession.
            keys: The keys, which go to FitSession.
        """
        # Without a folder, no episode resumes the weights of another.
        self._job = replace(job, folder="")
        self.config = self._job
        """The job as the nodes got it at the last `begin`."""
        self.start = start
        """The first weights of a job with a model."""
        self.places = dict(places)
        """The role of each node."""
        self._is_gone = is_gone
        self._keys = keys
        self._changed = threading.Condition()
        self._stopping = threading.Event()
        self._thread: threading.Thread | None = None
        self._ready = False
        self._error: Exception | None = None
        self._records: dict[int, RoundRecord] = {}
        self._initial_loss = self._loss = self._reported_loss = 0.0
        self._decided_tau: int | None = None

    def begin(self, number: int, tau: TauSpec | None = None) -> None:
        """Start the job of episode `number`, and wait until all nodes have loaded it.

        The nodes load the network and their data. `tau` is the rule that sets the job's tau, by
        default the job's own. Raises SystemFailure if the job does not start.
        """
        self.end()
        self._stopping.clear()
        self._ready = False
        self._error = None
        self._records = {}
        self._decided_tau = None

        job = replace(self._job, name=f"{self._job.name}-{number}", tau=tau or self._job.tau)
        self.config = job
        self._thread = threading.Thread(
            target=self._watch, args=(job,), name="live-job", daemon=True
        )
        self._thread.start()

        patience_s = PREPARE_S + PREPARE_NODE_S * len(self.places)
        with self._changed:
            self._changed.wait_for(lambda: self._ready or self._error is not None, patience_s)
            self._raise_if_failed()
            if not self._ready:
                raise SystemFailure(f"job {job.name!r} did not start within {patience_s:g} s")

    @property
    def records(self) -> tuple[RoundRecord, ...]:
        """Records of this episode's rounds so far, in order."""
        with self._changed:
            return tuple(self._records[number] for number in sorted(self._records))

    def wait(self, num_rounds: int, timeout_s: float) -> None:
        """Wait for `num_rounds` rounds, but at most `timeout_s`.

        Raises SystemFailure if the job failed.
        """
        with self._changed:
            self._changed.wait_for(
                lambda: len(self._records) >= num_rounds or self._error is not None, timeout_s
            )
            self._raise_if_failed()

    @property
    def failure(self) -> str:
        """The error message if the job has failed, else empty."""
        with self._changed:
            return str(self._error or "")

    @property
    def report(self) -> JobReport:
        """Results of the episode's rounds so far."""
        records = self.records
        with self._changed:
            return JobReport(
                num_rounds=len(records), num_steps=sum(record.tau for record in records),
                initial_loss=self._initial_loss, final_loss=self._loss,
            )  # fmt: skip

    def fetch_weights(self) -> tuple[np.ndarray, np.ndarray]:
        """The server's latest weights float32 [P], and the frozen ones float32 [F].

        Raises like `download_weights`.
        """
        with FitSession(self.config, self.places, self._is_gone, keys=self._keys) as session:
            weights, frozen = session.download_weights()
        return weights, frozen

    def decide(self, tau: int) -> None:
        """Set the tau of the next rounds, if the job's rule is "decided".

        The job fails if the tau is invalid.
        """
        with self._changed:
            self._decided_tau = tau

    def take_loss_drop(self) -> float:
        """Decrease of the loss on the test split since the last call.

        Raises SystemFailure if the job failed.
        """
        with self._changed:
            self._raise_if_failed()
            drop = self._reported_loss - self._loss
            self._reported_loss = self._loss
            return drop

    def end(self) -> None:
        """Stop the job on all nodes, and wait for the thread. Further calls do nothing."""
        if self._thread is not None:
            self._stopping.set()
            self._thread.join()
            self._thread = None

    def __enter__(self) -> LiveJob:
        return self

    def __exit__(self, *exc: object) -> None:
        self.end()

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            raise SystemFailure(
                f"the training job beside the requests failed: {self._error}"
            ) from self._error

    # ------------------------------------------------------------ the thread

    def _watch(self, job: FitJob) -> None:
        """Start the job, and poll its progress until `end` is called."""
        try:
            with FitSession(
                job, self.places, self._is_gone, keys=self._keys, start=self.start
            ) as session:
                try:
                    session.start(given_up=self._stopping.is_set)
                    self._poll(session)
                    while not self._stopping.wait(POLL_S):
                        self._poll(session)
                        self._send_tau(session)
                finally:
                    session.stop()  # so that the nodes accept the next job
        except (DrlctlError, OSError) as exc:
            self._fail(exc)

    def _fail(self, error: Exception) -> None:
        with self._changed:
            if self._ready and self._error is None:  # before that, `begin` raises it
                log.warning("the training job beside the requests failed: %s", error)
            self._error = error
            self._changed.notify_all()

    def _poll(self, session: FitSession) -> None:
        try:
            report = session.report(max(self._records, default=0), patience_s=0.0)
        except PeerLost:
            return  # the server may be busy; the live system checks whether its process runs
        with self._changed:
            self._store(report)
            self._changed.notify_all()

    def _send_tau(self, session: FitSession) -> None:
        with self._changed:
            tau = self._decided_tau
            self._decided_tau = None
        if tau is not None:
            session.set_tau(tau)

    def _store(self, report: FitReport) -> None:
        if report.phase == "failed":
            self._fail(SystemFailure(report.message))
        if not self._ready:
            self._initial_loss = self._loss = self._reported_loss = report.initial_loss or 0.0
            self._ready = True
        for record in report.records:
            self._records[record.round] = record
            if record.test_loss is not None:
                self._loss = record.test_loss


def make_live_job(
    scenario: Scenario, nodes: RunningNodes, profile: Profile | None = None
) -> LiveJob | None:
    """The scenario's training job on its running nodes, or None. Raises like `build_model_job`.

    Emulated devices take the profile's time for a step, as in the simulators.
    """
    if scenario.job is None:
        return None
    from drlctl.runtime.training.data.labelled import describe_left_out  # imports Pillow

    job, start = _attach_model(make_endless(scenario.fit))
    if profile and profile.job and scenario.topology.device.emulated:
        job = replace(job, local=replace(job.local, step_s=profile.job.step_s))
    for line in describe_left_out(job.data, job.model_facts):
        log.warning("the job leaves out %s", line)

    places = assign_roles(job, nodes.upstreams, nodes.addresses)
    return LiveJob(job, places, nodes.has_ended, start, nodes.keys)


def build_job_access(scenario: Scenario) -> TrainingAccess:
    """The permissions that the scenario's nodes need for its training job.

    Raises like `build_model_job`.

    The job's data source is also listed under the model's name, because `drlctl fit` asks a site's
    devices for data by that name.
    """
    fit = scenario.fit
    if fit.model:
        job, _ = _attach_model(fit)
    else:
        job = replace(fit, network=NetworkSpec())

    access = make_access([job])
    if fit.data.source in access.data:
        access.data[fit.model or scenario.model] = fit.data.source
    return access


def _attach_model(job: FitJob) -> tuple[FitJob, Sequence[np.ndarray]]:
    """The job with the network of its model, and that model's weights."""
    with needs_extra("train", f"training {job.model_name}"):
        from drlctl.runtime.training.model import build_model_job

    return build_model_job(job)
