"""Benchmark of rollouts and rollbacks under load.

They meet kill -9, a full disk, a damaged file, and a slow release.

Needs root.

A controller, a cloud, an edge and two devices run on this host, each with its own key and its own
files. The edge's are on a small tmpfs. The first device is emulated to be 20 times slower, so that
it offloads. A client sends it 20 requests a second with the deadline of 2 s, and compares each
response with that of ONNX Runtime for the version that the response names. The second device has
such a client too, because it votes in canaries. Every process but the first device is killed at
random moments, and started again. Each version has other weights and other classes.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import os
import random
import shutil
import subprocess
import sys
import tempfile
import threading
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

import numpy as np
import onnx
import onnxruntime as ort

from benchmarks.tables import Recorder, Share
from drlctl import AsyncClient
from drlctl.operate.founding import prepare_node, prepare_site
from drlctl.operate.local_site import find_free_port
from drlctl.operate.status import Questions, SystemStatus
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.store import list_stored_files
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.keys.identity import insert_key
from drlctl.runtime.messages import ControllerReport, StatusReport, Tier
from drlctl.runtime.transport.sockets import Context
from drlctl.site.machine import NodeOptions, ensure_own_key
from drlctl.site.releases import ReleaseFolder

RATE_PER_S, NUM_INPUTS, SIDE, CHANNELS, DISK_BYTES = 20, 16, 48, 48, 40 << 20
NODES: dict[str, Tier] = {"cloud": "cloud", "edge": "edge", "device": "device", "other": "device"}
DEVICES = "topology.devices={device={time_factor=20},other={}}"
KILLED = ("controller", "cloud", "edge", "other")
SPLIT = "fp32 x0 d1-e2"
"""The decision for a quarter of the second device's requests.

They show a mix of versions, but fail while a tier is away.
"""
EXACT, LOSSY = 1e-4, 0.15
"""Largest error of an output, relative to the largest output.

