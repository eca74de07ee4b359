"""The live system, which sends the requests of an episode to real nodes at their arrival times.

A thread sends requests and receives outcomes while the agent computes. After `reset`, the device
sends an observation for each decision, and `execute` answers it. In `play`, the device's own policy
decides. If a decision takes longer than `topology.decision_budget_s`, the device's fallback
decides, and the request counts. But with `waits`, the workload pauses and sends that request again
(episode.py).

Only the thread uses the sockets to the device and the edge that this system keeps open. The
caller's methods put orders into `_orders`, and wake the thread. They then wait on the condition
`_changed`, whose lock guards the episode and the ended requests.
"""

from __future__ import annotations

import logging
import secrets
import threading
import time
from collections import deque
from collections.abc import Callable, Sequence
from contextlib import ExitStack, closing
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.envs.inputs import perturb_image
from drlctl.envs.live.emulated_model import ensure_emulated_models
from drlctl.envs.live.episode import EPISODE_BITS, DueRequest, LiveEpisode
from drlctl.envs.live.training_job import LiveJob, build_job_access, make_live_job
from drlctl.envs.scenario import Scenario
from drlctl.envs.system import PREPARE_S, JobReport, SystemStep
from drlctl.envs.workload import (
    BackgroundConfig,
    SampledRequests,
    draw_requests,
    make_background_decision,
    make_background_work,
)
from drlctl.runtime.artifacts.examples import Examples, load_sample
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.artifacts.reading import BOXES, CLASS
from drlctl.runtime.errors import DrlctlError, SystemFailure
from drlctl.runtime.host.platforms import require_posix
from drlctl.runtime.inference.quality import KINDS, make_prediction_kind
from drlctl.runtime.messages import (
    Decided,
    Decision,
    EpisodeStarted,
    Observation,
    Outcome,
    ResumeEpisode,
    StartEpisode,
    Submit,
    TauSpec,
)
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.transport.codecs import find_codec
from drlctl.runtime.transport.codecs.raw import Frame
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context, Dealer, Poller, Waker

log = logging.getLogger(__name__)

REPLY_TIMEOUT_S = 5.0
"""Time after a deadline within which an outcome must arrive, else the system has failed."""
DRAIN_S = 60.0
"""Longest wait for real links to carry the messages of the last episode."""
MAX_STARTS = 3
"""Largest number of attempts to start an episode in which this process decides."""
PERTURBED_CODEC = "jpeg90"
"""The codec that re-encodes a perturbed image if the inputs are files."""
SPIN_S = 1e-3
"""Within this time before a message is due, the thread sleeps and does not wait in the poller."""


class _EpisodeOrder(NamedTuple):
    """An order to the thread to start an episode."""

    start: StartEpisode
    episode: LiveEpisode


