"""Benchmark of several edges in network namespaces: finding one, moving its service, and losing it.  Needs root and `ip`.

A device, two edges, a cloud and an operator each have a namespace, a key and a cache folder, and are joined by a bridge.  Nothing is
emulated.  A client sends 100 requests a second, with 300 pictures in turn and a deadline of 500 ms.  A stand-in for the controller
sends each to the edge.  Those that the device computes instead are counted as `on device`.  Every second request skips the cache.
"""

from __future__ import annotations

import itertools
import json
import os
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager
from functools import partial
from pathlib import Path

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.keys.keyring import Keyring, Role, allow, make_keys
from drlctl.runtime.messages import Decided, Decision, DeviceReport, Observation, Outcome, Rollout, Submit
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.transport.frames import from_frames, to_frames
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context, Poller

MODEL, RATE_PER_S, PICTURES, DEADLINE_S, PHASE_S = "digits-cnn", 100, 300, 0.5, 3.5
ON_EDGE = Decision(model=MODEL, variant="fp32", cuts=(0, 7), exit=2)
TRUST: dict[str, dict[str, Role]] = {
    "device": {"hall": "edge", "yard": "edge"},
    "hall": {"device": "peer", "yard": "edge", "ops": "operator"},
    "yard": {"device": "peer", "hall": "edge", "ops": "operator"},
    "cloud": {"hall": "peer", "yard": "peer"},
    "ops": {},
}
"""Host -> the roles of others there."""
SPACE = f"find-{os.getpid()}"


def ip(command: str) -> None:
    subprocess.run(["ip", *command.split()], check=True)


class Hosts:
    """The namespaces and their nodes."""

    def __init__(self, stack: ExitStack, folder: Path) -> None:
        self._stack, self._folder = stack, folder
        self.nodes: dict[str, subprocess.Popen[bytes]] = {}
        self.addresses: dict[str, str] = {}
        (folder / "edges.toml").write_text(f'name = "edges"\nmodel = "{MODEL}"\n[topology.edge.cache]\n')
        for space in (SPACE, *(f"{SPACE}-{host}" for host in TRUST)):
            ip(f"netns add {space}")
            stack.callback(ip, f"netns delete {space}")
        ip(f"-n {SPACE} link add lan up type bridge")
        for number, host in enumerate(TRUST, 1):
            ip(f"-n {SPACE} link add to-{host} up master lan type veth peer eth0 netns {SPACE}-{host}")
            for command in (f"address add 10.17.0.{number}/24 dev eth0", "link set eth0 up", "link set lo up"):
                ip(f"-n {SPACE}-{host} {command}")
            make_keys(folder / host)
            self.addresses[host] = f"tcp://{Keyring(folder / host).own.public}@10.17.0.{number}:7000"
        for host, roles in TRUST.items():
            for other, role in roles.items():
                allow(folder / host, other, Keyring(folder / other).own.public, (role,))

    def drlctl(self, host: str, arguments: str) -> list[str]:
        variables = [f"DRLCTL_KEYS={self._folder / host}", f"DRLCTL_CACHE={self._folder / host / 'cache'}"]
        return ["ip", "netns", "exec", f"{SPACE}-{host}", "env", *variables, sys.executable, "-m", "drlctl", *arguments.split()]

    def start(self, host: str, options: str) -> None:
        command = self.drlctl(host, f"node --name {host} --scenario {self._folder / 'edges.toml'} {options}")
        node = self.nodes[host] = self._stack.enter_context(subprocess.Popen(command, stdout=subprocess.PIPE))
        self._stack.callback(node.kill)
        assert node.stdout is not None
        assert json.loads(node.stdout.readline())["ready"]

    def start_edge(self, host: str, options: str = "--preload") -> None:
        self.start(
            host, f"--tier edge --listen tcp://0.0.0.0:7000 --announce --upstream {self.addresses['cloud']} --model {MODEL} {options}"
        )


