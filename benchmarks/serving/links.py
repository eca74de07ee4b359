"""Benchmark on links that the kernel shapes.

It measures who decides and at what cost, large images, idle traffic, restarts and floods.

Needs Linux.

    python -m benchmarks.serving.links WORK MODEL PHOTOS [EXPERIMENT...]

Three hosts with keys (namespaces.py) serve a model of images that was added with
`drlctl models add`. Only the speeds of the tiers are emulated. The first run trains a policy for
the site, at 20 Mbit/s and a round trip of 30 ms; WORK keeps it, and the logs. Unless a line says
otherwise, the link is that one, and 4 photographs a second have a deadline of 750 ms.
"""

from __future__ import annotations

import argparse
import itertools
import random
import signal
import socket
import subprocess
import sys
import threading
import time
from collections import Counter
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from pathlib import Path

import numpy as np
import psutil

from benchmarks.network.namespaces import FRAME_BYTES, PLACES, Network, Site, become_device
from benchmarks.serving import drives
from benchmarks.tables import Recorder
from drlctl.agents.heuristics.tuned import format_tuned
from drlctl.agents.learned.bundle import Bundle, load_bundle
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.host.steal import StealMeter, is_disturbed
from drlctl.runtime.messages import Decided, Decision, Observation, Outcome, StartEpisode, Submit
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.transport.link_rates import GRID_S, TraceRate
from drlctl.runtime.transport.session import make_session_ids
from drlctl.runtime.transport.tcp_model import PACKET_BYTES

SCENARIO = """name = "my"
model = "{model}"
workload = {{ rate_per_s = 4.0, burst_rate_per_s = 8.0, deadline_s = 0.75 }}
lossy.always = ["all"]
[topology]
device.full_model_s = 0.3
edge.full_model_s = 0.06
cloud.full_model_s = 0.05
"""
SINK_PORT = 7009
SINK = f"""import socket, threading
def drain(connection):
    while connection.recv(1 << 20): ...
server = socket.create_server(("", {SINK_PORT}))
while True: threading.Thread(target=drain, args=(server.accept()[0],)).start()"""
FLOOD = """import sys
from drlctl.runtime.messages import *
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
keys, address, kind = sys.argv[1:]
question = {"status": StatusQuery(request_id=1), "pings": Ping(sequence=1)}[kind]
session = Session(Context(keys), address)
while True:
    session.send(question, timeout_s=60)
    session.dealer.recv()"""
IDLE_S, COUNTED_S = 30, 120
MODEM_BUFFER_BYTES = 500_000
MAX_ATTEMPTS = 3


