"""The process of one node: sockets and threads around a state machine.

    python -m drlctl.runtime.node --config node.json

Prints one JSON line when it is ready. Serves until SIGTERM or SIGINT, with `exit_with_parent` also until its parent ends.
"""

from __future__ import annotations

import argparse
import gc
import logging
import math
import os
import platform
import secrets
import signal
import sys
import time
from collections import deque
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from functools import partial
from pathlib import Path
from types import FrameType

import msgspec
import psutil

from drlctl.runtime.errors import DrlctlError, InvalidConfig, MalformedMessage
from drlctl.runtime.host.logs import configure, log_state
from drlctl.runtime.host.platforms import require_posix
from drlctl.runtime.host.processor import describe_processor
from drlctl.runtime.inference.batch_cost import fixed_fractions
from drlctl.runtime.inference.difficulty import DifficultyPredictor
from drlctl.runtime.keys.identity import split_address
from drlctl.runtime.keys.keyring import Keyring, keys_dir
from drlctl.runtime.messages import TIERS, Outcome, Refused, StatusReport
from drlctl.runtime.models.difficulty import DIFFICULTY_NAME, read_difficulty
from drlctl.runtime.node.config import NodeConfig, load_node_config
from drlctl.runtime.node.device.machine import DeviceMachine, Fallback
from drlctl.runtime.node.machine import NodeMachine
from drlctl.runtime.node.provision import Provision, provide
from drlctl.runtime.node.roaming_machine import RoamingDevice
from drlctl.runtime.node.server import EdgeMachine
from drlctl.runtime.node.workers.compute_worker import ComputeWorker, DelayLine
from drlctl.runtime.node.workers.input_inspector import Inspector
from drlctl.runtime.node.workers.model_loader import ModelLoader
from drlctl.runtime.node.workers.service_copier import ServiceCopier
from drlctl.runtime.protocol.events import (
    Announced,
    ConnectionChanged,
    CopyService,
    CutOff,
    DropHeld,
    Event,
    Inspect,
    Instruction,
    KeepFile,
    Load,
    ModelCopied,
    Note,
    ReadPart,
    Received,
    Rejected,
    Run,
    RunBatch,
    RunMeasure,
    Send,
    Source,
    Stop,
    Tick,
    TrainerDone,
    Undelivered,
    Unload,
    UseControllers,
    UseEdges,
)
from drlctl.runtime.protocol.identity import ForOneVersion, HostedModels, Identity
from drlctl.runtime.protocol.peers.connection import Connection
from drlctl.runtime.protocol.peers.downstream import Downstream
from drlctl.runtime.protocol.peers.edge_choice import EdgeChoice
from drlctl.runtime.protocol.permissions import Permissions, trusts_edge
from drlctl.runtime.protocol.reuse.streams import Streams
from drlctl.runtime.text import printable_block
from drlctl.runtime.topology import LinkConfig, Topology
from drlctl.runtime.training.worker import TrainingWorker
from drlctl.runtime.transport.discovery import Announcer, Browser
from drlctl.runtime.transport.frames import num_bytes, to_frames, unseal
from drlctl.runtime.transport.link_rates import check_rate
from drlctl.runtime.transport.links import EmulatedLink
from drlctl.runtime.transport.sockets import Context, Dealer, Descriptor, Endpoint, Monitor, Poller, Router, Waker

log = logging.getLogger(__name__)

DRAIN_MESSAGES = 64
"""Most messages that are read from one socket before the others are read."""
LONGEST_WAIT_S = 1.0
STOPPING_WAIT_S = 0.01
"""Longest wait for events while the node stops."""
SWITCH_INTERVAL_S = 5e-4
"""Longest time for which a Python thread keeps the interpreter while others wait. It is shorter than a stage takes."""


def _trust(config: NodeConfig) -> Callable[[str], bool]:
    """Whether the node may use an edge that others name. A device has keys towards its edges even if it listens without them."""
    has_keys = config.keys or (config.tier == "device" and (config.discover or any(split_address(one)[1] for one in config.above)))
    return partial(trusts_edge, Keyring(Path(config.keys or keys_dir())) if has_keys else None)


