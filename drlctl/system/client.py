"""A client of a running system: it sends any input of the model, and returns the answer with the breakdown of its latency."""

from __future__ import annotations

import random
from collections.abc import Iterator
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType

import msgspec
import numpy as np

from drlctl.runtime.artifacts.fetch import fetch_manifest
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.inference.boxes import find_objects
from drlctl.runtime.inference.quality import BOXES
from drlctl.runtime.messages import MAX_FILE_BYTES, Outcome, Submit
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.system.inference import parse_decision, served_model
from drlctl.system.request_inputs import Data, to_tensors
from drlctl.system.state import find_running, state_path

NUM_CLASSES = 5
"""Number of classes in an answer."""
DEADLINE_S = 2.0
"""Default deadline of a request, unless the scenario allows more time."""


class ClassScore(msgspec.Struct, frozen=True):
    """A class and its softmax probability."""

    name: str
    probability: float


class FoundObject(msgspec.Struct, frozen=True):
    """An object that a detector has found."""

    number: int
    """Index of its class among the network's outputs."""
    probability: float
    corners: tuple[float, ...]
    """x1, y1, x2, y2 in the network's unit: pixels of its input, or shares of width and height."""


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to one request."""

    answer: str | None
    """Name of the most likely class.  None for a model that is no classifier, and if there was no answer."""
    confidence: float | None
    """Its probability."""
    classes: tuple[ClassScore, ...]
    """The most likely classes, at most 5."""
    objects: tuple[FoundObject, ...]
    """The objects that a detector has found, the most likely first."""
    tensors: dict[str, np.ndarray]
    """The model's outputs by name.  Empty if there was no answer."""
    emulated: bool
    """Whether the device's times are emulated."""
    outcome: Outcome
    """Status, decision, latency, energy and bytes of the request."""


class Client:
    """A connection to the device of a running system.  Not thread-safe.

    `address`: that of the device; by default the one that `drlctl up` publishes in `state`, or in the default file.
    `insecure`: connect to another host without a key.
    Raises PeerLost if no system runs, and InvalidInput for a node that is no device or has no model.
    """

    def __init__(self, address: str = "", state: Path | None = None, insecure: bool = False) -> None:
        with ExitStack() as stack, TemporaryDirectory(prefix="drlctl-") as folder:
            context = stack.enter_context(Context(insecure=insecure))
            running = None if address else find_running(state_path(state))
            self._deadline_s = running.deadline_s if running else DEADLINE_S
            self._session = stack.enter_context(Session(context, running.addresses["device"] if running else address))
            self._status = self._session.status()
            model = served_model(self._status, self._session.address)
            self.manifest, _ = fetch_manifest(self._session, model, ArtifactStore(Path(folder), MAX_FILE_BYTES))
            self._stack = stack.pop_all()

    def infer(
        self,
        data: Data,
        *,
        index: int = 0,
        decision: str = "",
        deadline_s: float | None = None,
        ink: bool | None = None,
        fresh: bool = False,
    ) -> Answer:
        """Send a request and wait for the answer.

        `data`: the path of a picture or of a file of arrays, an array, or arrays by the names of the model's inputs.
        `index`: the example to take from a file of arrays.
        `decision`: like 'int8 x1 d2-e5'; by default the system decides.
        `deadline_s`: by default 2 s, or that of the running scenario if it is longer.
        `ink`: prepare a picture as a drawing of a digit; by default only for models of the data set `digits`.
        `fresh`: use no cached result.
        Raises InvalidInput for data that do not fit the model, InvalidDecision, and PeerLost if there is no answer.
        """
        tensors = to_tensors(data, self.manifest, index=index, ink=ink)
        wanted = parse_decision(decision, self.manifest) if decision else None
        deadline_s = deadline_s or max(DEADLINE_S, self._deadline_s)
        outcome, outputs = self._session.infer_tensors(
            self.manifest.model, tensors, deadline_s, wanted, fresh=fresh, version=self.manifest.version
        )
        scores = _most_likely(outputs[0][0], self.manifest.classes) if outcome.prediction is not None and outputs else ()
        objects = find_objects(outputs) if self.manifest.answer == BOXES and outputs else ()
        return Answer(
            answer=self.manifest.classes[outcome.prediction] if outcome.prediction is not None else None,
            confidence=outcome.confidence,
            classes=scores,
            objects=tuple(FoundObject(int(row[4]), float(row[5]), tuple(row[:4].tolist())) for row in objects if row[5]),
            tensors=dict(zip(self.manifest.output_names, outputs, strict=False)),
            emulated=self._status.emulated,
            outcome=outcome,
        )

    def repeat(
        self,
        data: Data,
        rate_per_s: float,
        count: int,
        *,
        index: int = 0,
        decision: str = "",
        deadline_s: float | None = None,
        ink: bool | None = None,
    ) -> Iterator[Outcome]:
        """Send the same input `count` times as a Poisson process, and yield the outcomes as they arrive.  No cache answers.

        `deadline_s`: by default that of the running scenario, or else 2 s.  The other arguments and the errors are those of `infer`.
        """
        wanted = parse_decision(decision, self.manifest) if decision else None
        submit = Submit(request_id=0, model=self.manifest.model, deadline_s=deadline_s or self._deadline_s, decision=wanted, fresh=True)
        gaps_s = (random.expovariate(rate_per_s) for _ in range(count))
        return self._session.repeat(submit, to_tensors(data, self.manifest, index=index, ink=ink), gaps_s)

    def close(self) -> None:
        """Close the connection."""
        self._stack.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: type[BaseException] | None, exc: BaseException | None, trace: TracebackType | None) -> None:
        self.close()


def _most_likely(logits: np.ndarray, names: tuple[str, ...]) -> tuple[ClassScore, ...]:
    """Classes of logits [C], the most likely first."""
    shares = np.exp(logits.astype(np.float64) - logits.max())
    shares /= shares.sum()
    return tuple(ClassScore(names[index], float(shares[index])) for index in np.argsort(-shares, kind="stable")[:NUM_CLASSES])