EXACT applies with fp32 and no codec, and LOSSY otherwise.
"""


class Version:
    """A built model with random weights, and what ONNX Runtime answers with its file.

    `depth`: its convolutions.
    """

    def __init__(self, folder: Path, seed: int, depth: int, inputs: np.ndarray) -> None:
        rng = np.random.default_rng(seed)
        num_classes = 10 + seed
        shapes = {f"w{n}": (CHANNELS, CHANNELS if n else 3, 3, 3) for n in range(depth + 1)} | {
            "head": (CHANNELS, num_classes)
        }
        layers = " ".join(
            f"c{n} = Conv<pads=[1,1,1,1]>(a{n}, w{n}) a{n + 1} = Relu(c{n})"
            for n in range(depth + 1)
        )
        body = (
            f"{layers} pooled = GlobalAveragePool(a{depth + 1}) flat = Flatten(pooled) y ="
            " MatMul(flat, head)"
        )
        signature = f"(float[N,3,{SIDE},{SIDE}] a0) => (float[N,{num_classes}] y)"
        model = onnx.parser.parse_model(
            f'<ir_version: 8, opset_import: ["": 17]> net {signature} {{ {body} }}'
        )
        for name, shape in shapes.items():
            weights = rng.normal(0, (2 / np.prod(shape[1:])) ** 0.5, shape).astype(np.float32)
            model.graph.initializer.append(onnx.numpy_helper.from_array(weights, name))

        path = folder / f"{seed}.onnx"
        onnx.save(model, path)
        np.savez(folder / "inputs.npz", a0=inputs)
        add = (
            f"models add {path} --name net --prediction-type tensors --samples"
            f" {folder / 'inputs.npz'} --json"
        )
        self.folder = Path(json.loads(drlctl(add, folder / "builder").stdout)["directory"])
        self.name = load_manifest(self.folder).version
        self.expected = ort.InferenceSession(path).run(None, {"a0": inputs})[0]


def drlctl(
    arguments: str, home: Path, codes: tuple[int, ...] = (0,)
) -> subprocess.CompletedProcess[str]:
    done = subprocess.run(
        command_of(arguments),
        env=environment(home),
        capture_output=True,
        text=True,
        timeout=900,
        check=False,
    )
    assert done.returncode in codes, f"drlctl {arguments}: {done.stdout}{done.stderr}"
    return done


def command_of(arguments: str) -> list[str]:
    return [sys.executable, "-m", "drlctl", *arguments.split()]


def environment(home: Path) -> dict[str, str]:
    return {**os.environ, "DRLCTL_CACHE": str(home / "cache"), "OMP_NUM_THREADS": "1"}


class Site:
    """The processes. The controller's home is the site's folder, and the client has its key."""

    def __init__(self, stack: ExitStack, folder: Path, first: Version) -> None:
        self.folder = folder
        self.site = folder / "controller"
        self.disk = self.site / "node-edge" / "files"
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.num_kills = Counter[str]()
        self.results: list[tuple[str, object]] = []
        """The arguments of each order, and how it ended."""
        ports = {name: find_free_port() for name in ("controller", *NODES)}
        prepare_site(self.site, f"tcp://127.0.0.1:{ports['controller']}", "127.0.0.1:0")
        self.addresses = {}
        for name, tier in NODES.items():
            listen = f"tcp://127.0.0.1:{ports[name]}"
            machine = prepare_node(
                self.site, name, tier, NodeOptions(listen=listen, http=""), f"node-{name}"
            )
            assert machine is not None
            self.addresses[name] = (
                insert_key(listen, ensure_own_key(self.site / f"node-{name}").public)
                if machine.needs_keys
                else listen
            )
            self.addresses["controller"] = machine.controller

        self.disk.mkdir()
        subprocess.run(
            ["mount", "-t", "tmpfs", "-o", f"size={DISK_BYTES}", "tmpfs", self.disk], check=True
        )
        stack.callback(lambda: subprocess.run(["umount", self.disk], check=True))
        stack.callback(self._stop_all)
        publish(self.site, [first.folder], settings=[DEVICES])
        for name in ports:
            self.start(name)

        self._questions = stack.enter_context(
            closing(
                Questions(stack.enter_context(Context(str(self.site / "keys"))), self.addresses)
            )
        )

    def start(self, name: str) -> None:
        arguments = f"serve --site {self.site}"
        if name != "controller":
            arguments = f"join --folder {self.site}/node-{name}"
        with (self.folder / f"{name}.log").open("ab") as log:
            self.processes[name] = subprocess.Popen(
                command_of(arguments), env=environment(self.folder / name), stdout=log, stderr=log
            )

    def kill(self, name: str, meanwhile: Callable[[], object] = lambda: None) -> None:
        process = self.processes[name]
        assert process.poll() is None, (
            f"{name} has ended by itself: {(self.folder / f'{name}.log').read_text()[-2000:]}"
        )
        process.kill()
        process.wait()
        self.num_kills[name] += 1
        meanwhile()
        self.start(name)

    def _stop_all(self) -> None:
        for process in self.processes.values():
            process.kill()
            process.wait()

    def order(self, arguments: str) -> dict[str, object]:
        """Run `drlctl release` or `drlctl rollback` to its end."""
        began_s = time.monotonic()
        end: dict[str, object] = json.loads(
            drlctl(f"{arguments} --site {self.site} --json", self.site, (0, 1)).stdout
        )
        print(
            f"{arguments.partition(' ')[0]:<8} {time.monotonic() - began_s:5.1f} s"
            f"  {end['result']}: {end['reason']}",
            flush=True,
        )
        self.results.append((arguments, end["result"]))
        return end

    def until(
        self, is_done: Callable[[SystemStatus], bool], limit_s: float = 180.0
    ) -> SystemStatus:
        until_s = time.monotonic() + limit_s
        while not is_done(status := self._questions.ask()):
            assert time.monotonic() < until_s, status.problems
            time.sleep(0.2)
        return status


def is_settled(status: SystemStatus) -> bool:
    """Whether all nodes answer, and run the controller's release."""
    controller = status.processes.get("controller")
    if not isinstance(controller, ControllerReport) or controller.rollout.candidate:
        return False
    reports = [status.processes.get(name) for name in NODES]
    return all(
        isinstance(report, StatusReport) and report.release.present == controller.rollout.present
        for report in reports
    )


