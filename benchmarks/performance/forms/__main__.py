"""The bytes of exact requests through each interface, on an uplink that the kernel limits.

Needs Linux.

    python -m benchmarks.performance.forms PHOTOS SOUNDS

PHOTOS is a folder of JPEG files, whose mosaics stand for large photographs, and SOUNDS one of WAV
files with one channel of 16 bits, which are joined. The three networks have random weights. Device,
edge and cloud are hosts with keys (namespaces.py), and the device is emulated to be slower.

The first table has the policy `edge-only`, so that every request crosses the link. It counts what
the device's interface sends and receives, with all headers, acknowledgements, heartbeats and
reports. The quietest of three requests counts, and of the sound there is only one. The second table
has the latency of the large photograph. Each response is compared with ONNX Runtime's, bit for bit.
"""

from __future__ import annotations

import argparse
import os
import signal
import statistics
import sys
import tempfile
import time
from collections.abc import Callable, Sequence
from contextlib import ExitStack
from functools import partial
from pathlib import Path

import numpy as np
import psutil

import drlctl
from benchmarks.network.namespaces import PORTS, Network, Site, become_device
from benchmarks.performance.forms.cases import (
    MODELS,
    Case,
    add_models,
    compute_expected,
    find_inputs,
    list_cases,
)
from benchmarks.performance.forms.interfaces import ADDRESS, Send, open_interface
from benchmarks.tables import Recorder
from drlctl.operate.founding import issue_token
from drlctl.releases.publishing import publish

MBIT_PER_S = 2
SLOWDOWN = 4
SITE_CONFIG = f"""name = "forms"
model = "classifier"
workload.deadline_s = 50.0
topology.device.slowdown = {SLOWDOWN}
topology.telemetry_period_s = 1.0  # as on a site of `drlctl init`
"""
REPEATS = 3
PATIENCE_S = 120.0


def wait_until(condition: Callable[[], bool]) -> None:
    until_s = time.monotonic() + PATIENCE_S
    while not condition():
        if time.monotonic() > until_s:
            sys.exit(f"error: the site was not ready within {PATIENCE_S:g} s")
        time.sleep(0.2)


def release(site: Site, model_dirs: Sequence[Path], policy: str) -> None:
    """Give all models a policy, and wait until the device uses it, and its edge has the models."""
    specs = dict.fromkeys(MODELS, policy)
    wanted, _ = publish(site.folder, model_dirs, mode="direct", policy_specs=specs, force=True)

    def is_in_use() -> bool:
        status = session.status()
        has_speeds = [len(node.speeds) == len(MODELS) for node in status.telemetry]
        return status.release.present == wanted.number and has_speeds == [True] * 3

    with site.client() as session:
        wait_until(is_in_use)


def count_link_bytes() -> np.ndarray:
    counters = psutil.net_io_counters(pernic=True)["far"]
    return np.array([counters.bytes_sent, counters.bytes_recv])


def count_request(send: Send) -> tuple[np.ndarray, np.ndarray]:
    """The output of the next offloaded request, and the bytes up and down while it has lasted."""
    until_s = time.monotonic() + PATIENCE_S
    while time.monotonic() < until_s:
        before = count_link_bytes()
        if (output := send()) is not None:
            return output, count_link_bytes() - before
        time.sleep(0.2)
    sys.exit(f"error: a session has offloaded no request within {PATIENCE_S:g} s")


