"""Changes of a running site with many members, or with poor links.

It measures joining and removal among 2,000 members, and a release over a long and over a slow link.

The controller, an edge and a device are real processes on kernel links (namespaces.py). The other
members are SIMULATED idle devices with real connections (many_devices.py). MODEL should have some
tens of MB.
"""

from __future__ import annotations

import argparse
import itertools
import shutil
import tempfile
import threading
import time
from collections.abc import Callable, Iterator
from contextlib import ExitStack, closing, contextmanager, suppress
from pathlib import Path

import numpy as np

from benchmarks.network.namespaces import Network, Site, become_device
from benchmarks.operations.many_devices import DEVICES_IN_CONTEXT, SimulatedDevice
from benchmarks.tables import Cell, Recorder
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.artifacts.segments import list_files
from drlctl.runtime.host.limits import allow_open_files
from drlctl.runtime.inference.engine import make_random_inputs
from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.messages import ControllerReport, Decision, StatusQuery
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.transport.sockets import Context
from drlctl.site.members import edit_members
from drlctl.site.releases import ReleaseFolder

SMALL_MODEL = "digits-cnn"
LIMIT_S = 180.0


def time_until(condition: Callable[[], object]) -> float:
    began_at_s = time.monotonic()
    while not condition():
        assert time.monotonic() - began_at_s < LIMIT_S, "it has not happened"
        time.sleep(0.02)
    return time.monotonic() - began_at_s


def ask_edge(site: Site) -> float:
    """The latency of a request that the device sends to the edge; 0 without a response."""
    manifest = load_manifest(ensure_model(SMALL_MODEL))
    decision = Decision(
        model=SMALL_MODEL,
        variant="fp32",
        exit=len(manifest.exit_ends) - 1,
        cuts=(0, manifest.num_stages),
    )
    (image,) = make_random_inputs(manifest.variants["fp32"], 0, np.random.default_rng(0))
    with site.client() as device:
        outcome = device.infer(SMALL_MODEL, image, 5.0, decision)
    return outcome.latency_s if outcome.status == "ok" and outcome.decision == decision else 0.0


def count_stored_bytes(site: Site) -> int:
    with suppress(FileNotFoundError):
        return sum(path.stat().st_size for path in (site.work / "device/files").iterdir())
    return count_stored_bytes(site)


def count_devices(site: Site) -> int:
    with site.client("controller") as controller:
        controller.send(StatusQuery(request_id=1), timeout_s=LIMIT_S)
        report = controller.answer(1, LIMIT_S)
    assert isinstance(report, ControllerReport)
    return report.num_devices


@contextmanager
def simulate_members(site: Site, number: int) -> Iterator[None]:
    keys = {f"camera-{index}": OwnKey(generate_seed()) for index in range(number)}
    with edit_members(site.folder) as members:
        for name, key in keys.items():
            members.add(name, key.public, "device")
    releases = ReleaseFolder(site.folder)
    model = releases.policy(releases.read(1).release, SMALL_MODEL).cost_model
    address = site.address("controller")
    stopping = threading.Event()
    with ExitStack() as stack:
        contexts = [stack.enter_context(Context()) for _ in range(0, number, DEVICES_IN_CONTEXT)]
        devices = []
        for context, (name, key) in zip(itertools.cycle(contexts), keys.items()):
            node, follower = (
                stack.enter_context(closing(context.open_dealer(address, own=key))) for _ in "ab"
            )
            devices.append(SimulatedDevice(name, node, follower, model, 1e-9))
            devices[-1].error = "it is simulated"  # so it fetches nothing
            time.sleep(0.005)

        def report() -> None:
            for device in itertools.cycle(devices):
                if stopping.wait(5 / number):
                    return
                device.step(time.monotonic())

        thread = threading.Thread(target=report)
        thread.start()
        stack.callback(thread.join)
        stack.callback(stopping.set)
        time_until(lambda: count_devices(site) == number)
        yield


def change_members(site: Site, number: int) -> dict[str, Cell]:
    site.network.set_link(1000, round_trip_s=0.002)
    joins_s, removals_s = [], []
    with simulate_members(site, number - 2):
        for _ in range(3):
            began_at_s = time.monotonic()
            site.start_node("device")
            time_until(lambda: ask_edge(site))
            joined_at_s = time.monotonic()
            joins_s.append(joined_at_s - began_at_s)

            assert site.drlctl("edge", "token", "revoke", "--member", "device").wait() == 0
            removals_s.append(time.monotonic() - joined_at_s)
            assert not ask_edge(site)
            site.kill("device")
            shutil.rmtree(site.work / "device")

    return {
        f"longest of three joins among {number:,} SIMULATED members, s": max(joins_s),
        "longest removal of a member, s": max(removals_s),
    }


def release_model(site: Site, model_dir: Path) -> dict[str, Cell]:
    network = site.network
    network.set_link(1000, round_trip_s=0.1)
    site.start_node("device")
    time_until(lambda: ask_edge(site))
    network.shell("edge", "tc qdisc add dev neck root tbf rate 2mbit burst 1600 limit 1000000")
    quiet_s = np.median([ask_edge(site) for _ in range(20)])
    before = count_stored_bytes(site)
    kept = {path.name for path in (site.work / "device/files").iterdir()}
    publish(site.folder, [model_dir], mode="direct", force=True)
    time_until(lambda: count_stored_bytes(site) > before + 1e6)
    before, began_at_s = count_stored_bytes(site), time.monotonic()
    median_s, longest_s = np.quantile(
        [ask_edge(site) or np.inf for _ in range(50)], (0.5, 1), method="nearest"
    )
    mbit = (count_stored_bytes(site) - before) * 8e-6 / (time.monotonic() - began_at_s)
    print(f"A request takes {median_s:.2f} s beside the release, and {quiet_s:.2f} s without it.")

    site.kill("device")
    network.shell("edge", "tc qdisc del dev neck root")
    for path in sorted((site.work / "device/files").iterdir()):
        if path.name not in kept:
            path.unlink()

    before = count_stored_bytes(site)
    site.start_node("device")
    needed = sum(file.num_bytes for file in set(list_files(load_manifest(model_dir), "device")))
    took_s = time_until(lambda: count_stored_bytes(site) >= before + needed)
    return {
        "rate of a release over 2 Mbit/s with a round trip of 100 ms, Mbit/s": mbit,
        "slowest request meanwhile, ms": round(1e3 * longest_s) if longest_s < np.inf else "failed",
        f"rate of {needed / 1e6:.0f} MB over 1 Gbit/s with that round trip, Mbit/s": (
            needed * 8e-6 / took_s
        ),
    }


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m benchmarks.operations.site_changes", description=__doc__
    )
    parser.add_argument(
        "model",
        nargs="?",
        metavar="MODEL",
        help="as `drlctl models list` names it; without it, no release is measured",
    )
    parser.add_argument("--members", type=int, default=2000, help="0 for none")
    given = parser.parse_args()
    become_device()
    allow_open_files()
    recorder = Recorder()
    figures: dict[str, Cell] = {}
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        site = Site(Network(stack), work, ensure_model(SMALL_MODEL), 'extends = "local"')
        site.start_controller()
        site.start_node("edge")
        if given.members:
            figures |= change_members(site, given.members)
        if given.model:
            figures |= release_model(site, ensure_model(given.model))

    recorder.save_figures("site-changes", "Changes of a running site", figures)


if __name__ == "__main__":
    main()
