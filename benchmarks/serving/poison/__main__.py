"""A site under poison requests at half load, and at ten times its capacity.

Device, edge and cloud have one worker each, and the pretrained policy decides. The exit code is 1
if under 99 % of the other requests succeed, or if goodput is under 80 % of the capacity.
"""

from __future__ import annotations

import argparse
import asyncio
import itertools
import os
import subprocess
import sys
import tempfile
from collections import Counter
from pathlib import Path

import aiohttp

from benchmarks.serving.poison import POISONED_PATH, write_model
from benchmarks.serving.poison.sitecustomize import MARKS, RUN_S
from benchmarks.tables import Recorder
from drlctl.operate.local_site import find_free_port
from drlctl.runtime.messages import TIERS

CAPACITY_PER_S = len(TIERS) / RUN_S
POISON_PERIOD_S = 10
MIN_SUCCEEDED, MIN_GOODPUT = 0.99, 0.8


async def send(session: aiohttp.ClientSession, url: str, value: int, after_s: float) -> str:
    """The tier that has computed a request, or else its HTTP status."""
    await asyncio.sleep(after_s)
    body = {"inputs": [{"name": "x", "datatype": "FP32", "shape": [1, 2], "data": [value, 1]}]}
    try:
        async with session.post(url, json=body) as reply:
            if not reply.ok:
                return str(reply.status)
            response = await reply.json()
    except aiohttp.ClientError:
        return "disconnected"

    if response["outputs"][0]["data"] != [2 * value, 2]:
        sys.exit(f"error: a wrong response to {value}")
    return str(response["parameters"]["computed_on"])


async def play(url: str, load: float, duration_s: int, kinds: list[str]) -> float:
    """The successful requests per second, as a share of the capacity.

    In overload, responses after the end do not count.
    """
    rate_per_s = load * CAPACITY_PER_S
    times = list(zip(range(2, duration_s, POISON_PERIOD_S), itertools.cycle(kinds)))
    async with aiohttp.ClientSession(connector=aiohttp.TCPConnector(limit=0)) as session:
        poison = asyncio.gather(*(send(session, url, MARKS[kind], at_s) for at_s, kind in times))
        normal = [
            asyncio.create_task(send(session, url, index, index / rate_per_s))
            for index in range(round(rate_per_s * duration_s))
        ]
        ended, _ = await asyncio.wait(normal, timeout=duration_s if load > 1 else None)
        statuses = Counter(task.result() for task in ended)
        print(f"load {load:g}: {dict(statuses)}", *zip(times, await poison, strict=True))
        await asyncio.gather(*normal)
    return sum(statuses[tier] for tier in TIERS) / CAPACITY_PER_S / duration_s


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--seconds", type=int, default=60)
    parser.add_argument("--deadline-s", type=float, default=5.0)
    given = parser.parse_args()
    recorder = Recorder()
    with tempfile.TemporaryDirectory() as folder:
        os.environ.update(
            PYTHONPATH=POISONED_PATH,
            DRLCTL_MODELS=f"{folder}/models",
            DRLCTL_SITE=f"{folder}/up/site",
        )
        drlctl = [sys.executable, "-m", "drlctl"]
        model, examples = write_model(Path(folder))
        subprocess.run(
            [*drlctl, "models", "add", model, "--samples", examples, "--variants", "fp32"],
            check=True,
            capture_output=True,
        )
        address = f"127.0.0.1:{find_free_port()}"
        url = f"http://{address}/v2/models/double/infer?deadline_s={given.deadline_s}"
        settings = [f"--logs={folder}"] + [f"--set=topology.{tier}.cores=1" for tier in TIERS]
        with subprocess.Popen(
            [*drlctl, "up", "double", "--http", address, *settings],
            stdout=subprocess.PIPE,
        ) as site:
            try:
                assert site.stdout is not None
                site.stdout.readline()
                succeeded = asyncio.run(play(url, 0.5, given.seconds, list(MARKS))) / 0.5
                goodput = asyncio.run(play(url, 10, given.seconds, []))
            finally:
                site.terminate()

    recorder.save_figures(
        "poison",
        "Inputs that crash or hang a worker, and overload",
        {
            f"other requests answered, with such an input every {POISON_PERIOD_S} s, %": (
                100 * succeeded
            ),
            "goodput at ten times the capacity, % of the capacity": 100 * goodput,
        },
    )
    sys.exit(succeeded < MIN_SUCCEEDED or goodput < MIN_GOODPUT)


if __name__ == "__main__":
    main()