class Load(threading.Thread):
    """Sends requests until `stop`, and counts what became of them by `phase`."""

    def __init__(
        self, site: Site, device: str, versions: list[Version], inputs: np.ndarray
    ) -> None:
        super().__init__()
        self._site, self._device, self._inputs = site, device, inputs
        self._versions = {version.name: version for version in versions}
        self._stopping = threading.Event()
        self._chooses = device == "other"
        self.phase = ""
        self.counts: dict[str, Counter[str]] = {}
        self.largest_error = self.slowest_s = 0.0
        self.failures: list[str] = []

    def stop(self) -> None:
        self._stopping.set()
        self.join()

    def run(self) -> None:
        asyncio.run(self._send_all())

    async def _send_all(self) -> None:
        async with (
            AsyncClient(
                self._site.addresses[self._device], keys=self._site.site / "keys"
            ) as client,
            asyncio.TaskGroup() as tasks,
        ):
            due_s = time.monotonic()
            while not self._stopping.is_set():
                tasks.create_task(
                    self._ask(
                        client,
                        random.randrange(NUM_INPUTS),
                        self.counts.setdefault(self.phase, Counter()),
                    )
                )
                due_s += random.expovariate(RATE_PER_S)
                await asyncio.sleep(due_s - time.monotonic())

    async def _ask(self, client: AsyncClient, index: int, counts: Counter[str]) -> None:
        counts["sent"] += 1
        try:
            response = await client.infer(
                self._inputs[index : index + 1],
                decision=SPLIT if self._chooses and index % 4 == 0 else "",
            )
        except DrlctlError as exc:
            counts[f"failed, {type(exc).__name__}"] += 1
            self.failures.append(f"{time.strftime('%H:%M:%S')} {exc}")
            return

        got, expected = response.tensors["y"][0], self._versions[response.version].expected[index]
        error = (
            float(np.abs(got - expected).max() / np.abs(expected).max())
            if got.shape == expected.shape
            else np.inf
        )
        self.largest_error = max(self.largest_error, error)
        counts.update(
            ["on time" if response.outcome.status == "ok" else "late", f"on {response.computed_on}"]
        )
        decision = response.outcome.decision
        is_exact = decision is not None and (decision.variant, decision.codec) == (
            "fp32",
            "identity",
        )
        counts["exact"] += is_exact
        counts["wrong"] += not error <= (EXACT if is_exact else LOSSY)
        self.slowest_s = max(self.slowest_s, response.outcome.latency_s)


def roll_with_kills(
    site: Site, versions: list[Version], num_orders: int, rng: random.Random
) -> None:
    """Every third order is a rollback, and every fourth release has a canary.

    One or two processes are killed during each.
    """
    for number in range(num_orders):
        folder = ReleaseFolder(site.site)
        present = folder.read(folder.find_present()).release.versions["net"]
        new = rng.choice([version for version in versions if version.name != present])
        is_back = number % 3 == 2 and bool(folder.state().earlier)
        arguments = (
            "rollback"
            if is_back
            else f"release {new.folder} --force {'--canary' if number % 4 == 0 else '--no-canary'}"
        )
        before = folder.read_last_order()
        ordering = threading.Thread(target=site.order, args=(arguments,))
        ordering.start()
        while ordering.is_alive() and folder.read_last_order() == before:
            time.sleep(0.01)

        for name in rng.sample(KILLED, rng.choice((1, 2))):
            time.sleep(rng.uniform(0.0, 1.5))
            site.kill(name)
        ordering.join()
    site.until(is_settled)


def roll_onto_full_disk(site: Site, new: Version) -> None:
    """The edge has only the files of its release, because it would remove others to make room."""
    site.until(lambda status: is_settled(status) and len(status.nodes["edge"].release.held) == 1)
    folder = ReleaseFolder(site.site)
    release, release_file = folder.read(folder.find_present())
    (model,) = release.models
    needed = {
        file.sha256
        for file in (release_file, model.manifest, *list_stored_files(folder.manifest(model)))
    }
    for path in site.disk.glob("[0-9a-f]" * 64):
        if path.name not in needed:
            path.unlink()

    filler = site.disk / "filler"
    filler.write_bytes(bytes(shutil.disk_usage(site.disk).free - 20_000))
    ordering = threading.Thread(
        target=site.order, args=(f"release {new.folder} --force --no-canary",)
    )
    ordering.start()
    status = site.until(
        lambda status: any("No space left" in problem for problem in status.problems)
    )
    print(
        f"status says: {next(problem for problem in status.problems if 'No space left' in problem)}"
    )
    filler.unlink()
    ordering.join()
    site.until(is_settled)


