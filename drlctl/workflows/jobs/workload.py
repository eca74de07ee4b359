"""A scenario's requests with their labels, sent to a running system as an application would send them."""

from __future__ import annotations

import asyncio
import contextlib
import itertools
import threading
import time
from collections import Counter
from collections.abc import Iterator
from pathlib import Path

from drlctl.client.client import AsyncClient
from drlctl.console.output import note
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import WorkloadConfig, compute_mean_rate_per_s, draw_requests
from drlctl.runtime.artifacts.examples import has_labels, load_sample
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import DrlctlError
from drlctl.runtime.models.build import ensure_model

SPLIT = "validation"
"""A job that divides the model's data set neither trains on these examples nor is tested on them."""
LOOK_S = 0.2
"""Longest time between two looks whether the workload should stop."""


@contextlib.contextmanager
def send_labelled_workload(scenario: Scenario, device: str) -> Iterator[None]:
    """Send the scenario's requests to the device at this address while the `with` block runs, and then print a line about them."""
    model_dir = ensure_model(scenario.model)
    if not has_labels(model_dir, SPLIT):
        note(f"{scenario.model} has no examples with labels, so you send the requests")
        yield
        return
    note(f"sending {compute_mean_rate_per_s(scenario.workload):.3g} requests a second with labels; the dashboard tracks accuracy")
    with LabelledWorkload(scenario.workload, model_dir, device) as workload:
        yield
    note(workload.describe())


class LabelledWorkload:
    """A thread sends one episode after the other while the `with` block runs.  The counts are complete after it."""

    def __init__(self, workload: WorkloadConfig, model_dir: Path, device: str) -> None:
        """`model_dir`: a classifier with labelled examples.  `device`: its address.  Raises UnknownModel."""
        self._workload = workload
        self._manifest = load_manifest(model_dir)
        self._examples = load_sample(model_dir, SPLIT)
        self._device = device
        self._stopping = threading.Event()
        self._thread = threading.Thread(target=lambda: asyncio.run(self._send_all()), name="workload", daemon=True)
        self.num_answers = Counter[str]()
        """Version of the model -> number of its answers, in the order of their first answers."""
        self.num_wrong = Counter[str]()
        self.num_unanswered = 0

    def __enter__(self) -> LabelledWorkload:
        self._thread.start()
        return self

    def __exit__(self, *exc: object) -> None:
        self._stopping.set()
        self._thread.join()

    def describe(self) -> str:
        """A line of text about the answers of the first and of the last version."""
        shares = [f"{self.num_wrong[version]} of {self.num_answers[version]}" for version in self.num_answers]
        line = f"{self.num_answers.total() + self.num_unanswered} requests, {self.num_unanswered} without a timely response"
        if len(shares) > 1:
            return f"{line}; error rate: {shares[0]} from the first version, {shares[-1]} from the last"
        if shares:
            return f"{line}; error rate: {shares[0]}"
        return line

    async def _send_all(self) -> None:
        async with AsyncClient(self._device) as client, asyncio.TaskGroup() as requests:
            for seed in itertools.count():
                drawn = draw_requests(self._workload, seed, len(self._examples.labels))
                began_at_s = time.perf_counter()
                for arrival_s, example in zip(drawn.arrival_s.tolist(), drawn.example.tolist(), strict=True):
                    while (rest_s := began_at_s + arrival_s - time.perf_counter()) > 0 and not self._stopping.is_set():
                        await asyncio.sleep(min(rest_s, LOOK_S))
                    if self._stopping.is_set():
                        return
                    requests.create_task(self._ask(client, example))

    async def _ask(self, client: AsyncClient, example: int) -> None:
        number = int(self._examples.labels[example])
        label = self._manifest.classes[number] if self._manifest.classes else str(number)
        (data,) = self._examples.get_sent_inputs(example)
        try:
            answer = await client.infer(data, model=self._manifest.model, label=label, deadline_s=self._workload.deadline_s)
        except DrlctlError:
            self.num_unanswered += 1
        else:
            self.num_answers[answer.version] += 1
            self.num_wrong[answer.version] += answer.answer != label