def build_machine(
    config: NodeConfig,
    provision: Provision,
    fallback: Fallback | None,
    fixed_fractions: dict[str, dict[str, float]] | None = None,
    difficulty: dict[str, DifficultyPredictor] | None = None,
) -> NodeMachine:
    """The state machine of a node. `fixed_fractions` by model and variant, if it forms batches (runtime/inference/batch_cost.py)."""
    topology = config.topology
    models = HostedModels([engine.manifest for engine in provision.engines.values()])
    tier, reference_s = topology.tier(config.tier), models.find(models.names[0]).full_reference_s
    own, *above = (topology.tier(name).slowdown_for(reference_s) for name in TIERS[TIERS.index(config.tier) :])
    identity = Identity(
        name=config.name,
        tier=config.tier,
        pid=os.getpid(),
        host=platform.node(),
        processor=describe_processor(),
        slowdown=own,
        has_fixed_times=tier.emulated,
        max_waiting=tier.max_waiting,
        tenancy=tier.tenancy,
        max_similarity=config.max_similarity,
        batching=tier.batching,
        fixed_fractions=fixed_fractions or {},
        slowdowns_above=tuple(above),
        instance=secrets.token_hex(8),
    )
    own_trace = "" if config.name == config.tier else f":{config.name}"  # devices have different rate traces
    up_link = {"device": (f"uplink{own_trace}", topology.uplink), "edge": (f"wan{own_trace}", topology.wan), "cloud": None}[config.tier]
    down_link = ("uplink", topology.uplink) if config.tier == "edge" else ("wan", topology.wan)
    upstream = None
    if config.above or config.discover:
        if up_link is None:
            raise InvalidConfig(f"a cloud node has no node above it, got upstream {config.upstream!r}")
        upstream = Connection(_emulated(*up_link), topology.telemetry_period_s, topology.silence_s)
    if config.tier == "cloud":
        return NodeMachine(
            identity,
            models,
            upstream,
            Downstream(_maker(*down_link)),
            cache=tier.cache,
            manifests=provision.manifests,
            model_memory=provision.model_memory,
        )
    if config.tier == "edge":
        return EdgeMachine(
            identity,
            models,
            upstream,
            Downstream(_maker(*down_link), _maker("neighbour", topology.neighbour)),
            cache=tier.cache,
            manifests=provision.manifests,
            model_memory=provision.model_memory,
            neighbours={address.encode(): _neighbour(address, f"neighbour{own_trace}", topology) for address in config.neighbours},
            handover=tier.handover,
            trusts=_trust(config),
        )
    if isinstance(fallback, ForOneVersion):
        fallback.check_version(models.find(models.names[0]))
    edges = EdgeChoice(config.name, models.versions, config.above, _trust(config), discovers=config.discover)
    return (DeviceMachine if upstream is None else partial(RoamingDevice, edges))(
        identity,
        models,
        upstream,
        max_in_flight=topology.max_in_flight,
        decision_budget_s=topology.decision_budget_s,
        compute_power=topology.compute_power,
        radio_power=topology.radio_power,
        fallback=fallback,
        controller=config.controller,
        cache=tier.cache,
        streams=Streams(tier.filter) if tier.filter is not None else None,
        difficulty=difficulty or {},
        manifests=provision.manifests,
        model_memory=provision.model_memory,
    )


def _neighbour(address: str, link: str, topology: Topology) -> Connection:
    """The connection to a neighbour. A node's emulated links to neighbours follow one rate trace, each with its own queue."""
    emulated = _emulated(link, topology.neighbour)
    return Connection(emulated, topology.telemetry_period_s, topology.silence_s, "neighbour", address.encode())


def _difficulty(config: NodeConfig) -> dict[str, DifficultyPredictor]:
    """Model -> its difficulty predictor. The first model must have one, others may.

    Raises InvalidPredictor if it is missing or of other weights than the model; InvalidConfig for a device without model folders.
    """
    if not config.topology.tier(config.tier).difficulty:
        return {}
    if not config.model_dirs:
        raise InvalidConfig("difficulty prediction needs the first model's folder in model_dirs: fetched models have no predictor")
    first, *others = map(Path, config.model_dirs)
    folders = [first, *(folder for folder in others if (folder / DIFFICULTY_NAME).exists())]
    return {predictor.card.model: predictor for predictor in map(read_difficulty, folders) if predictor.targets}