class Experiments:
    """The experiments on one site. Each prints a line for each of its cases."""

    def __init__(self, site: Site, model_dir: Path, photos: Path, trace: Path | None) -> None:
        self._site = site
        self._network = site.network
        self._manifest = manifest = load_manifest(model_dir)
        self._photos = [np.fromfile(path, np.uint8) for path in sorted(photos.rglob("*.jpg"))[:300]]
        self._model_dir = model_dir
        self._trace = trace
        self._recorder = Recorder()
        self._to_edge = Decision(
            model=manifest.model,
            variant="fp32",
            cuts=(0, manifest.num_stages),
            exit=len(manifest.exit_ends) - 1,
        )
        self._ids = make_session_ids()
        self._bundle = site.work / "train" / "bundle"

    def deploy(self) -> None:
        site = self._site
        site.start_controller()
        for tier in ("cloud", "edge", "device"):
            site.start_node(tier)
        if not self._bundle.exists():
            self._requests(40)
            assert not site.drlctl("edge", "train", "--site", "--out", "train").wait()
        self._use(load_bundle(self._bundle))

    # ------------------------------------------------------------ measuring

    def _requests(
        self,
        seconds: float,
        per_s: float = 4.0,
        decision: Decision | None = None,
        deadline_s: float = 0.75,
    ) -> list[Outcome]:
        rng = random.Random(1)
        due_s = list(
            itertools.takewhile(
                lambda at_s: at_s < seconds,
                itertools.accumulate(iter(lambda: rng.expovariate(per_s), None)),
            )
        )
        return self._send(
            [(at_s, rng.choice(self._photos)) for at_s in due_s], decision, deadline_s
        )

    def _send(
        self,
        images: Sequence[tuple[float, np.ndarray]],
        decision: Decision | None,
        deadline_s: float,
        policy: Decision | None = None,
    ) -> list[Outcome]:
        """Send each image at its time, without waiting for responses.

        `policy`: the response to the device's questions. In contrast to a `decision`, the device
        may then hedge and try again.
        """
        outcomes: list[Outcome] = []

        def receive(timeout_s: float) -> bool:
            message, _ = session.receive(timeout_s) or (None, None)
            if isinstance(message, Outcome):
                outcomes.append(message)
            elif isinstance(message, Observation) and policy is not None:
                session.send(Decided(request_id=message.request_id, decision=policy))
            return message is not None

        with self._site.client() as session:
            if policy is not None:
                session.send(StartEpisode(seed=0, starts_in_s=0.0, decides=True, is_guest=True))
            began_s = time.monotonic()
            for at_s, image in images:
                while (left_s := began_s + at_s - time.monotonic()) > 0:
                    receive(left_s)
                session.send(
                    Submit(
                        request_id=next(self._ids),
                        model=self._manifest.model,
                        deadline_s=deadline_s,
                        decision=decision,
                    ),
                    image,
                )
            while len(outcomes) < len(images):
                assert receive(deadline_s + 2), "the device did not answer"
        return outcomes

    def _play(self, label: str, seconds: float = 25.0, per_s: float = 4.0) -> None:
        """Print who decided, how long that took, and how the requests ended."""
        before = self._counters()
        outcomes = self._requests(seconds, per_s)
        events = self._counters() - before
        by = Counter(one.decided_by for one in outcomes)
        why = ", ".join(
            f"{events[name]} {name}"
            for name in ("drift", "decided_again", "overdue")
            if events[name]
        )
        wait_ms = np.median([one.breakdown.decision_s for one in outcomes]) * 1e3
        print(
            f"{label}: policy {by['policy']} of {len(outcomes)}{why and f' ({why})'}, decision"
            f" {wait_ms:.2f} ms, {_ended(outcomes)}"
        )

    def _counters(self) -> Counter[str]:
        with self._site.client() as session:
            return Counter(session.status().counters)

    def _until_tiers(self, number: int, limit_s: float = 60.0) -> str:
        """Wait until the device reaches so many tiers, and tell how long that took."""
        began_s = time.monotonic()
        with self._site.client() as session:
            while len(session.status().telemetry) != number:
                if time.monotonic() - began_s > limit_s:
                    return f"not within {limit_s:g} s"
                time.sleep(0.02)
        return f"after {time.monotonic() - began_s:.1f} s"

    @contextmanager
    def _beside(self, step: Callable[[], object]) -> Iterator[None]:
        """Repeat a step in another thread while the block runs."""
        ended = threading.Event()

        def repeat() -> None:
            while not ended.is_set():
                step()

        thread = threading.Thread(target=repeat)
        thread.start()
        try:
            yield
        finally:
            ended.set()
            thread.join()

    @contextmanager
    def _another_upload(self) -> Iterator[None]:
        with (
            socket.create_connection((self._network.ip(*PLACES["edge"]), SINK_PORT)) as upload,
            self._beside(lambda: upload.send(bytes(8192))),
        ):
            # Closing drops what is unsent.
            upload.setsockopt(socket.SOL_SOCKET, socket.SO_LINGER, bytes([1, 0, 0, 0, 0, 0, 0, 0]))
            yield

    # ------------------------------------------------------------ experiments

    def decisions(self) -> None:
        """Who decides at other round trips, and without the controller."""
        for round_trip_ms in (2, 30, 100, 300):
            self._network.set_link(20, round_trip_ms / 1e3)
            self._requests(6)
            self._play(f"round trip {round_trip_ms} ms")
        self._network.set_link(20)
        self._requests(8)
        self._site.kill("controller")
        self._play("controller killed")
        self._site.start_controller()

    def waiting(self) -> None:
        """How much longer the client waits if the policy decides, and not the client itself.

        The result is divided by the policy's own time.

        The two alternate, with one photograph and the same decision. Times of computing and
        queueing are left out, because they vary more.
        """
        self._network.set_link(100, 0.002)
        ((usual, _),) = Counter(one.decision for one in self._requests(6)).most_common(1)
        rest_s: dict[str, list[float]] = {"policy": [], "client": []}
        own_s = []
        with self._site.client() as session:
            for given in [None, usual] * 150:
                began_s = time.perf_counter()
                outcome = session.infer(self._manifest.model, self._photos[0], 0.75, given)
                parts = outcome.breakdown
                if outcome.decision == usual and outcome.decided_by in rest_s:
                    rest_s[outcome.decided_by].append(
                        time.perf_counter()
                        - began_s
                        - sum(parts.compute_s + parts.queue_s + parts.codec_s)
                    )
                    own_s += [parts.decision_s] if given is None else []
                time.sleep(0.1)

        wait_ms = (np.median(rest_s["policy"]) - np.median(rest_s["client"])) * 1e3
        own_ms = np.median(own_s) * 1e3
        print(
            f"{len(own_s)} decisions: the wait is {wait_ms:.2f} ms, {wait_ms / own_ms:.2f} times"
            f" the policy's own {own_ms:.2f} ms"
        )

    def rough(self) -> None:
        """Loss, another upload, and the uplinks of three drives."""
        self._network.set_link(20, loss=0.02)
        self._play("2 % loss")
        for buffer_s in (0.1, 2):
            self._network.set_link(5, buffer_s=buffer_s)
            with self._another_upload():
                self._play(f"5 Mbit/s beside another upload, buffer {buffer_s} s", per_s=2)

        if self._trace is not None:
            for number, drive in enumerate(
                drives.write_drives(self._trace, self._site.work), start=1
            ):
                with self._driving(drives.rates_of(drive, number)):
                    self._play(f"drive {number}", drives.DRIVE_S, per_s=2)

    def drives(self) -> None:
        """The cost of five policies on three drives, live and simulated with the same requests.

        The requests have the scenario's bursts.

        A drive during which the hypervisor took the processors away is played again.
        """
        if self._trace is None:
            print("needs --trace")
            return

        comparison = drives.DriveComparison(self._site.work, self._trace)
        examples = load_sample(self._model_dir, drives.SPLIT)
        errors_percent = []
        for name, contender in comparison.contenders.items():
            if contender.bundle is not None:
                self._use(contender.bundle, format_tuned(contender.rule) if contender.rule else "")
            everywhere = comparison.simulated_costs(contender, comparison.others, 100, 1000).mean()
            label = f" ({contender.decision.label()})" if contender.decision else ""
            print(f"{name}{label}: simulated on the other uplinks {everywhere:.3f}")
            for seed, drive in enumerate(comparison.drives, start=1):
                requests = comparison.requests(seed, len(examples.labels))
                images = [
                    (at_s, examples.get_sent_inputs(example)[0])
                    for at_s, example in zip(requests.arrival_s, requests.example, strict=True)
                ]
                (simulated,) = comparison.simulated_costs(contender, drive, seed, 1)
                for outcomes, steal in self._play_drive(drive, seed, images, contender.decision):
                    live = comparison.live_cost(outcomes)
                    costs = (
                        f"live {live:.3f}, simulated {simulated:.3f} ({simulated / live - 1:+.0%})"
                    )
                    print(
                        f"  drive {seed}: {costs}; {_ended(outcomes)}; steal time {steal or 0:.1%}"
                    )
                errors_percent.append(100 * (simulated / live - 1))
        self._use(load_bundle(self._bundle))

        self._recorder.save_figures(
            "drives",
            f"The simulator against {len(errors_percent)} live episodes on measured uplinks",
            {
                "median error of an episode's simulated cost, %": np.median(errors_percent),
                "lowest error, %": min(errors_percent),
                "highest error, %": max(errors_percent),
            },
        )

    def _play_drive(
        self,
        drive: TraceRate,
        seed: int,
        images: Sequence[tuple[float, np.ndarray]],
        decision: Decision | None,
    ) -> Iterator[tuple[list[Outcome], float | None]]:
        """Yield the outcomes and the steal time of each attempt, until one is undisturbed."""
        for _ in range(MAX_ATTEMPTS):
            meter = StealMeter()
            with self._driving(drives.rates_of(drive, seed)):
                outcomes = self._send(images, None, 0.75, decision)
            steal = meter.fraction()
            yield outcomes, steal
            if not is_disturbed(steal):
                return

    def _use(self, bundle: Bundle, rule: str = "") -> None:
        digest = self._site.release(bundle, rule)
        with self._site.client() as session:
            until_s = time.monotonic() + 60
            while (
                policy := session.status().policy
            ) is None or digest not in policy.digests.values():
                assert time.monotonic() < until_s, (
                    f"the device did not take the bundle {digest[:12]} within 60 s"
                )
                time.sleep(0.1)

    @contextmanager
    def _driving(self, bytes_per_s: np.ndarray) -> Iterator[None]:
        """Let the uplink follow a trace while the block runs.

        The device has just used the link at the first rate.
        """
        mbit = (bytes_per_s / 125_000 * FRAME_BYTES / PACKET_BYTES).tolist()
        self._network.set_link(max(mbit[0], 1))
        self._until_tiers(3)
        self._requests(2)
        began_s = time.monotonic()
        last = [0.0]

        def follow() -> None:
            now = mbit[int((time.monotonic() - began_s) / GRID_S) % len(mbit)]
            if now != last[0]:  # each change lets one more packet pass
                last[0] = now
                self._network.set_rate(now, MODEM_BUFFER_BYTES)
            time.sleep(GRID_S - (time.monotonic() - began_s) % GRID_S)

        with self._beside(follow):
            yield
        self._network.set_link(20)

    def estimates(self) -> None:
        """The device's estimate of a transfer's time, over the measured time.

        The transfer is that of a photograph on the uplink and of its response. The estimate is from
        just before it.
        """
        rng = random.Random(1)
        for mbit in (1, 5, 20, 50):
            self._network.set_link(mbit)
            self._requests(4, 2, self._to_edge, 3)
            rates, ratios = [], []
            with self._site.client() as session:
                for photo in rng.sample(self._photos, 50):
                    link = session.status().links[0]
                    outcome = session.infer(self._manifest.model, photo, 3, self._to_edge)
                    rates.append(link.rate_bytes_per_s / 125_000)
                    ratios.append(
                        (2 * link.delay_s + outcome.link_bytes[0] / link.rate_bytes_per_s)
                        / outcome.breakdown.transfer_s[0]
                    )
                    time.sleep(rng.expovariate(5))

            near = np.mean(abs(np.log(ratios)) < np.log(1.5))
            print(
                f"{mbit} Mbit/s: estimate {np.median(rates):.3g}; within a factor of 1.5:"
                f" {near:.0%}, ratio {np.median(ratios):.2f}"
            )

    def large(self) -> None:
        """Large files behind a deep buffer. A JPEG reader ignores what follows the image."""
        self._network.set_link(1, buffer_s=4)
        for size in (100_000, 300_000, 1_000_000, 4_000_000):
            photo = np.concatenate(
                [self._photos[0], np.zeros(size - len(self._photos[0]), np.uint8)]
            )
            outcomes = [
                one
                for _ in range(1 if size > 1e6 else 3)
                for one in self._send([(1.0, photo)], self._to_edge, 90)
            ]
            print(f"{size / 1e3:g} kB at 1 Mbit/s, buffer 4 s: {_ended(outcomes)}")

    def idle(self) -> None:
        """The traffic of an idle device, and its first request after a pause."""
        self._requests(2)
        time.sleep(IDLE_S)
        before = np.array(psutil.net_io_counters(pernic=True)["far"][:4])
        time.sleep(COUNTED_S)
        up, down, *packets = (
            np.array(psutil.net_io_counters(pernic=True)["far"][:4]) - before
        ) / COUNTED_S
        print(
            f"idle: {up * 0.0864:.1f} MB up and {down * 0.0864:.1f} MB down a day with IP headers,"
            f" {sum(packets) * 60:.0f} packets a minute"
        )
        for label in ("the edge is there", "the edge hangs"):
            (first,) = self._send([(0.0, self._photos[0])], None, 0.75)
            decision = f"{first.decision and first.decision.label()} by the {first.decided_by}"
            print(f"first request after a pause, {label}: {decision}, {_ended([first])}")
            time.sleep(IDLE_S if "there" in label else 0)
            self._site.processes["edge"].send_signal(
                signal.SIGSTOP if "there" in label else signal.SIGCONT
            )

    def reconnect(self) -> None:
        """A satellite link, an outage, and another address."""
        self._network.set_link(5, 0.7)
        self._site.start_node("device")
        print(
            f"round trip 700 ms: the edge is reached {self._until_tiers(3)};"
            f" {_ended(self._requests(10, 1, self._to_edge, 5))}"
        )
        self._network.set_link(20, loss=1.0)
        self._requests(10, 2)
        self._network.set_link(20)
        print(f"after an outage of 10 s: the edge is reached {self._until_tiers(3)}")
        self._requests(5, 2)
        self._network.change_address()
        print(
            f"another address: the edge is lost {self._until_tiers(1)}, and reached"
            f" {self._until_tiers(3)}"
        )

    def boot(self) -> None:
        """A device that has fetched its model and its policy starts again without a network."""
        self._requests(3)
        self._network.set_link(20, loss=1.0)
        self._site.start_node("device")
        self._play("started alone", 10, per_s=1)
        self._network.set_link(20)
        print(f"the network is back: the edge is reached {self._until_tiers(3)}")

    def flood(self) -> None:
        """Another peer of the edge asks without a pause.

        It has the lowest priority, because in the field it has its own processor.
        """
        for kind in ("status", "pings"):
            arguments = (self._site.keys("device"), self._site.address("edge"), kind)
            flooder = self._network.spawn(
                "edge", "nice", "-n", 19, sys.executable, "-c", FLOOD, *arguments
            )
            outcomes = self._requests(12, decision=self._to_edge)
            print(f"a flood of {kind}: {_ended(outcomes)}")
            assert flooder.poll() is None
            flooder.kill()