def damage(folder: Path, version: Version) -> None:
    """Change one bit of the version's largest file in a store."""
    path = (
        folder
        / max(
            list_stored_files(load_manifest(version.folder)), key=lambda file: file.num_bytes
        ).sha256
    )
    data = bytearray(path.read_bytes())
    data[len(data) // 2] ^= 1
    path.write_bytes(data)


def roll_with_damage(site: Site, present: Version, new: Version) -> None:
    """A file of the edge's release in use, and then one of the controller's candidate."""
    site.kill("edge", lambda: damage(site.disk, present))
    site.until(is_settled)
    print("the edge has started with a damaged file, and has fetched it again")

    def publish_damaged() -> None:
        publish(site.site, [new.folder], mode="direct", force=True)
        damage(site.site / "files", new)

    site.kill("controller", publish_damaged)
    site.until(lambda _: "is refused" in ReleaseFolder(site.site).state().view.news)
    print(f"the controller says: {ReleaseFolder(site.site).state().view.news}")
    site.order(f"release {new.folder} --force --no-canary")


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument(
        "--orders", type=int, default=20, help="rollouts and rollbacks with kill -9"
    )
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--logs", type=Path, help="folder that gets the logs of the processes")
    arguments = parser.parse_args()
    recorder = Recorder()
    inputs = np.random.default_rng(0).normal(size=(NUM_INPUTS, 3, SIDE, SIDE)).astype(np.float32)
    with ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        if arguments.logs is not None:
            stack.callback(
                lambda: [shutil.copy(log, arguments.logs) for log in folder.glob("*.log")]
            )

        *usual, for_disk, for_damage = (Version(folder, seed, 1, inputs) for seed in range(5))
        slow = Version(folder, 5, 16, inputs)
        factor = (
            load_manifest(slow.folder).full_reference_s
            / load_manifest(for_damage.folder).full_reference_s
        )
        site = Site(stack, folder, usual[0])
        site.until(is_settled)
        load, other = (
            Load(site, name, [*usual, for_disk, for_damage, slow], inputs)
            for name in ("device", "other")
        )
        phases: dict[str, Callable[[], object]] = {
            "kill -9": lambda: roll_with_kills(
                site, usual, arguments.orders, random.Random(arguments.seed)
            ),
            "full disk": lambda: roll_onto_full_disk(site, for_disk),
            "damaged files": lambda: roll_with_damage(site, for_disk, for_damage),
            f"{factor:.0f} times slower": lambda: site.order(f"release {slow.folder} --force"),
        }
        load.phase = next(iter(phases))
        for each in (load, other):
            each.start()
            stack.callback(each.stop)

        for load.phase, run in phases.items():
            print(f"\n== {load.phase}", flush=True)
            run()

        status = site.until(is_settled)
        load.stop()

    print(
        f"\nkilled: {dict(site.num_kills)}; the host's load is {os.getloadavg()[1]:.1f} on"
        f" {os.cpu_count()} cores"
    )
    for phase, counts in load.counts.items():
        print(f"{phase}: {dict(counts)}")

    print(f"the device that was killed: {dict(other.counts[''])}")
    print(f"largest error of an output: {max(load.largest_error, other.largest_error):.3f}")
    print(f"slowest response: {load.slowest_s:.2f} s")
    for failure in load.failures[:: 1 + len(load.failures) // 20]:
        print(f"  {failure}")

    print(
        "releases of the nodes at the end:"
        f" { ({name: node.release.present for name, node in status.nodes.items()}) }"
    )

    total = sum(load.counts.values(), Counter[str]())
    canaries = [result for order, result in site.results if "--canary" in order]
    recorder.save_figures(
        "releases",
        f"{len(site.results)} releases and rollbacks, with {site.num_kills.total()} crashes, a full"
        " disk and damaged files",
        {
            "requests on time on the device that kept running": Share(
                total["on time"], total["sent"]
            ),
            "wrong responses": total["wrong"] + other.counts[""]["wrong"],
            "canaries of equally large models that passed": Share(
                len(canaries) - canaries.count("withdrawn"), len(canaries)
            ),
        },
    )


if __name__ == "__main__":
    main()