def _maker(name: str, link: LinkConfig) -> Callable[[], EmulatedLink] | None:
    """Creates emulated links for answers, one for each node below, with equal properties and its own queue. Raises InvalidConfig."""
    if not link.emulated:
        return None
    check_rate(link.down_rate)  # check it now, because the first link is created when a node below connects
    return lambda: EmulatedLink(link.down_rate, link.delay_s, link.jitter_s, name, "down")


def _emulated(name: str, link: LinkConfig) -> EmulatedLink | None:
    return EmulatedLink(link.rate, link.delay_s, link.jitter_s, name, "up") if link.emulated else None


class Node:
    """Performs the instructions of a state machine, and passes events to it. Leaving the `with` block closes all threads and sockets."""

    def __init__(
        self,
        config: NodeConfig,
        fallback: Fallback | None = None,
        on_status: Callable[[StatusReport], None] | None = None,
        on_outcome: Callable[[Outcome], None] | None = None,
    ) -> None:
        """`on_status` gets the status once a second, and when it stops; `on_outcome` each outcome, once sent. Both must be quick."""
        self._on_status, self._on_outcome = on_status, on_outcome
        tier = config.topology.tier(config.tier)
        with ExitStack() as stack:
            self._context = stack.enter_context(Context(config.keys, config.insecure))
            self._waker = stack.enter_context(closing(Waker()))
            self._browser = stack.enter_context(closing(Browser(_trust(config), self._waker.wake))) if config.discover else None
            self._announced: tuple[str, ...] = ()
            above = partial(self._known_edges, config) if config.discover or config.other_edges else config.upstream
            provision = provide(config, config.tier, tier.model_memory_bytes, self._context, above, tier.provider_order)
            engines = provision.engines
            if not provision.in_memory and tier.batching.max_batch > 1 and tier.batching.fixed_fraction is None:
                raise InvalidConfig("batching.fixed_fraction must be set on a node that loads models on demand, which cannot measure it")
            self.machine = build_machine(
                config,
                provision,
                fallback,
                {name: fixed_fractions(engine, tier.batching) for name, engine in engines.items()},
                _difficulty(config),
            )
            self._router = self._context.router(config.listen)
            stack.callback(self._router.close)
            hashes = {file.sha256 for file in provision.manifests.values()}
            self._permissions = Permissions(config.tier, hashes, self._context.keyring)
            self._neighbours = {address.encode(): self._context.dealer(address, is_watched=True) for address in config.neighbours}
            for neighbour in self._neighbours.values():
                stack.callback(neighbour.close)
            self._controllers: dict[bytes, Dealer] = {}
            stack.callback(self._keep_controllers, frozenset())
            self._engines = engines
            self._worker = ComputeWorker(engines, self._waker.wake)
            stack.callback(self._worker.close)
            self._inspector = Inspector(self._waker.wake)
            stack.callback(self._inspector.close)
            self._model_loader = ModelLoader(engines, provision.store, self._waker.wake)
            stack.callback(self._model_loader.close)
            self._trainer = TrainingWorker(self._waker.wake, self._worker.busy_s, config.training)
            stack.callback(self._trainer.close)
            self._quick: deque[Run | RunBatch] = deque()
            self._delays = DelayLine(self._waker.wake)
            stack.callback(self._delays.close)
            self._copier = stack.enter_context(closing(ServiceCopier(self._context, provision, tier, self._waker.wake)))
            peers = self._neighbours.values()
            self._monitors = {peer.monitor: peer for peer in peers if peer.monitor is not None}
            self._poller = Poller([self._router, self._waker, *peers, *self._monitors])
            self._join(config, stack)
            self._parent: Descriptor | None = None
            if config.exit_with_parent:
                self._parent = Descriptor(sys.stdin.fileno())
                self._poller.add(self._parent)
            self._grace_s, self._stop_at_s, self._num_stops = config.grace_s, math.inf, 0
            self._next_memory_s = 0.0
            if config.controller:
                self._add_controller(config.controller.encode())
            self._stack = stack.pop_all()

    def _join(self, config: NodeConfig, stack: ExitStack) -> None:
        """Connect to the nodes above, and announce an edge."""
        self._above: dict[bytes, Dealer] = {}
        """A device's edges by address; an edge's cloud without a name."""
        stack.callback(self._use_edges, frozenset())
        for address in config.above:
            self._add_above(address.encode() if config.tier == "device" else b"", address)
        if config.announce and self._context.keyring is not None:
            stack.callback(Announcer(self.address, self._context.keyring.own).close)

    @property
    def address(self) -> str:
        """Address on which it listens."""
        return self._router.address

    def __enter__(self) -> Node:
        return self

    def __exit__(self, *exc: object) -> None:
        self._stack.close()

    def providers(self) -> dict[str, tuple[str, ...]]:
        """`model/variant` -> the execution providers that compute its loaded segments."""
        engines = self._engines.copy()  # the copier's thread may add one
        return {f"{name}/{variant}": used for name, engine in engines.items() for variant, used in engine.providers().items()}

    def stop(self) -> None:
        """End `run` when the accepted requests are answered; the second call ends it at once. Signal handlers and threads may call it."""
        self._num_stops += 1
        self._waker.wake()

    def run(self) -> None:
        """Process events until `stop` is called."""
        self._tick()
        while not self._is_done():
            longest_s = LONGEST_WAIT_S if self._stop_at_s == math.inf else STOPPING_WAIT_S
            wait_s = 0.0 if self._quick else min(self.machine.next_tick_at_s - time.perf_counter(), longest_s)
            for endpoint in self._poller.wait(max(0.0, wait_s)):
                self._read(endpoint)
            self._take_computed()
            while self._inspector.done:
                self._handle(msgspec.structs.replace(self._inspector.done.popleft(), at_s=time.perf_counter()))
            while self._model_loader.done:
                self._handle(msgspec.structs.replace(self._model_loader.done.popleft(), at_s=time.perf_counter()))
            while self._trainer.done:
                self._handle(TrainerDone(result=self._trainer.done.popleft(), at_s=time.perf_counter()))
            if self._copier.done:
                self._take_copied()
            if self._browser is not None and self._browser.addresses is not self._announced:
                self._announced = self._browser.addresses
                self._handle(Announced(addresses=self._announced, at_s=time.perf_counter()))
            while self._delays.released:
                self._send(self._delays.released.popleft())
            if self._quick:
                self._handle(self._worker.perform(self._quick.popleft()))
            self._tick()

    def _is_done(self) -> bool:
        """Whether the process may end. The first call after `stop` tells the nodes below."""
        if not self._num_stops:
            return False
        at_s = time.perf_counter()
        if self._stop_at_s == math.inf:
            self._stop_at_s = at_s + self._grace_s
            self._handle(Stop(at_s=at_s))
            self._publish(at_s)
        is_idle = self.machine.may_stop(at_s) or not self._router.num_connections
        return self._num_stops > 1 or at_s >= self._stop_at_s or (is_idle and self._delays.is_done)

    # ------------------------------------------------------------ events

    def _read(self, endpoint: Endpoint) -> None:
        if endpoint is self._waker:
            self._waker.clear()
        elif endpoint is self._parent:
            self._num_stops += 0 if os.read(sys.stdin.fileno(), 4096) else 2  # nobody is left whom the node could serve
        elif isinstance(endpoint, Router):
            for _ in range(DRAIN_MESSAGES):
                received = endpoint.recv()
                if received is None:
                    return
                self._take("down", received[1], received[0])
                self._take_computed()
        elif isinstance(endpoint, Monitor):
            dealer = self._monitors[endpoint]
            source, name = self._whose(dealer)
            change, _ = endpoint.next()
            if change == "closed":
                self._read(dealer)  # answers that arrived before the end of the connection
            if change in {"opened", "closed"}:
                self._handle(ConnectionChanged(source=source, peer=name, change=change, at_s=time.perf_counter()))
        elif isinstance(endpoint, Dealer):
            source, name = self._whose(endpoint)
            for _ in range(DRAIN_MESSAGES):
                frames = endpoint.recv()
                if frames is None:
                    return
                self._take(source, frames, name)

    def _whose(self, dealer: Dealer) -> tuple[Source, bytes]:
        """Origin of this socket's messages, and the name of the edge, neighbour or controller."""
        for name, above in self._above.items():
            if above is dealer:
                return "up", name
        for name, neighbour in self._neighbours.items():
            if neighbour is dealer:
                return "neighbour", name
        return "controller", next((address for address, controller in self._controllers.items() if controller is dealer), b"")

    def _take_computed(self) -> None:
        """Handle finished computations. Called between messages too, so that the worker does not idle."""
        while self._worker.done:
            self._handle(msgspec.structs.replace(self._worker.done.popleft(), at_s=time.perf_counter()))

    def _take_copied(self) -> None:
        copied = self._copier.done.popleft()
        if isinstance(copied, ModelCopied):
            self._permissions.add_manifest(copied.file.sha256)
        self._handle(msgspec.structs.replace(copied, at_s=time.perf_counter()))

    def _take(self, source: Source, frames: list[bytes | memoryview], peer: bytes) -> None:
        at_s = time.perf_counter()
        try:
            message, payload = unseal(frames)
        except MalformedMessage as exc:
            log.debug("malformed message from %s: %s", source, exc)
            self._handle(Rejected(reason=str(exc), at_s=at_s))
            return
        refusal = self._permissions.refusal(source, message, self._router.sender if source == "down" else None)
        if refusal:
            self._handle(Rejected(reason=refusal, at_s=at_s))
            request_id = getattr(message, "request_id", None)
            if source == "down" and request_id is not None:
                self._router.send(peer, to_frames(Refused(request_id=request_id, message=refusal)))
            return
        self._handle(Received(source=source, message=message, payload=payload, num_bytes=num_bytes(frames), at_s=at_s, peer=peer))

    def _tick(self) -> None:
        at_s = time.perf_counter()
        if at_s >= self._next_memory_s:
            self._next_memory_s = at_s + 1.0
            if self._browser is not None:
                self._browser.has_edge = len(self.machine.telemetry(at_s)) > 1
            self._handle(Tick(at_s=at_s, memory_bytes=peak_memory_bytes(), providers=self.providers()))
            self._publish(at_s)
        elif at_s >= self.machine.next_tick_at_s:
            for peer in self._monitors.values():
                if peer.is_moving():
                    source, name = self._whose(peer)
                    self._handle(ConnectionChanged(source=source, peer=name, change="moving", at_s=at_s))
            self._handle(Tick(at_s=at_s))

    def _publish(self, at_s: float) -> None:
        if self._on_status is not None:
            self._on_status(self.machine.status(0, at_s))

    # ------------------------------------------------------------ instructions

    def _handle(self, event: Event) -> None:
        for instruction in self.machine.handle(event):
            self._perform(instruction)

    def _perform(self, instruction: Instruction) -> None:
        match instruction:
            case Send(release_at_s=release_at_s):
                if release_at_s > time.perf_counter():
                    self._delays.hold(instruction)
                else:
                    self._send(instruction)
            case DropHeld(client=client):
                self._delays.drop(client)
            case Run() | RunBatch() if self._worker.is_quick(instruction):
                self._quick.append(instruction)
            case Run() | RunBatch() | RunMeasure():
                self._worker.submit(instruction)
            case Inspect() if self._inspector.is_quick(instruction):
                self._handle(self._inspector.inspect(instruction))
            case Inspect():
                self._inspector.submit(instruction)
            case Load() | Unload() | KeepFile() | ReadPart():
                self._model_loader.submit(instruction)
            case UseControllers(addresses=addresses):
                self._use_controllers(addresses)
            case UseEdges(addresses=addresses):
                self._use_edges(addresses)
            case CopyService():
                self._copier.submit(instruction)
            case CutOff(peer=peer):
                self._router.cut_off(peer)
            case Note(text=text, details=details, level=level):
                log_state(text, details, level)
            case _:
                self._trainer.submit(instruction)

    def _send(self, send: Send) -> None:
        sent = False
        if send.target == "down":
            sent = self._router.send(send.peer, send.frames)
            if self._on_outcome is not None and send.outcome is not None:
                self._on_outcome(send.outcome)
        elif send.target == "up":
            sent = send.peer in self._above and self._above[send.peer].send(send.frames)
        elif send.target == "neighbour":
            sent = self._neighbours[send.peer].send(send.frames)
        elif send.peer in self._controllers:
            sent = self._controllers[send.peer].send(send.frames)
        if not sent:
            self._handle(Undelivered(target=send.target, request_id=send.request_id, at_s=time.perf_counter()))

    def _known_edges(self, config: NodeConfig) -> list[str]:
        return [*config.above, *filter(_trust(config), self._browser.addresses if self._browser is not None else ())]

    def _use_edges(self, addresses: frozenset[bytes]) -> None:
        """Connect to new edges and disconnect from others. An edge without a valid address never answers."""
        for address in self._above.keys() - addresses:
            with closing(self._above.pop(address)) as edge:
                assert edge.monitor is not None
                self._poller.remove(self._monitors.pop(edge.monitor))
                self._poller.remove(edge.monitor)
        for address in addresses - self._above.keys():
            try:
                self._add_above(address, address.decode())
            except InvalidConfig as exc:
                log.warning("cannot connect to an edge: %s", exc)

    def _add_above(self, name: bytes, address: str) -> None:
        self._above[name] = dealer = self._context.dealer(address, is_watched=True)
        assert dealer.monitor is not None
        self._monitors[dealer.monitor] = dealer
        self._poller.add(dealer)
        self._poller.add(dealer.monitor)

    def _use_controllers(self, addresses: frozenset[bytes]) -> None:
        """Connect to new controllers and disconnect from others. Without a valid address, the fallback decides the client's requests."""
        self._keep_controllers(addresses)
        for address in addresses - self._controllers.keys():
            try:
                self._permissions.check_controller(address.decode())
                self._add_controller(address)
            except InvalidConfig as exc:
                log.warning("cannot connect to the controller: %s", exc)
                self._handle(Rejected(reason=str(exc), at_s=time.perf_counter()))

    def _add_controller(self, address: bytes) -> None:
        self._controllers[address] = controller = self._context.dealer(address.decode())
        self._poller.add(controller)

    def _keep_controllers(self, addresses: frozenset[bytes]) -> None:
        """Disconnect from all other controllers."""
        for address in self._controllers.keys() - addresses:
            controller = self._controllers.pop(address)
            self._poller.remove(controller)
            controller.close()


