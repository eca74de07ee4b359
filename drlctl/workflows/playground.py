"""The dashboard's controls under `drlctl up`: load generator, uplink bandwidth and policy.

    browser --POST /controls?NAME=VALUE--> first device
            --secret loopback URL--> Playground, in the process of `drlctl up`

The device checks token and origin, forwards the query, and applies the bandwidth in the response
(drlctl/frontends/http/frontend.py).
"""

from __future__ import annotations

import asyncio
import itertools
import secrets
import threading
import time
from collections.abc import Iterator, Sequence
from contextlib import closing, contextmanager, suppress
from pathlib import Path
from typing import Annotated
from urllib.parse import parse_qsl

import msgspec
import numpy as np
from msgspec.structs import asdict, replace

from drlctl.agents.device.model_policy import PRETRAINED, ModelPolicy
from drlctl.agents.heuristics import HEURISTICS
from drlctl.client.client import AsyncClient
from drlctl.client.request_inputs import Data
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import draw_requests
from drlctl.http_server.connection import HttpRequest, HttpResponse
from drlctl.http_server.server import HttpServer
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.examples import load_sample
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.config.factories import identify_code
from drlctl.runtime.errors import DrlctlError, InvalidInput, describe_unknown_name
from drlctl.runtime.models.build import ensure_model
from drlctl.workflows.serving import name_inputs

LOOK_S = 0.2
"""Longest time until the load generator notices a change."""


class Controls(msgspec.Struct, forbid_unknown_fields=True):
    """The settings that a query may change, besides `policy`.

    None stands for the scenario's own workload or link.
    """

    rate_per_s: Annotated[int, msgspec.Meta(ge=0, le=200)] | None = 0
    uplink_bytes_per_s: Annotated[int, msgspec.Meta(ge=0, le=1_000_000_000)] | None = None


class Playground:
    """Controls the first model of the site in a folder.

    `trained` and `policy_spec` are the --bundle and --policy of `drlctl up`.
    """

    def __init__(
        self, scenario: Scenario, site: Path, trained: Sequence[ModelPolicy], policy_spec: str
    ) -> None:
        self.controls = Controls()
        self._scenario = scenario
        self._site = site
        self._policies: dict[str, Sequence[ModelPolicy]] = dict.fromkeys(
            [identify_code(policy_spec) or PRETRAINED, *HEURISTICS], ()
        )
        """Each name that a query may choose -> its bundle, if it has one."""
        self._own_policy = trained[0].name if trained else PRETRAINED
        """The policy that the switch calls drlctl."""
        if trained:
            self._policies[trained[0].name] = trained

        self._path = "/" + secrets.token_hex()
        self._is_running = True

    @contextmanager
    def serve(self) -> Iterator[str]:
        """Accept queries during the block.

        Yields their URL, which neither web pages nor other users of this host can guess.
        """
        with closing(HttpServer("127.0.0.1:0", self._respond)) as server:
            yield server.address + self._path

    def _respond(self, request: HttpRequest) -> HttpResponse:
        """Apply all changes of the query or none, and return the settings."""
        if not secrets.compare_digest(request.path.encode(), self._path.encode()):
            return HttpResponse(b"", 404)
        changes = dict(parse_qsl(request.query))
        policy = changes.pop("policy", "")
        try:
            controls = msgspec.convert(asdict(self.controls) | changes, Controls, strict=False)
            if policy:
                self._release(policy)
        except (msgspec.ValidationError, DrlctlError) as exc:
            return HttpResponse(str(exc).encode(), 400)

        self.controls = controls
        choices = {"policies": list(self._policies), "own_policy": self._own_policy}
        return HttpResponse(msgspec.json.encode(asdict(controls) | choices))

    def _release(self, policy: str) -> None:
        if policy not in self._policies:
            raise InvalidInput(describe_unknown_name("policy", policy[:100], self._policies))
        publish(
            self._site,
            (),
            self._policies[policy],
            "direct",
            policy_specs={self._scenario.model: "" if policy == PRETRAINED else policy},
        )

    @contextmanager
    def generate_load(self, device: str) -> Iterator[None]:
        """Send requests to the device at this address during the block, as the controls say."""
        thread = threading.Thread(target=asyncio.run, args=[self._send_all(device)])
        thread.start()
        try:
            yield
        finally:
            self._is_running = False
            thread.join()

    async def _send_all(self, device: str) -> None:
        # Closing the client cancels its requests.
        async with asyncio.TaskGroup() as requests, AsyncClient(device) as client:
            while self._is_running:
                await asyncio.sleep(LOOK_S)
                if self.controls.rate_per_s != 0:
                    await self._send_until_change(client, requests)

    async def _send_until_change(self, client: AsyncClient, requests: asyncio.TaskGroup) -> None:
        """Send the model's examples in an open loop, until the rate changes or the load ends.

        They arrive at the Poisson rate of the controls, or else as in the scenario.
        """
        workload = self._scenario.workload
        rate_per_s = self.controls.rate_per_s
        if rate_per_s:
            workload = replace(
                workload, rate_per_s=rate_per_s, burst_rate_per_s=rate_per_s, arrivals=""
            )

        model_dir = ensure_model(self._scenario.model)
        manifest = load_manifest(model_dir)
        # A training job neither trains nor tests on these.
        examples = load_sample(model_dir, "validation")

        # Without a training job, the labels may be the model's own predictions, which say nothing
        # about its accuracy.
        has_labels = self._scenario.trains_its_model and examples.has_labels
        for seed in itertools.count():
            drawn = draw_requests(workload, seed, len(examples.labels))
            due_at_s = time.perf_counter() + drawn.arrival_s
            for at_s, index in zip(due_at_s, drawn.example, strict=True):
                if not await self._wait_until(at_s, rate_per_s):
                    return

                data = _choose_data(examples.get_sent_inputs(index), manifest)
                label = _name_class(examples.labels[index], manifest) if has_labels else ""
                requests.create_task(self._send(client, data, label))

    async def _wait_until(self, due_at_s: float, rate_per_s: int | None) -> bool:
        """Wait until a request is due. False if the load ends or gets another rate before then."""
        while self._is_running and self.controls.rate_per_s == rate_per_s:
            if time.perf_counter() >= due_at_s:
                return True
            await asyncio.sleep(min(due_at_s - time.perf_counter(), LOOK_S))
        return False

    async def _send(self, client: AsyncClient, data: Data, label: str) -> None:
        with suppress(DrlctlError):  # the device counts failures, and the dashboard shows them
            await client.infer(data, model=self._scenario.model, label=label)


def _choose_data(inputs: list[np.ndarray], manifest: Manifest) -> Data:
    """What a client sends for an example: its image, or else its inputs by name."""
    if manifest.images:
        return inputs[0]
    return name_inputs(inputs, manifest)


def _name_class(number: int, manifest: Manifest) -> str:
    """The name of a class, or its number if the model's classes have no names."""
    if manifest.classes:
        return manifest.classes[number]
    return str(number)