EXPERIMENTS = (
    "decisions",
    "waiting",
    "rough",
    "drives",
    "estimates",
    "large",
    "idle",
    "flood",
    "boot",
    "reconnect",
)


def _ended(outcomes: Sequence[Outcome]) -> str:
    statuses = ", ".join(
        f"{number} {status}"
        for status, number in Counter(one.status for one in outcomes).most_common()
    )
    latencies_s = [one.latency_s for one in outcomes if one.status == "ok"]
    return statuses + (f", median {np.median(latencies_s) * 1e3:.0f} ms" if latencies_s else "")


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("work", type=Path)
    parser.add_argument("model")
    parser.add_argument("photos", type=Path, help="folder with JPEG files")
    parser.add_argument(
        "experiments",
        nargs="*",
        default=EXPERIMENTS,
        help=f"of {', '.join(EXPERIMENTS)} [default: all, in 35 minutes]",
    )
    parser.add_argument(
        "--trace", type=Path, help="measured rates, .jsonl.gz, for the experiments rough and drives"
    )
    parser.add_argument(
        "--ipv6", action="store_true", help="a network without IPv4; not for the experiment rough"
    )
    given = parser.parse_args()
    if unknown := set(given.experiments) - set(EXPERIMENTS):
        parser.error(f"there is no experiment {', '.join(unknown)}")

    become_device()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    model_dir = ensure_model(given.model)
    given.work.mkdir(parents=True, exist_ok=True)
    with ExitStack() as stack:
        network = Network(stack, 6 if given.ipv6 else 4)
        network.spawn("edge", sys.executable, "-c", SINK, stderr=subprocess.DEVNULL)
        experiments = Experiments(
            Site(network, given.work.resolve(), model_dir, SCENARIO.format(model=given.model)),
            model_dir,
            given.photos,
            given.trace and given.trace.resolve(),
        )
        experiments.deploy()
        for name in given.experiments:
            print(f"-- {name}")
            network.set_link(20)
            getattr(experiments, name)()


if __name__ == "__main__":
    main()
