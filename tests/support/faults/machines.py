"""State machines of every kind for a tiny model, and a worker that computes at once."""

from __future__ import annotations

import random
from collections.abc import Callable

import msgspec
import numpy as np

from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.machine import DeviceMachine
from drlctl.runtime.core.events import (
    CancelRun,
    Computed,
    ComputedBatch,
    Connect,
    CutOff,
    Event,
    Inspect,
    Instruction,
    Note,
    RestartLinks,
    Run,
    RunBatch,
    Send,
    TrainerDone,
    TrainingResult,
)
from drlctl.runtime.core.node_spec import HostedModels
from drlctl.runtime.core.peers.connection import Connection
from drlctl.runtime.core.peers.downstream import Downstream
from drlctl.runtime.core.routes import Routing
from drlctl.runtime.core.server import ServerMachine
from drlctl.runtime.energy.model import ComputePower, RadioPower
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.inference.cache import CacheConfig
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.messages import Contribution, Tier, UpdateHeader
from drlctl.runtime.node.build import Machine
from drlctl.runtime.node.workers.input_inspector import Inspector
from drlctl.runtime.training.common.tasks import Computation, Evaluate, Evaluated, Prepare, Prepared
from drlctl.runtime.training.federated.tasks import Aggregate, Aggregated, LocalDone, LocalSteps
from drlctl.runtime.transport.codecs.payload import pack
from tests.support.core.machines import CONTROLLER, device_of, make_spec, server_of, tiny_manifest

PERIOD_S, TIMEOUT_S = 0.1, 0.4
EDGES = ("tcp://a:1", "tcp://b:1")
WEIGHTS = np.zeros(100, np.float32)
VARIANT = msgspec.structs.replace(
    tiny_manifest().variants["fp32"], reconstruction_ssim=(1.0, 0.6, 0.3, 0.1)
)
MEASURED = msgspec.structs.replace(tiny_manifest(), variants={"fp32": VARIANT})
"""The tiny model with measurements of privacy, which leave its version as it is."""


def upstream(address: str = "") -> Connection:
    """A connection to the upstream node."""
    return Connection(PERIOD_S, TIMEOUT_S, address.encode())


def cloud(*, reuses: bool = False) -> Machine:
    """A cloud node. `reuses`: with a result cache."""
    cache = CacheConfig() if reuses else None
    return server_of(
        make_spec("cloud", max_waiting=64),
        HostedModels([tiny_manifest()]),
        None,
        Downstream(),
        cache=cache,
    )


def edge(*, reuses: bool = False, instance: str = "") -> ServerMachine:
    """An edge. `reuses`: with a result cache."""
    return server_of(
        msgspec.structs.replace(make_spec("edge", max_waiting=64), instance=instance),
        HostedModels([tiny_manifest()]),
        upstream(),
        Downstream(),
        cache=CacheConfig() if reuses else None,
    )


def device(
    *,
    reuses: bool = False,
    listed: tuple[str, ...] | None = None,
    trusts: Callable[[str], bool] = bool,
    routing: Routing = "home",
) -> DeviceMachine:
    """A device with a controller. `reuses`: with a result cache and a frame filter.

    `listed`: addresses of its edges; None: one without a name.
    """
    return device_of(
        make_spec("device", max_waiting=64),
        HostedModels([MEASURED]),
        upstream(listed[0] if listed is not None and len(listed) == 1 else ""),
        edges=(listed, trusts) if listed is not None else None,
        routing=routing,
        max_in_flight=32,
        decision_budget_s=0.02,
        compute_power=ComputePower(busy_watts=5.0, idle_watts=3.0),
        radio_power=RadioPower(slope_watts_per_byte_per_s=1e-6, base_watts=1.0),
        controller=CONTROLLER.decode(),
        cache=CacheConfig() if reuses else None,
        filter=FilterConfig() if reuses else None,
    )


def every_machine() -> dict[str, Machine]:
    """A new machine of each kind."""
    return {
        "cloud": cloud(),
        "cloud with a cache": cloud(reuses=True),
        "edge": edge(),
        "edge with a cache": edge(reuses=True),
        "device": device(),
        "device with several edges": device(listed=EDGES),
        "device with a cache and a filter": device(reuses=True),
    }


class Worker:
    """Carries out the instructions that take time on a real node. Results have the right shapes."""

    def __init__(self, tier: Tier, rng: random.Random, manifest: Manifest | None = None) -> None:
        self._tier, self._rng, self._manifest = tier, rng, manifest or tiny_manifest()
        self._inspector = Inspector()

    def perform(self, instruction: Instruction, at_s: float) -> Event | None:
        """The event with the result, if there is one.

        Raises SystemFailure for a note about an error.
        """
        match instruction:
            case Note(level="error"):
                raise SystemFailure(f"{instruction.text}: {dict(instruction.details)}")
            case Send() | Connect() | RestartLinks() | CutOff() | Note() | CancelRun():
                return None
            case Run():
                return self._computed(instruction, at_s)
            case RunBatch(rows=rows):
                return ComputedBatch(
                    rows=tuple(self._computed(row, at_s) for row in rows), at_s=at_s
                )
            case Inspect():
                inspected = self._inspector.inspect(instruction)
                # Not the host's clock.
                return msgspec.structs.replace(
                    inspected, started_at_s=at_s, finished_at_s=at_s, at_s=at_s
                )
            case _:
                return self._trained(instruction, at_s)

    def _computed(self, run: Run, at_s: float) -> Computed:
        variant = self._manifest.variants[run.variant]
        specs = variant.outputs[run.exit] if run.exit is not None else variant.cuts[run.stop]
        tensors = [np.zeros(spec.shape, spec.dtype) for spec in specs]
        payload = pack(tensors, "identity" if run.exit is not None else run.codec)
        return Computed(
            request_id=run.request_id,
            payload=payload,
            exit=run.exit,
            started_at_s=at_s,
            finished_at_s=at_s,
            at_s=at_s,
        )

    def _trained(self, task: Instruction, at_s: float) -> Event | None:
        match task:
            case Prepare():
                result = Prepared(
                    num_examples=10, num_parameters=100, weights=WEIGHTS, initial_loss=1.0
                )
            case LocalSteps(order=order):
                header = UpdateHeader(
                    client="device", round=order.round, num_examples=10, metrics={"loss": 1.0}
                )
                result = LocalDone(
                    contribution=Contribution(header=header), payload=pack([WEIGHTS]), compute_s=0.1
                )
            case Aggregate():
                result = Aggregated(weights=WEIGHTS, drift=0.1)
            case Evaluate():
                result = Evaluated(accuracy=0.5, test_loss=1.0)
            case Computation():
                result = TrainingResult(error="failed")
            case _:
                return None
        return TrainerDone(result=msgspec.structs.replace(result, number=task.number), at_s=at_s)