def peak_memory_bytes() -> int:
    """Peak resident set size of this process; 0 if it cannot be read, for example because too many files are open.

    It is read from /proc if possible, because getrusage also counts the process before exec, which is the launcher.
    """
    with suppress(OSError):
        for line in Path("/proc/self/status").read_text(encoding="ascii").splitlines():
            if line.startswith("VmHWM:"):
                return int(line.split()[1]) * 1024
    with suppress(OSError, psutil.Error):
        return int(psutil.Process().memory_info().rss)
    return 0


@contextmanager
def stopping_on_signals(node: Node) -> Iterator[None]:
    """Stop the node on SIGTERM and SIGINT."""

    def stop(number: int, frame: FrameType | None) -> None:
        node.stop()

    previous = {number: signal.signal(number, stop) for number in (signal.SIGTERM, signal.SIGINT)}
    try:
        yield
    finally:
        for number, handler in previous.items():
            signal.signal(number, handler)


def run_node(
    config: NodeConfig,
    fallback: Fallback | None = None,
    on_status: Callable[[StatusReport], None] | None = None,
    http: str = "",
    on_outcome: Callable[[Outcome], None] | None = None,
) -> int:
    """Run one node until it is stopped. Returns the exit code of the process.

    `on_status` and `on_outcome` as in Node. `http`: address of its status pages, which the ready line tells.
    """
    require_posix()
    with Node(config, fallback, on_status, on_outcome) as node, stopping_on_signals(node):
        ready = {
            "ready": True,
            "name": config.name,
            "tier": config.tier,
            "address": node.address,
            "http": http or None,
            "pid": os.getpid(),
            "providers": node.providers(),
        }
        sys.stdout.write(msgspec.json.encode(ready).decode() + "\n")
        sys.stdout.flush()
        sys.setswitchinterval(SWITCH_INTERVAL_S)
        gc.collect()
        gc.freeze()  # objects that exist now live until the end, and the garbage collector can skip them
        node.run()
    gc.freeze()  # after a training job, collecting the objects of torch would delay the exit by a second
    return 0


def main(argv: list[str] | None = None) -> int:
    """Run one node. Its fallback is device-only."""
    parser = argparse.ArgumentParser(prog="python -m drlctl.runtime.node", description=main.__doc__)
    parser.add_argument("--config", type=Path, required=True)
    configure()
    try:
        return run_node(load_node_config(parser.parse_args(argv).config))
    except DrlctlError as exc:
        sys.stderr.write(f"error: {printable_block(str(exc))}\n")
        return exc.exit_code