class LiveSystem:
    """A `System` that runs a scenario's workload on running nodes.

    Leaving its `with` block closes it.
    """

    def __init__(
        self,
        scenario: Scenario,
        device_address: str,
        edge_address: str,
        manifest: Manifest,
        examples: Examples,
        *,
        profile: Profile | None = None,
        nodes: RunningNodes | None = None,
        job: LiveJob | None = None,
        other_devices: Sequence[LiveSystem] = (),
        guest_requests: SampledRequests | None = None,
        waits: bool = False,
        index: int = 0,
        keys: str = "",
    ) -> None:
        """Open the sockets and start the thread.

        Closing the system also ends `job`, `nodes` and `other_devices`.

        Args:
            scenario: The workload and the topology.
            device_address: The device that receives the requests.
            edge_address: The edge that receives the background load; empty for none.
            manifest: The model that the requests use.
            examples: The inputs of the requests, and their labels.
            profile: The source of each outcome's leakage. By default, that is the device.
            nodes: The processes of the nodes, if this system owns them.
            job: A training job that runs beside the requests of every episode.
            other_devices: The systems of other devices on the same nodes.
            guest_requests: Fixed requests for each episode. They make this system a guest on nodes
                that also serve others. A guest's requests neither use, fill nor empty a cache.
            waits: Whether the workload waits for a late agent.
            index: The device's index. Each device has its own requests.
            keys: The folder of the keyring for the sockets.
        """
        self._guest_requests = guest_requests
        self._is_guest = guest_requests is not None
        self._waits = waits
        self._index = index
        self.scenario = scenario
        self.job = job
        self.other_devices = tuple(other_devices)
        """The systems of other devices on the same nodes."""
        self.num_requests = scenario.workload.num_requests
        self._examples = examples
        self._profile = profile
        self._nodes = nodes

        self._wants_objects = manifest.is_detector
        self._wants_map = manifest.is_segmenter
        kind = KINDS[BOXES] if manifest.is_detector else make_prediction_kind(manifest)
        needs_output = manifest.prediction_type != CLASS and examples.has_labels
        self._judged_kind = kind if needs_output else None
        """The kind of prediction, if judging it needs the output tensors.

        It is None for classes, and for examples without labels.
        """
        self._version = manifest.version
        self._background = make_background_decision(
            scenario.background, manifest.model, manifest.exit_ends
        )

        self._changed = threading.Condition()
        self._ended: deque[Outcome] = deque()
        self._orders: deque[Decided | _EpisodeOrder] = deque()
        self._episode: LiveEpisode | None = None
        self._started_seed: int | None = None
        """The seed of the current episode, once it has started on the nodes."""
        self._error: Exception | None = None

        # Random, because a device may still have ids of an earlier system.
        self._number = secrets.randbits(EPISODE_BITS)
        """The number of the latest episode, which is a part of its requests' ids."""
        self._closing = False

        with ExitStack() as stack:
            self._context = stack.enter_context(Context(keys))
            self._device = self._context.open_dealer(device_address)
            stack.callback(self._device.close)
            self._edge: Dealer | None = None
            if edge_address:
                self._edge = stack.enter_context(closing(self._context.open_dealer(edge_address)))
            self._waker = Waker()
            stack.callback(self._waker.close)
            edges = [] if self._edge is None else [self._edge]
            self._poller = Poller([self._device, self._waker, *edges])
            self._stack = stack.pop_all()

        self._thread = threading.Thread(target=self._run, name="live-system", daemon=True)
        self._thread.start()

    # ------------------------------------------------------------ System

    def reset(self, seed: int, tau: TauSpec | None = None) -> SystemStep:
        """Start an episode.

        `tau` is the rule that sets the training job's tau, by default the job's own rule.

        On a busy host the device's fallback may decide all requests before this process runs. Then
        the episode starts again, at most MAX_STARTS times in all.
        """
        for _ in range(MAX_STARTS - 1):
            step = self._begin(seed, tau)
            all_missed = step.observation is None and any(
                outcome.decided_by == "fallback" for outcome in step.outcomes
            )
            if not all_missed:
                return step
        return self._begin(seed, tau)

    def play(
        self, seed: int, tau: TauSpec | None, count: Callable[[int], None] | None
    ) -> SystemStep:
        """Run a whole episode in which the device's released policy decides.

        Returns all outcomes. `tau` is as for `reset`, and `count` as for `wait`.
        """
        return self._begin(seed, tau, decides=False, count=count)

    def play_pinned(
        self,
        seed: int,
        decision: Decision,
        tau: TauSpec | None,
        count: Callable[[int], None] | None,
    ) -> SystemStep:
        """Run a whole episode whose requests come with this decision, and return all outcomes."""
        return self._begin(seed, tau, decides=False, pinned=decision, count=count)

    def _begin(
        self,
        seed: int,
        tau: TauSpec | None,
        *,
        decides: bool = True,
        pinned: Decision | None = None,
        count: Callable[[int], None] | None = None,
    ) -> SystemStep:
        """Start an episode, and `wait`. With `decides`, this process decides its requests."""
        if self._is_guest:
            self._drain()
        start = StartEpisode(
            seed=seed, starts_in_s=PREPARE_S, decides=decides, is_guest=self._is_guest
        )
        with self._changed:
            self._raise_if_failed()
            # Go on from the last episode's own number, because each resume has raised it.
            if self._episode is not None:
                self._number = self._episode.number
            self._number = (self._number + 1) % (1 << EPISODE_BITS)
            self._episode = self._started_seed = None  # an abandoned episode sends no more requests

        requests = self._guest_requests
        if requests is None:
            num_examples = len(self._examples.labels)
            requests = draw_requests(self.scenario.workload, seed, num_examples, self._index)
        episode = LiveEpisode(
            self.scenario, seed, self._number, requests, waits=self._waits, pinned=pinned
        )
        if self.job is not None:
            self.job.begin(self._number, tau)
            self._restart_other_clients(self.job, seed)

        self._orders.append(_EpisodeOrder(start=start, episode=episode))
        self._waker.wake()
        self._await(
            lambda: self._started_seed == seed,
            REPLY_TIMEOUT_S,
            "the nodes did not start the episode",
        )
        return self.wait(count)

    def _restart_other_clients(self, job: LiveJob, seed: int) -> None:
        """Give the job's other clients this seed's uplinks, so that all policies get the same."""
        for place in job.places.values():
            if place.client > 0:
                with Session(self._context, place.address) as device:
                    device.send(StartEpisode(seed=seed, starts_in_s=PREPARE_S, is_guest=True))
                    if device.receive(REPLY_TIMEOUT_S) is None:
                        raise SystemFailure(
                            f"the training job's client at {place.address} did not start the"
                            f" episode in {REPLY_TIMEOUT_S:g} s"
                        )

    def _drain(self) -> None:
        """Wait for a message to the cloud and back.

        Real links cannot drop what the last episode has left on them.
        """
        with Session(self._context, self._device.address) as device:
            for _ in range(round(DRAIN_S / REPLY_TIMEOUT_S)):  # an outage may lose the message
                device.send(StartEpisode(seed=0, starts_in_s=0.0, is_guest=True))
                if device.receive(REPLY_TIMEOUT_S) is not None:
                    return
        raise SystemFailure(
            f"edge and cloud did not answer the device within {DRAIN_S:g} s; `drlctl status` shows"
            " what is down"
        )

    def execute(self, decision: Decision) -> SystemStep:
        """Send the decision for the observed request to the device.

        It then waits for the next request that needs a decision, or for the end of the episode.
        """
        with self._changed:
            if self._episode is None or not self._episode.awaits_decision:
                raise SystemFailure("no request awaits a decision; call reset first")
            if (decided := self._episode.decide(decision, time.perf_counter())) is not None:
                self._orders.append(decided)
        self._waker.wake()
        return self.wait()

    def wait(self, count: Callable[[int], None] | None = None) -> SystemStep:
        """Wait until a request needs a decision or the episode is over.

        Meanwhile, `count` is called with the number of outcomes so far.

        Raises SystemFailure if no outcome arrives for a request's timeout plus REPLY_TIMEOUT_S.
        """
        with self._changed:
            episode = self._episode
            if episode is None:
                raise SystemFailure("no episode runs; call reset first")

            last_event_s = time.perf_counter()
            num_events = episode.num_events
            while True:
                self._raise_if_failed()
                observation = episode.ask(time.perf_counter())
                if observation is not None or episode.over:
                    return self._make_step(observation, episode)

                if episode.num_events != num_events:
                    last_event_s = time.perf_counter()
                    num_events = episode.num_events
                    if count is not None:
                        count(len(self._ended))

                self._raise_if_silent(episode, last_event_s)
                if not self._changed.wait(1.0) and self._nodes is not None:
                    self._nodes.check()

    def _raise_if_silent(self, episode: LiveEpisode, last_event_s: float) -> None:
        """Raise SystemFailure after a silence of a request's timeout plus REPLY_TIMEOUT_S."""
        # Silence counts from the last event, but not before the next request is due.
        due_s = episode.find_next_at_s()
        quiet_s = time.perf_counter() - max(last_event_s, due_s if np.isfinite(due_s) else 0.0)

        workload = self.scenario.workload
        if quiet_s > workload.deadline_s + workload.grace_s + REPLY_TIMEOUT_S:
            raise SystemFailure(
                f"requests have no outcome, and the nodes have sent nothing for {quiet_s:.1f} s"
            )

    def _make_step(self, observation: Observation | None, episode: LiveEpisode) -> SystemStep:
        outcomes = tuple(self._ended)
        self._ended.clear()
        drop = self.job.take_loss_drop() if self.job is not None else 0.0
        return SystemStep(
            observation=observation,
            outcomes=outcomes,
            loss_drop=drop,
            waited_s=episode.take_waited_s(),
            num_late=episode.take_num_late(),
        )

    def job_report(self) -> JobReport | None:
        """Results of the training job's rounds in this episode so far; None without a job."""
        if self.job is None:
            return None
        return self.job.report

    def close(self) -> None:
        """End the thread, the job and the nodes, and close the sockets.

        Further calls do nothing.
        """
        for system in self.other_devices:
            system.close()
        if not self._closing:
            self._closing = True
            self._waker.wake()
            self._thread.join()
            self._stack.close()
            if self.job is not None:
                self.job.end()
            if self._nodes is not None:
                self._nodes.stop()

    def __enter__(self) -> LiveSystem:
        return self

    def __exit__(self, *exc: object) -> None:
        self.close()

    # ------------------------------------------------------------ the thread

    def _run(self) -> None:
        try:
            while not self._closing:
                self._run_once()
        except Exception as exc:  # noqa: BLE001  # raised again in the thread that waits
            with self._changed:
                self._error = exc
                self._changed.notify_all()

    def _run_once(self) -> None:
        """Wait for a message or for the next due request, and then send and receive."""
        with self._changed:
            due_s = self._episode.find_next_at_s() if self._episode is not None else np.inf
        rest_s = due_s - time.perf_counter()
        if rest_s > SPIN_S:
            self._poller.wait(min(rest_s - SPIN_S, 1.0))
        elif rest_s > 0 and not self._poller.wait(0):
            time.sleep(rest_s)  # the poller's resolution is only a millisecond

        self._waker.clear()
        while self._orders:
            self._execute_order(self._orders.popleft())

        if (episode := self._episode) is not None:
            self._send_due(episode)
        self._receive()

    def _execute_order(self, order: Decided | _EpisodeOrder) -> None:
        """Send a decision to the device, or start an episode on the nodes."""
        if isinstance(order, Decided):
            self._device.send(to_frames(order))
            return

        self._send(self._device, to_frames(order.start))
        # Drops background requests of the last episode that still wait there.
        if len(order.episode.background_s):
            self._send(self._edge, to_frames(order.start))

        order.episode.zero_s = time.perf_counter() + order.start.starts_in_s
        with self._changed:
            self._ended.clear()
            self._episode = order.episode
            # The upstream nodes may be cut off, and requests arrive all the same.
            if self._is_guest:
                self._started_seed = order.start.seed
                self._changed.notify_all()

    def _send_due(self, episode: LiveEpisode) -> None:
        """Resume a stopped workload if possible, and send all requests that are due."""
        with self._changed:
            now_s = time.perf_counter()
            has_resumed = episode.resume(now_s)
            requests = list(iter(lambda: episode.take_request(now_s), None))
            background = list(iter(lambda: episode.take_background(now_s), None))

        if has_resumed and any(link.emulated for link in self.scenario.topology.links.values()):
            resume = ResumeEpisode(seed=episode.seed, elapsed_s=max(0.0, now_s - episode.zero_s))
            self._send(self._device, to_frames(resume))

        for due in requests:
            inputs = self._make_inputs(episode, due.number)
            self._send(self._device, to_frames(self._make_submit(episode, due), inputs))

        for index in background:
            work = make_background_work(
                self.scenario.background, self._background, episode.make_wire_id(index)
            )
            example = index % len(self._examples.labels)
            self._send(self._edge, to_frames(work, self._examples.inputs(example)))

    def _make_submit(self, episode: LiveEpisode, due: DueRequest) -> Submit:
        workload = self.scenario.workload
        return Submit(
            request_id=episode.make_wire_id(due.number),
            model=self.scenario.model,
            deadline_s=workload.deadline_s,
            grace_s=workload.grace_s,
            decision=due.decision,
            waited_s=max(0.0, time.perf_counter() - episode.get_arrival_s(due.number)),
            stream=workload.inputs.stream,
            max_similarity=workload.max_similarity,
            # A repeated request must not reuse the response to the withdrawn one.
            fresh=self._is_guest or due.is_repeated,
            with_output=self._judged_kind is not None,
            wants_objects=self._wants_objects,
            wants_map=self._wants_map,
            version=self._version,
        )

    def _make_inputs(self, episode: LiveEpisode, index: int) -> list[np.ndarray]:
        """The tensors of a request."""
        example = episode.requests.example[index]
        if not episode.requests.perturbed[index]:
            return self._examples.get_sent_inputs(example)

        image, *others = self._examples.inputs(example)
        request_id = self._index * self.num_requests + index
        perturbed = perturb_image(self.scenario.workload.inputs, episode.seed, request_id, image)
        if self._examples.count_file_bytes() is not None:
            perturbed = np.frombuffer(find_codec(PERTURBED_CODEC).encode(perturbed).frame, np.uint8)
        return [perturbed, *others]

    def _send(self, dealer: Dealer | None, frames: list[Frame]) -> None:
        if dealer is None:
            raise SystemFailure("background load needs the address of the edge")
        until_s = time.perf_counter() + REPLY_TIMEOUT_S
        while not dealer.send(frames):  # fails until the connection is there
            if time.perf_counter() > until_s or self._closing:
                raise SystemFailure(
                    f"a node accepted no message within {REPLY_TIMEOUT_S:g} s;"
                    " is its process running?"
                )
            self._poller.wait(0.001)

    def _receive(self) -> None:
        while (frames := self._device.recv()) is not None:
            message, tensors = from_frames(frames)
            if isinstance(message, Outcome):
                self._add_outcome(message, tensors)
            elif isinstance(message, Observation):
                self._add_observation(message)
            elif isinstance(message, EpisodeStarted) and not self._is_guest:
                with self._changed:
                    self._started_seed = message.seed
                    self._changed.notify_all()

        while self._edge is not None and self._edge.recv() is not None:
            pass  # nothing needs the responses to the background load

    def _add_observation(self, observation: Observation) -> None:
        with self._changed:
            if self._episode is not None:
                self._episode.add_observation(observation, time.perf_counter())
                self._changed.notify_all()

    def _add_outcome(self, outcome: Outcome, prediction: Sequence[np.ndarray]) -> None:
        with self._changed:
            episode = self._episode
            if episode is None:
                return
            index = episode.end_request(outcome.request_id, time.perf_counter(), outcome.decided_by)
            if index is not None:
                self._ended.append(self._complete_outcome(outcome, prediction, episode, index))
                self._changed.notify_all()

    def _complete_outcome(
        self, outcome: Outcome, prediction: Sequence[np.ndarray], episode: LiveEpisode, index: int
    ) -> Outcome:
        """Add the client's latency, the prediction's correctness, and the profile's leakage."""
        latency_s = time.perf_counter() - episode.get_arrival_s(index)
        if self._is_guest:  # as the device measures it for applications
            latency_s = outcome.latency_s

        # The client's part of the breakdown gets the rest of the latency, so that the parts still
        # add up.
        elsewhere_s = outcome.breakdown.total_s() - outcome.breakdown.client_s
        if self._profile is None:
            leakage = outcome.leakage
        else:
            leakage = self._profile.find_leakage(outcome)

        example = episode.requests.example[index]
        return replace(
            outcome,
            request_id=index,
            latency_s=latency_s,
            breakdown=replace(outcome.breakdown, client_s=latency_s - elsewhere_s),
            correct=self._is_correct(outcome, prediction, example),
            leakage=leakage,
        )

    def _is_correct(
        self, outcome: Outcome, prediction: Sequence[np.ndarray], example: int
    ) -> bool | None:
        """Compare a prediction with the example's label. Returns None if either is missing."""
        label = self._examples.labels[example]
        if self._judged_kind is not None:
            return self._judged_kind.is_correct(prediction, label) if prediction else None
        # The examples of a model without data have no labels.
        if outcome.prediction is not None and label >= 0:
            return bool(outcome.prediction == label)
        return None

    def _await(self, condition: Callable[[], bool], timeout_s: float, failure: str) -> None:
        """Wait until `condition` holds. On a timeout, raise SystemFailure with `failure`."""
        with self._changed:
            is_done = self._changed.wait_for(
                lambda: self._error is not None or condition(), timeout_s
            )
            if not is_done:
                if self._nodes is not None:
                    self._nodes.check()
                raise SystemFailure(f"{failure} within {timeout_s:g} s")
            self._raise_if_failed()

    def _raise_if_failed(self) -> None:
        if self._error is not None:
            if self._nodes is not None:
                self._nodes.check()
            if isinstance(self._error, SystemFailure):
                raise self._error
            raise SystemFailure(f"the live system's thread failed: {self._error}") from self._error


