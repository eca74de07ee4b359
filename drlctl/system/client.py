"""A client of a running system: it sends any input of the model, and returns the answer with the breakdown of its latency."""

from __future__ import annotations

import random
from collections.abc import Iterator, Sequence
from contextlib import ExitStack
from pathlib import Path
from tempfile import TemporaryDirectory
from types import TracebackType

import msgspec
import numpy as np

from drlctl.runtime.artifacts.fetch import fetch_manifest
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import LABELS, MIN_LABEL_PROBABILITY
from drlctl.runtime.artifacts.store import ArtifactStore
from drlctl.runtime.artifacts.tensor_types import TEXT, to_texts
from drlctl.runtime.inference.answers import class_probabilities
from drlctl.runtime.inference.boxes import find_objects
from drlctl.runtime.inference.own_inputs import is_channels_last
from drlctl.runtime.messages import MAX_FILE_BYTES, Outcome, Submit
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.system.inference import parse_decision, served_model
from drlctl.system.request_inputs import Data, RequestInput, to_input
from drlctl.system.state import find_running, state_path

NUM_CLASSES = 5
"""Number of classes in an answer."""
DEADLINE_S = 2.0
"""Default deadline of a request, unless the scenario allows more time."""


class ClassScore(msgspec.Struct, frozen=True):
    """A class or label, and its probability."""

    name: str
    probability: float


class FoundObject(msgspec.Struct, frozen=True):
    """An object that a detector has found."""

    name: str
    """Name of its class; its number if the model has no names."""
    number: int
    """Index of its class among the network's outputs."""
    probability: float
    corners: tuple[float, ...]
    """x1, y1, x2, y2 in pixels of the picture that was sent, from its top left corner when it is upright."""


class Answer(msgspec.Struct, frozen=True, kw_only=True):
    """The answer to one request."""

    answer: str | None
    """Name of the most likely class.  None for a model that is no classifier, and if there was no answer."""
    confidence: float | None
    """Its probability."""
    classes: tuple[ClassScore, ...]
    """The most likely classes, at most 5.  For a model with several labels, all that are more likely than not."""
    objects: tuple[FoundObject, ...]
    """The objects that a detector has found, the most likely first."""
    tensors: dict[str, np.ndarray]
    """The model's outputs by name.  Empty if there was no answer."""
    notes: tuple[str, ...]
    """The parts of the input that the model did not get, such as the sides of a cropped picture."""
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
        sent = to_input(data, self.manifest, index=index, ink=ink)
        wanted = parse_decision(decision, self.manifest) if decision else None
        deadline_s = deadline_s or max(DEADLINE_S, self._deadline_s)
        outcome, outputs = self._session.infer_tensors(
            self.manifest.model, sent.tensors, deadline_s, wanted, fresh=fresh, version=self.manifest.version
        )
        return Answer(
            answer=self.manifest.classes[outcome.prediction] if outcome.prediction is not None else None,
            confidence=outcome.confidence,
            classes=_most_likely(outputs, self.manifest) if outputs else (),
            objects=_objects(outputs, self.manifest, sent) if outputs else (),
            tensors=_by_name(outputs, self.manifest),
            notes=sent.notes,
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
        submit = Submit(
            request_id=0,
            model=self.manifest.model,
            deadline_s=deadline_s or self._deadline_s,
            decision=wanted,
            fresh=True,
            version=self.manifest.version,
        )
        gaps_s = (random.expovariate(rate_per_s) for _ in range(count))
        return self._session.repeat(submit, to_input(data, self.manifest, index=index, ink=ink).tensors, gaps_s)

    def close(self) -> None:
        """Close the connection."""
        self._stack.close()

    def __enter__(self) -> Client:
        return self

    def __exit__(self, kind: type[BaseException] | None, exc: BaseException | None, trace: TracebackType | None) -> None:
        self.close()


def _most_likely(outputs: Sequence[np.ndarray], manifest: Manifest) -> tuple[ClassScore, ...]:
    """The classes or labels of an answer, the most likely first."""
    shares = class_probabilities(manifest, outputs)
    if shares is None:
        return ()
    count = np.count_nonzero(shares >= MIN_LABEL_PROBABILITY) if manifest.answer == LABELS else NUM_CLASSES
    return tuple(ClassScore(manifest.classes[index], float(shares[index])) for index in np.argsort(-shares, kind="stable")[:count])


def _objects(outputs: Sequence[np.ndarray], manifest: Manifest, sent: RequestInput) -> tuple[FoundObject, ...]:
    """The objects that a detector has found in a picture.  A batch of several has only its tensors."""
    picture = sent.tensors[0]
    if not manifest.reading.boxes or (sent.picture_size is None and len(picture) != 1):
        return ()
    if sent.picture_size is not None:
        frame = manifest.frame
        found = find_objects(outputs, manifest.reading, (frame.height, frame.width))
        found[:, :4] = frame.to_picture(found[:, :4], *sent.picture_size)
    else:
        is_turned = picture.shape != manifest.input.shape and is_channels_last(manifest.own_inputs[0])
        height, width = picture.shape[1:3] if is_turned else picture.shape[2:]
        found = find_objects(outputs, manifest.reading, (height, width))
    names = dict(enumerate(manifest.classes))
    return tuple(FoundObject(names.get(int(kind), str(int(kind))), int(kind), share, tuple(box)) for *box, kind, share in found.tolist())


def _by_name(outputs: Sequence[np.ndarray], manifest: Manifest) -> dict[str, np.ndarray]:
    texts = {own.name for own in manifest.own_outputs if own.dtype == TEXT}
    return {name: to_texts(tensor) if name in texts else tensor for name, tensor in zip(manifest.output_names, outputs, strict=False)}