class Load:
    """The client and the controller of the device."""

    def __init__(self, context: Context, folder: Path, stack: ExitStack) -> None:
        self._controller = stack.enter_context(closing(context.router(f"ipc://{folder}/controller")))
        self._client = stack.enter_context(Session(context, f"ipc://{folder}/requests"))
        self._images = load_examples(ensure_model(MODEL), "test").images[:PICTURES]
        self._ids = itertools.count()

    @contextmanager
    def during(self, phase: str) -> Iterator[None]:
        """Send requests from one second before the block until PHASE_S after it, and print what became of them."""
        stop = threading.Event()
        thread = threading.Thread(target=self._run, args=(phase, stop))
        thread.start()
        try:
            time.sleep(1.0)
            yield
            time.sleep(PHASE_S)
        finally:
            stop.set()
            thread.join()

    def _run(self, phase: str, stop: threading.Event) -> None:
        poller, due_s = Poller([self._controller, self._client.dealer]), time.monotonic()
        num_sent, outcomes = 0, list[Outcome]()
        while not stop.is_set() or (len(outcomes) < num_sent and time.monotonic() < due_s + 2 * DEADLINE_S):
            if not stop.is_set() and time.monotonic() >= due_s:
                number, num_sent, due_s = next(self._ids), num_sent + 1, due_s + 1 / RATE_PER_S
                self._client.send(
                    Submit(request_id=number, model=MODEL, deadline_s=DEADLINE_S, fresh=number % 2 == 0),
                    self._images[number % len(self._images)],
                )
            poller.wait(max(0.001, due_s - time.monotonic()))
            while (asked := self._controller.recv()) is not None:
                if isinstance(message := from_frames(asked[1])[0], Observation):
                    self._controller.send(asked[0], to_frames(Decided(request_id=message.request_id, decision=ON_EDGE)))
                elif isinstance(message, DeviceReport):  # as a controller without a bundle answers
                    self._controller.send(asked[0], to_frames(Rollout(present=None)))
            while (answer := self._client.receive(0.0)) is not None and isinstance(answer[0], Outcome):
                outcomes.append(answer[0])
        good = [one for one in outcomes if one.status == "ok"]
        hits = [one.reused != "no" for one in good if one.request_id % 2 and one.decision == ON_EDGE]
        print(
            f"{phase}: {num_sent} sent, {num_sent - len(good)} failed, {sum(one.decision != ON_EDGE for one in good)} on device,"
            f" {sum(hits)} of {len(hits)} from the cache, slowest {max(one.latency_s for one in good) * 1e3:.0f} ms",
            flush=True,
        )


def until(device: Session, edge: str, state: str, cause: Callable[[], object] = lambda: None) -> None:
    """Print the time from the cause until the device reports this state of the edge."""
    began_s = time.monotonic()
    cause()
    while (edge, state) not in [(one.name, one.state) for one in device.status().edges]:
        assert time.monotonic() < began_s + 30, device.status().edges
        time.sleep(0.002)
    print(f"{edge} is {state} after {(time.monotonic() - began_s) * 1e3:.0f} ms", flush=True)


def main() -> None:
    model = ensure_model(MODEL)
    with ExitStack() as stack:
        folder, context = Path(stack.enter_context(tempfile.TemporaryDirectory())), stack.enter_context(Context())
        hosts, load, address = Hosts(stack, folder), Load(context, folder, stack), f"ipc://{folder}/requests"
        hosts.start("cloud", f"--tier cloud --listen tcp://0.0.0.0:7000 --model-dir {model}")
        hosts.start_edge("hall")
        began_s = time.monotonic()
        hosts.start(
            "device", f"--tier device --listen {address} --discover --model {MODEL} --preload --controller ipc://{folder}/controller"
        )
        print(f"the device has started, found an edge and fetched its model after {time.monotonic() - began_s:.1f} s")
        device = stack.enter_context(Session(context, address))
        until(device, "hall", "in use")
        with load.during("a second edge starts"):
            hosts.start_edge("yard", "--no-preload")
            until(device, "yard", "ready")
        with load.during("drlctl move"):
            subprocess.run(hosts.drlctl("ops", f"move {hosts.addresses['hall']} {hosts.addresses['yard']}"), check=True)
        subprocess.run(hosts.drlctl("device", f"status --address {address}"), check=True)
        for victim, other, number in (("yard", "hall", signal.SIGTERM), ("hall", "yard", signal.SIGKILL)):
            with load.during(number.name):
                until(device, other, "in use", partial(hosts.nodes[victim].send_signal, number))
            if number == signal.SIGTERM:  # hall would send the device back to yard
                hosts.nodes[other].terminate()
                hosts.nodes[other].wait()
                hosts.start_edge(other)
                until(device, other, "in use")
            hosts.start_edge(victim)
            until(device, victim, "ready")
        with load.during("the cable is pulled"):
            until(device, "hall", "in use", partial(ip, f"-n {SPACE} link set to-yard down"))


if __name__ == "__main__":
    main()