def launch_live(
    scenario: Scenario,
    *,
    profile: Profile | None = None,
    split: str = "test",
    entry: str = "drlctl.runtime.node",
    cost_model: str = "",
    waits: bool = False,
) -> LiveSystem:
    """Start the scenario's nodes and connect to them.

    The models are built if the cache does not have them.

    With several devices (`topology.num_devices`) this is the system of the first one, and
    `other_devices` has those of the others. Only the first one sends the background load. With a
    training job, there is a device node for each of its clients.

    With `waits`, the workload waits for a late agent. Raises InvalidProfile for a model that is
    only a table.
    """
    require_posix()
    if profile is not None:
        profile.check_runs_live()

    for line in scenario.topology.describe_simulated_only():
        log.warning(line)

    model_dirs = ensure_emulated_models(scenario, profile)
    nodes = launch_nodes(
        scenario.topology,
        *model_dirs,
        entry=entry,
        cost_model=cost_model,
        limits=scenario.episode_limits,
        num_devices=scenario.num_devices,
        training=build_job_access(scenario),
    )
    return connect_live(scenario, nodes, profile, split, waits=waits)


def connect_live(
    scenario: Scenario,
    nodes: RunningNodes,
    profile: Profile | None,
    split: str,
    *,
    waits: bool = False,
    keys: str = "",
) -> LiveSystem:
    """Connect a live system to the scenario's running nodes.

    Closing it stops them. `keys` are the keys for the first edge.
    """
    other_devices: list[LiveSystem] = []
    try:
        model_dir, *_ = ensure_emulated_models(scenario, profile)
        manifest = load_manifest(model_dir)
        examples = load_sample(model_dir, split)
        alone = replace(scenario, background=BackgroundConfig())
        for index, name in enumerate(scenario.topology.list_names("device")[1:], start=1):
            address = nodes.addresses[name]
            other = LiveSystem(
                alone, address, "", manifest, examples, profile=profile, waits=waits, index=index
            )
            other_devices.append(other)

        return LiveSystem(
            scenario,
            nodes.device_address,
            nodes.edge_address,
            manifest,
            examples,
            profile=profile,
            nodes=nodes,
            job=make_live_job(scenario, nodes, profile),
            other_devices=other_devices,
            waits=waits,
            keys=keys,
        )
    except DrlctlError, OSError:
        for system in other_devices:
            system.close()
        nodes.stop()
        raise