def measure_bytes(recorder: Recorder, client: drlctl.Client, cases: Sequence[Case]) -> None:
    table = recorder.start_table(
        "forms",
        f"kB on a link of {MBIT_PER_S} Mbit/s for one exact request with `edge-only`, as the kernel"
        " counts them",
        {"request": "", "interface": "", "as given": ".0f", "up": ".0f", "down": ".0f"}
        | {"reference": ".0f", "up and down, times the reference": ".2f", "equal to the bit": ""},
    )
    for case in cases:
        repeats = 1 if case.model == "listener" else REPEATS
        expected = compute_expected(case)
        given_bytes = len(case.data) if isinstance(case.data, bytes) else case.data.nbytes
        reference_bytes = case.reference_bytes + expected.nbytes
        for interface in case.interfaces:
            send = open_interface(interface, client, case)
            runs = [count_request(send) for _ in range(repeats)]
            is_equal = all(output.tobytes() == expected.tobytes() for output, _ in runs)
            up, down = min((counted for _, counted in runs), key=sum).tolist()
            sizes_kb = (each / 1e3 for each in (given_bytes, up, down, reference_bytes))
            ratio = (up + down) / reference_bytes
            table.add(case.name, interface, *sizes_kb, ratio, "yes" if is_equal else "no")


def measure_latency(recorder: Recorder, client: drlctl.Client, case: Case) -> None:
    table = recorder.start_table(
        "forms-latency",
        f"The {case.name} over {MBIT_PER_S} Mbit/s, with a device that is emulated to be"
        f" {SLOWDOWN} times as slow as its servers; medians of {REPEATS} requests",
        {"who decides": "", "decisions": "", "seconds": ".2f", "times as fast as the file": ".1f"},
    )
    end = client.describe(case.model).num_stages
    expected = compute_expected(case)
    ways = {
        "the client: send the file": f"fp32 x0 d0-e{end}",
        "the client: compute on the device": f"fp32 x0 d{end}-e{end}",
        "the pretrained policy": "",
    }
    medians_s = []
    for who, decision in ways.items():
        send = partial(client.infer, case.data, model=case.model, decision=decision)
        responses = [send() for _ in range(REPEATS)]
        assert all(each.tensors["logits"].tobytes() == expected.tobytes() for each in responses)
        taken = {
            f"`{each.outcome.decision.label()}`" for each in responses if each.outcome.decision
        }
        medians_s.append(statistics.median(each.outcome.latency_s for each in responses))
        table.add(who, ", ".join(sorted(taken)), medians_s[-1], medians_s[0] / medians_s[-1])


def start_site(stack: ExitStack, work: Path, model_dirs: Sequence[Path]) -> Site:
    site = Site(Network(stack), work, model_dirs[0], SITE_CONFIG)
    site.network.set_link(MBIT_PER_S)
    site.start_controller()
    site.start_node("cloud")
    site.start_node("edge")
    token, *_ = issue_token(site.folder, "device", 3600.0)
    listen = f"tcp://{site.network.everywhere}:{PORTS['device']}"
    options = ("--folder", "device", "--name", "device", "--listen", listen, "--http", ADDRESS)
    site.start("device", "device", "join", token, *options)
    os.environ["DRLCTL_MACHINE"] = str(work / "device")  # for clients and sessions
    return site


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("photos", type=Path)
    parser.add_argument("sounds", type=Path)
    parser.add_argument(
        "--tables", nargs="+", choices=("bytes", "latency"), default=("bytes", "latency")
    )
    given = parser.parse_args()
    photos, sounds = find_inputs(given.photos, given.sounds)

    become_device()
    signal.signal(signal.SIGTERM, lambda *_: sys.exit(1))
    recorder = Recorder()
    cases = list_cases(photos, sounds)
    with ExitStack() as stack:
        work = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        os.chdir(work)
        for name in [name for name in os.environ if name.startswith(("XDG_", "DRLCTL_"))]:
            del os.environ[name]
        os.environ.update(HOME=str(work), DRLCTL_CACHE=str(work / "cache"))
        model_dirs = add_models()
        site = start_site(stack, work, model_dirs)
        client = stack.enter_context(drlctl.Client())
        if "bytes" in given.tables:
            release(site, model_dirs, "edge-only")
            measure_bytes(recorder, client, cases)
        if "latency" in given.tables:
            release(site, model_dirs, "")
            measure_latency(recorder, client, cases[0])


if __name__ == "__main__":
    main()
