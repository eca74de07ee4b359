"""Joining a site on three hosts with delayed links, and then kills, a restore and a removal.

It follows the top of docs/deploy/machines.md. The device is behind NAT.

    python -m benchmarks.operations.joining MODEL.onnx IMAGES

MODEL.onnx is a classifier with ImageNet's preprocessing. Each host has an empty home folder. The
device's processor is slowed by a program that competes with it. Needs what
benchmarks/network/namespaces.py needs, and nft and curl.
"""

from __future__ import annotations

import argparse
import json
import os
import shutil
import subprocess
import sys
import tempfile
import time
from collections import Counter
from collections.abc import Callable
from contextlib import ExitStack
from pathlib import Path
from typing import Any

import psutil

from benchmarks.network.namespaces import Network, become_device

LIMIT_S = 120.0
NAT = """nft 'add table ip nat;
add chain ip nat out { type nat hook postrouting priority 100; };
add rule ip nat out oif neck masquerade;
add chain ip nat inward { type filter hook forward priority 0; };
add rule ip nat inward iif neck ct state new drop'"""


class Hosts:
    """Commands on the hosts of a network, each with its own home folder below `work`."""

    def __init__(self, network: Network, work: Path) -> None:
        self.network = network
        self._work = work

    def start(self, host: str, *arguments: object, home: str = "") -> subprocess.Popen[bytes]:
        folder = self._work / (home or host)
        folder.mkdir(exist_ok=True)
        print(f"{host}$ drlctl {' '.join(str(one)[:60] for one in arguments)}")
        clean = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("DRLCTL_", "XDG_"))
        }
        with (folder / "log").open("ab") as log:
            environment = clean | {"HOME": str(folder), "TMPDIR": str(folder)}
            command = (sys.executable, "-m", "drlctl", *arguments)
            return self.network.spawn(
                host, *command, env=environment, cwd=folder, stdout=subprocess.PIPE, stderr=log
            )

    def run(self, host: str, *arguments: object, home: str = "") -> tuple[int, str]:
        """The exit code, and what it printed; after a failure also the last line of its errors."""
        process = self.start(host, *arguments, home=home)
        text = process.communicate()[0].decode()
        if process.returncode:
            text += "".join(self.log(home or host).splitlines(keepends=True)[-1:])
        return process.returncode, text

    def log(self, host: str) -> str:
        return (self._work / host / "log").read_text()


def until(what: str, condition: Callable[[], object], limit_s: float = LIMIT_S) -> None:
    began_s = time.monotonic()
    while not condition():
        if time.monotonic() - began_s > limit_s:
            sys.exit(f"not within {limit_s:g} s: {what}")
        time.sleep(0.1)
    print(f"  after {time.monotonic() - began_s:.1f} s: {what}")


def curl(image: Path) -> dict[str, Any]:
    """The device's response; empty for none."""
    command = [
        "curl",
        "-sf",
        "--data-binary",
        f"@{image}",
        "127.0.0.1:8000/v2/models/classifier/infer",
    ]
    return dict(
        json.loads(subprocess.run(command, capture_output=True, check=False).stdout or "{}")
    )


def tally(images: list[Path]) -> None:
    responses = [curl(image) for image in images]
    places = Counter(
        f"{one['parameters']['computed_on']} by {one['parameters']['decided_by']}"
        if one
        else "no response"
        for one in responses
    )
    print(f"  {len(responses)} requests by curl: {dict(places)}")


def tokens_of(init: subprocess.Popen[bytes]) -> dict[str, str]:
    """Tier -> the token in the output of `drlctl init`, which is printed too."""
    assert init.stdout is not None
    tokens = {}
    for line in map(bytes.decode, init.stdout):
        print(f"  | {line.rstrip()[:150]}")
        if line.startswith("drlctl join "):
            tokens[line.split()[2].partition(".")[0]] = line.split()[2]
        if "drlctl status" in line:
            return tokens
    sys.exit("drlctl init has ended")


def kill(process: subprocess.Popen[bytes]) -> None:
    for each in (
        psutil.Process(process.pid),
        *psutil.Process(process.pid).children(recursive=True),
    ):
        each.kill()
    process.wait()


def story(hosts: Hosts, work: Path, model: Path, folder: Path) -> None:
    images = sorted(folder.glob("*.jpg"))[:30]

    def is_offloaded() -> bool:
        return curl(images[0]).get("parameters", {}).get("computed_on", "device") != "device"

    def status() -> None:
        code, text = hosts.run("edge", "status")
        print("".join(f"  | {line}\n" for line in text.splitlines()) + f"  exit code {code}")

    print(
        hosts.run(
            "edge",
            "models",
            "add",
            model,
            "--name",
            "classifier",
            "--samples",
            folder,
            "--preprocess",
            "imagenet",
        )[1][-300:]
    )
    init = hosts.start("edge", "init", "classifier", "--name", "box")
    tokens = tokens_of(init)
    hosts.start("cloud", "join", tokens["cloud"], "--name", "big")
    device = hosts.start("device", "join", tokens["device"], "--name", "pi")
    slow_down(hosts.network, device)
    until("the device answers", lambda: curl(images[0]))
    until("it offloads", is_offloaded)
    tally(images)
    status()

    print("\nTokens that do not work:")
    for token in (tokens["device"], tokens["device"][:-9]):
        print(" ", *hosts.run("modem", "join", token, home="thief"))

    print("The first machine is killed, and the device starts again without it:")
    kill(init)
    tally(images)
    kill(device)
    slow_down(hosts.network, hosts.start("device", "join"))
    until("the device answers", lambda: curl(images[0]))

    print("\nThe first machine has lost everything but a copy of the site's folder:")
    shutil.move(work / "edge/.local/share/drlctl/site", work / "backup")
    shutil.rmtree(work / "edge")
    shutil.copytree(work / "backup", work / "edge/.local/share/drlctl/site")
    tokens_of(hosts.start("edge", "init"))
    until("the device offloads", is_offloaded)
    tally(images)

    print("\nThe device is removed:")
    hosts.run("edge", "token", "revoke", "--member", "pi")
    until("it says so", lambda: "was removed" in hosts.log("device"))
    until("it computes alone", lambda: not is_offloaded())
    tally(images)
    status()


def slow_down(network: Network, device: subprocess.Popen[bytes]) -> None:
    """Give the device a small share of one core."""
    core = {max(os.sched_getaffinity(0))}
    rival = network.spawn(
        "device", "sh", "-c", f"while kill -0 {device.pid} 2>/dev/null; do :; done"
    )
    for process in (rival, device):
        os.sched_setaffinity(process.pid, core)
    os.setpriority(os.PRIO_PROCESS, device.pid, min(19, os.nice(0) + 10))


def main() -> None:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("model", type=Path)
    parser.add_argument("images", type=Path)
    given = parser.parse_args()
    become_device()
    work = Path(tempfile.mkdtemp(prefix="drlctl-joining-"))
    print(f"home folders and logs: {work}")
    with ExitStack() as stack:
        network = Network(stack)
        network.shell("modem", NAT.replace("\n", " "))
        story(Hosts(network, work), work, given.model.absolute(), given.images.absolute())


if __name__ == "__main__":
    main()
