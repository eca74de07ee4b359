"""The highest valid rate in MLPerf LoadGen's Server scenario: of a slow device alone, of always offloading, and of drlctl.

    python -m benchmarks.loadgen MODEL.onnx PICTURES          as in peers.py; it needs `pip install mlcommons-loadgen`

Requests arrive at random, and 99 % must be answered within the bound.  LoadGen knows no failures, so a request that is refused or has
another class than on the device is completed only after the bound.  All three use the same nodes, the whole fp32 network and the files as
they are.  drlctl decides with the generalist, which is not trained for them.

Tiers and links are EMULATED: they are those of the scenario `cellular`, with the changes in SCENARIO.  Each run starts the nodes again, so
that it meets the same link.  The rate is found by bisection.  This is no official result of MLPerf, whose runs take ten minutes.
"""

from __future__ import annotations

import argparse
import asyncio
import json
import math
import multiprocessing
import os
import subprocess
import tempfile
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import Any, NoReturn

import mlperf_loadgen as loadgen

import drlctl
from benchmarks.peers import DRLCTL, add_model

BOUND_S = 0.3
INVALID = 3
"""Exit code of an invalid run."""
SCENARIO = f"""extends = "cellular"
name = "loadgen"
model = "bench"
codecs = []
workload.deadline_s = {BOUND_S}
[topology]
uplink.rate.median_bytes_per_s = 1_875_000  # the 15 Mbit/s of the measured drives behind the scenario `grocery`
device.full_model_s = 0.06
edge.full_model_s = 0.02
cloud.full_model_s = 0.02
"""
LOWEST_PER_S, HIGHEST_PER_S, NUM_STEPS = 4.0, 64.0, 5
MIN_QUERIES, MIN_DURATION_S = 1001, 30
"""With so many queries, LoadGen's test of the 99th percentile allows three late answers."""
HOPELESS_SHARE = 0.01
"""A run ends early when so many of its queries have failed."""


@contextmanager
def running(work: Path) -> Iterator[str]:
    """The address of a new device."""
    command = ["env", "DRLCTL_SITE=site", *DRLCTL, "up", "loadgen.toml", "--logs", "logs"]
    with subprocess.Popen(command, cwd=work, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as up:
        try:
            assert up.stdout is not None
            yield json.loads(up.stdout.readline())["addresses"]["device"]
        finally:
            up.terminate()


class Server:
    """LoadGen's system under test.  `expected`: the class of each file."""

    def __init__(self, address: str, files: Sequence[bytes], expected: Sequence[str | None], decision: str) -> None:
        self._client = drlctl.AsyncClient(address)
        self._files = files
        self._expected = expected
        self._decision = decision
        self.num_queries = self.num_failed = 0
        self._most_failed = math.inf
        self._loop = asyncio.new_event_loop()
        threading.Thread(target=self._loop.run_forever, daemon=True).start()
        asyncio.run_coroutine_threadsafe(self._client.describe(), self._loop).result()

    def issue(self, queries: Sequence[Any]) -> None:
        for query in queries:
            asyncio.run_coroutine_threadsafe(self._answer(query.id, query.index, time.perf_counter()), self._loop)

    async def _answer(self, query_id: int, index: int, began_s: float) -> None:
        self.num_queries += 1
        try:
            answer = await self._client.infer(self._files[index], decision=self._decision, deadline_s=BOUND_S)
            is_right = answer.answer == self._expected[index]
        except drlctl.DrlctlError:
            is_right = False
        if not is_right:
            self.num_failed += 1
            if self.num_failed > self._most_failed:
                self.end(is_valid=False)
            await asyncio.sleep(began_s + 1.01 * BOUND_S - time.perf_counter())
        loadgen.QuerySamplesComplete([loadgen.QuerySampleResponse(query_id, 0, 0)])

    def end(self, *, is_valid: bool) -> NoReturn:
        """End this process, which is the only way to stop LoadGen."""
        print(f"{'valid' if is_valid else 'INVALID'}, {self.num_failed} of {self.num_queries} failed", flush=True)
        os._exit(0 if is_valid else INVALID)

    def run(self, per_s: float, work: Path) -> NoReturn:
        self._most_failed = HOPELESS_SHARE * max(MIN_QUERIES, MIN_DURATION_S * per_s)
        settings = loadgen.TestSettings()
        settings.scenario = loadgen.TestScenario.Server
        settings.mode = loadgen.TestMode.PerformanceOnly
        settings.server_target_qps = per_s
        settings.server_target_latency_ns = round(BOUND_S * 1e9)
        settings.min_query_count = MIN_QUERIES
        settings.min_duration_ms = 1000 * MIN_DURATION_S
        logs = loadgen.LogSettings()
        logs.log_output.outdir = str(work)
        logs.enable_trace = False
        system = loadgen.ConstructSUT(self.issue, lambda: None)
        library = loadgen.ConstructQSL(len(self._files), len(self._files), lambda _: None, lambda _: None)
        loadgen.StartTestWithLogSettings(system, library, settings, logs)
        self.end(is_valid="Result is : VALID" in (work / "mlperf_log_summary.txt").read_text())


def run_once(per_s: float, work: Path, *of_server: Any) -> None:
    Server(*of_server).run(per_s, work)


def highest_rate(work: Path, files: Sequence[bytes], expected: Sequence[str | None], decision: str) -> str:
    valid_per_s, invalid_per_s = LOWEST_PER_S, HIGHEST_PER_S
    for _ in range(NUM_STEPS):
        per_s = math.sqrt(valid_per_s * invalid_per_s)
        with running(work) as address:
            print(f"  {per_s:5.1f} per s: ", end="", flush=True)
            run = multiprocessing.get_context("spawn").Process(target=run_once, args=(per_s, work, address, files, expected, decision))
            run.start()
            run.join()
        assert run.exitcode in (0, INVALID), "the run has crashed"
        is_valid = run.exitcode == 0
        valid_per_s, invalid_per_s = (per_s, invalid_per_s) if is_valid else (valid_per_s, per_s)
    return f"{valid_per_s:.1f} per s" if valid_per_s > LOWEST_PER_S else f"below {invalid_per_s:.1f} per s"


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("model", type=Path)
    parser.add_argument("pictures", type=Path)
    given = parser.parse_args()
    files = [path.read_bytes() for path in sorted(given.pictures.iterdir())]
    with tempfile.TemporaryDirectory() as folder:
        work = Path(folder)
        os.environ["DRLCTL_MODELS"] = str(work / "models")
        add_model(given.model, given.pictures)
        (work / "loadgen.toml").write_text(SCENARIO)
        subprocess.run([*DRLCTL, "profile", "loadgen.toml"], cwd=work, check=True, capture_output=True)
        with running(work) as address, drlctl.Client(address) as client:
            end = client.describe().num_stages
            on_device, on_edge = f"fp32 x0 d{end}-e{end}", f"fp32 x0 d0-e{end}"
            expected = [client.infer(file, decision=on_device).answer for file in files]
        for name, decision in (("drlctl", ""), ("device alone", on_device), ("always offloading", on_edge)):
            print(f"{name}: {highest_rate(work, files, expected, decision)}", flush=True)


if __name__ == "__main__":
    main()
