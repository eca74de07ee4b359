"""The part of a device's worker process that judges the first steps of cascades, and trains the learned exits.

Compute threads call `finish` with each cheap prediction. The node later sends a Lesson with the exact response.
A thread with the lowest priority takes the lessons: it calibrates, keeps examples, fits the head, and saves its state.
All state belongs to one model version and tenant. Calibrations of other options start from the build's checks in each process.
"""

from __future__ import annotations

import hashlib
import logging
import math
import threading
import time
from collections import deque
from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field
from pathlib import Path
from typing import NamedTuple

import numpy as np
from safetensors import SafetensorError
from safetensors import numpy as safetensors

from drlctl.runtime.artifacts.losses import DEFAULT_AGREEMENT, LEARNED, MIN_AGREEMENT
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.errors import InvalidInput, SystemFailure
from drlctl.runtime.files import write_atomically
from drlctl.runtime.host.job_thread import lower_priority
from drlctl.runtime.host.limits import read_free_memory_bytes, return_free_memory
from drlctl.runtime.inference.calibration import Calibration, Gate, compute_margins, read_logits
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.learned_exit import LearnedExit
from drlctl.runtime.messages.learning import MeasuredOption
from drlctl.runtime.protocol.events import Learning, Lesson, Run
from drlctl.runtime.transport.codecs.payload import unpack

log = logging.getLogger(__name__)

FEATURES = (LEARNED, 0, 1, None)
"""The segment that computes the features of the learned exit."""
LOWEST_PRIORITY = 19
MAX_WAITING_LESSONS = 16
MAX_TRIES = 256
"""The latest cheap predictions that are remembered until their lessons come."""
MIN_LEARNED_CHECKS = 100
"""The learned exit is not used before it has had so many checks."""
BACKGROUND_SHARE = 0.01
"""While there is little to learn, background tries and their audits each take this share of the full model's time.
So a change of the traffic is noticed."""
SAVE_GROWTH, SAVE_PERIOD_S = 1.2, 600.0
"""The examples are saved when their number has grown by this factor, or else this often. That spares a device's flash memory."""
MAX_FILES = 16
"""The files of other versions and tenants beyond this number are deleted, the oldest first."""
DIGEST_BYTES = 32
RATE_STEP, AGREEMENT_STEP = 0.02, 0.005
"""Measurements are rounded, because each change costs the policy some milliseconds."""


class Judged(NamedTuple):
    """The outputs of a job, and the verdict on them."""

    outputs: Sequence[np.ndarray]
    risk: float | None = None
    is_risky: bool = False


class _Try(NamedTuple):
    """A cheap prediction."""

    option: tuple[str, int]
    margin: float
    prediction: int
    features: np.ndarray | None

    def check(self, exact_logits: np.ndarray) -> float:
        return self.margin if self.prediction == exact_logits.argmax() else -self.margin


@dataclass
class _Scope:
    """The state of one model version and tenant."""

    manifest: Manifest
    exit: LearnedExit | None
    """None if the model has no such variant, or while its file is not read."""
    calibrations: dict[tuple[str, int], Calibration] = field(default_factory=dict)
    target: float = DEFAULT_AGREEMENT
    was_better: bool = False
    num_to_relearn: int = 0
    num_saved: int = 0
    saved_at_s: float = -math.inf

    def find_calibration(self, option: tuple[str, int]) -> Calibration:
        variant, exit = option
        if variant == LEARNED and self.exit is not None:
            return self.exit.calibration
        if option not in self.calibrations:
            self.calibrations[option] = Calibration(self.manifest.variants[variant].checks[exit])
        return self.calibrations[option]


class Learner:
    """Learns for the models in `engines`, which may change. `folder` keeps the learned exits; None for no files."""

    def __init__(self, engines: Mapping[str, Engine], folder: Path | None, idle: threading.Event) -> None:
        """`idle`: set while no job is computed."""
        self._engines = engines
        self._folder = folder
        self._idle = idle
        self._scopes: dict[tuple[str, str | None], _Scope] = {}
        """By model key and tenant. Experiments have the tenant None, and always get the model as it was built."""
        self._tries: dict[int, _Try] = {}
        self._lessons: deque[Lesson] = deque(maxlen=MAX_WAITING_LESSONS)
        self._changed = threading.Condition()
        """Guards the scopes, their calibrations, the tries and the lessons."""
        self._busy_s = 0.0

    # ------------------------------------------------------------ requests

    def finish(self, run: Run, outputs: Sequence[np.ndarray]) -> Judged:
        """Apply the learned exit to its features, or judge the outputs of a cascade's first step.

        Raises SystemFailure if the device has no learned exit for the request's tenant.
        """
        assert run.exit is not None
        engine = self._engines[run.model]
        reading = engine.manifest.reading
        with self._changed:
            scope = self._find_scope(run.model, run.tenant)

        features = None
        if uses_own_head(run):
            (features,) = outputs
            outputs = _apply_head(scope, features)

        scores = outputs[reading.outputs[0]]
        is_one_prediction = scores.size == (1 if reading.is_binary else len(engine.manifest.classes))
        if not is_one_prediction or not math.isfinite(scores.max()):
            return Judged(outputs, risk=1.0, is_risky=True)
        logits = read_logits(reading, scores.reshape(-1))
        tried = _Try((run.variant, run.exit), float(compute_margins(logits)), int(logits.argmax()), features)

        with self._changed:
            scope.target = run.agreement or scope.target
            calibration = scope.find_calibration(tried.option)
            gate = calibration.find_gate(scope.target)
            if run.tenant is not None:
                calibration.add_margin(tried.margin)
                self._remember(run.request_id, tried)
        return Judged(outputs, gate.estimate_risk(tried.margin), is_risky=tried.margin < gate.min_margin)

    def _find_scope(self, key: str, tenant: str | None) -> _Scope:
        if (key, tenant) not in self._scopes:
            self._scopes[key, tenant] = _Scope(self._engines[key].manifest, exit=None)
        return self._scopes[key, tenant]

    def _remember(self, request_id: int, tried: _Try) -> None:
        self._tries[request_id] = tried
        if len(self._tries) > MAX_TRIES:
            del self._tries[next(iter(self._tries))]

    # ------------------------------------------------------------ lessons

    def add_lesson(self, lesson: Lesson) -> None:
        """Queue a lesson. If too many wait, the oldest is dropped."""
        with self._changed:
            self._lessons.append(lesson)
            self._changed.notify()

    def serve(self) -> None:
        """Take lessons for ever, on the caller's thread."""
        lower_priority(LOWEST_PRIORITY)
        while True:
            with self._changed:
                self._changed.wait_for(lambda: self._lessons)
                lesson = self._lessons.popleft()
            try:
                self.take_lesson(lesson)
            except Exception as exc:  # noqa: BLE001  # the errors of ONNX Runtime have no common base, and requests must go on
                log.warning("a lesson for %s is dropped: %s", lesson.model, exc)
            self._busy_s = time.thread_time()

    def take_lesson(self, lesson: Lesson) -> None:
        """Compare a request's cheap prediction with its exact one, and learn from it."""
        engine = self._engines.get(lesson.model)
        if engine is None:  # a release has replaced it
            return
        with self._changed:
            scope = self._find_scope(lesson.model, lesson.tenant)
            scope.target = lesson.agreement or scope.target
            tried = self._tries.pop(lesson.request_id, None)
        if scope.exit is None and lesson.may_learn and LEARNED in engine.variants:
            self._load(scope, lesson.tenant)

        exact_logits = None
        if lesson.outputs.frames:
            reading = engine.manifest.reading
            exact_logits = read_logits(reading, unpack(lesson.outputs).tensors[reading.outputs[0]].reshape(-1))
        if tried is not None and exact_logits is not None:
            with self._changed:
                scope.find_calibration(tried.option).add_check(tried.check(exact_logits))
        if scope.exit is None:
            return

        features = tried.features if tried is not None else None
        if features is None and lesson.payload.frames:
            features = self._try_in_background(engine, scope.exit, lesson, exact_logits)
        if features is not None and exact_logits is not None:
            scope.exit.add_example(features[0], exact_logits)
            scope.num_to_relearn = max(0, scope.num_to_relearn - 1)
        if scope.exit.needs_fit and self._fit(scope.exit):
            self._save(scope, scope.exit, lesson.tenant)

    def _try_in_background(self, engine: Engine, exit: LearnedExit, lesson: Lesson, exact_logits: np.ndarray | None) -> np.ndarray | None:
        """Measure the learned exit on a request that has not used it. Returns the request's features, [1, F]."""
        if exit.head is None and exact_logits is None:
            return None
        self._idle.wait()
        manifest = engine.manifest
        inputs = unpack(lesson.payload).tensors
        if manifest.is_file(lesson.payload.specs):
            inputs = [manifest.decode(inputs[0], LEARNED)]
        (features,) = engine.run(*FEATURES, inputs)

        if exit.head is not None and np.isfinite(features).all():
            logits = exit.head(features)[0]
            tried = _Try((LEARNED, len(manifest.exit_ends) - 1), float(compute_margins(logits)), int(logits.argmax()), features)
            with self._changed:
                if lesson.is_sampled:
                    exit.calibration.add_margin(tried.margin)
                if exact_logits is not None:
                    exit.calibration.add_check(tried.check(exact_logits))
        return features

    def _fit(self, exit: LearnedExit) -> bool:
        """Fit the head if there is memory for that. Returns whether there was."""
        if read_free_memory_bytes() < 2 * exit.fit_bytes:
            return False
        self._idle.wait()
        exit.fit()
        return_free_memory()
        return True

    # ------------------------------------------------------------ reports

    def report(self) -> tuple[Learning, ...]:
        """The state of each model and tenant. The state of a model that was dropped is forgotten."""
        with self._changed:
            self._scopes = {(key, tenant): scope for (key, tenant), scope in self._scopes.items() if key in self._engines}
            return tuple(_summarise(scope, key, tenant) for (key, tenant), scope in self._scopes.items() if tenant is not None)

    @property
    def busy_s(self) -> float:
        """The CPU time of all lessons."""
        return self._busy_s

    # ------------------------------------------------------------ files

    def _locate(self, manifest: Manifest, tenant: str) -> Path | None:
        if self._folder is None:
            return None
        return self._folder / f"{manifest.version}-{hashlib.sha256(tenant.encode()).hexdigest()[:16]}.exit"

    def _load(self, scope: _Scope, tenant: str) -> None:
        """Give a scope its learned exit. If its file is missing or damaged, it starts anew."""
        manifest = scope.manifest
        (features,) = manifest.variants[LEARNED].cuts[-1]
        exit = LearnedExit(features.shape[-1], len(manifest.classes))
        path = self._locate(manifest, tenant)
        if path is not None and path.exists():
            try:
                exit.restore(_read_arrays(path))
            except (OSError, InvalidInput, SafetensorError) as exc:
                log.warning("the learned exit of %s starts anew, because %s is damaged: %s", manifest.model, path, exc)
        if exit.needs_fit:
            self._fit(exit)

        with self._changed:
            scope.exit = exit
            scope.num_saved = exit.num_examples
            scope.saved_at_s = time.monotonic()

    def _save(self, scope: _Scope, exit: LearnedExit, tenant: str) -> None:
        path = self._locate(scope.manifest, tenant)
        is_due = exit.num_examples >= SAVE_GROWTH * scope.num_saved or time.monotonic() >= scope.saved_at_s + SAVE_PERIOD_S
        if path is None or not is_due:
            return
        scope.num_saved = exit.num_examples
        scope.saved_at_s = time.monotonic()

        data = safetensors.save(exit.to_arrays())
        try:
            write_atomically(path, hashlib.sha256(data).digest() + data)
            newest_first = sorted(path.parent.glob("*.exit"), key=lambda each: -each.stat().st_mtime)
            for old in newest_first[max(MAX_FILES, len(self._scopes)) :]:
                old.unlink()
        except OSError as exc:
            log.warning("the learned exit of %s cannot be saved: %s", scope.manifest.model, exc)


def uses_own_head(run: Run) -> bool:
    """Whether a job ends at the learned exit's features, because the learner has the head. Experiments get the head of the build."""
    return run.variant == LEARNED and run.tenant is not None


def _apply_head(scope: _Scope, features: np.ndarray) -> list[np.ndarray]:
    """The learned variant's outputs, with the shape and the meaning of the full model's."""
    manifest = scope.manifest
    head = scope.exit.head if scope.exit is not None else None
    if head is None:
        raise SystemFailure(f"the device has not learned an exit of {manifest.model} yet")

    (spec,) = manifest.variants[LEARNED].outputs[-1]
    scores = manifest.reading.from_logits(head(features))
    return [scores.astype(np.float32).reshape(-1, *spec.shape[1:])]


def _read_arrays(path: Path) -> dict[str, np.ndarray]:
    content = path.read_bytes()
    digest, data = content[:DIGEST_BYTES], content[DIGEST_BYTES:]
    if hashlib.sha256(data).digest() != digest:
        raise InvalidInput("its checksum is wrong")
    return safetensors.load(data)


def _summarise(scope: _Scope, key: str, tenant: str) -> Learning:
    """A scope as the node sees it. An exit that has stopped being better starts to learn anew."""
    manifest = scope.manifest
    options = [_round(option, each.find_gate(scope.target)) for option, each in sorted(scope.calibrations.items())]
    exit = scope.exit
    if exit is None:
        return Learning(model=key, tenant=tenant, options=tuple(options))

    own = _round((LEARNED, len(manifest.exit_ends) - 1), exit.calibration.find_gate(scope.target))
    rival_agreement = _find_rival_agreement(manifest)
    is_measured = exit.head is not None and len(exit.calibration.checks) >= MIN_LEARNED_CHECKS
    is_better = is_measured and own.agreement_alone > rival_agreement
    if scope.was_better and not is_better:
        scope.num_to_relearn = exit.capacity
    scope.was_better = is_better

    has_much_to_learn = exit.is_traffic_narrow and (exit.num_examples < exit.capacity or scope.num_to_relearn > 0)
    time_share = manifest.sum_reference_s(LEARNED, *manifest.whole_segment) / manifest.full_reference_s
    return Learning(
        model=key,
        tenant=tenant,
        options=(*options, own) if is_better else tuple(options),
        lesson_share=1.0 if has_much_to_learn else min(1.0, BACKGROUND_SHARE / time_share),
        audit_share=1.0 if has_much_to_learn else BACKGROUND_SHARE,
        num_examples=exit.num_examples,
        agreement_alone=own.agreement_alone,
        rival_agreement=rival_agreement,
    )


def _find_rival_agreement(manifest: Manifest) -> float:
    """The agreement of the fastest other variant, as the build has measured it, or else the least that graceful degradation accepts."""
    rivals = [each for name, each in (manifest.evidence or {}).items() if name in manifest.variants and not each.flaw]
    if not rivals:
        return MIN_AGREEMENT
    return max(rivals, key=lambda each: each.saved_time).agreement


def _round(option: tuple[str, int], gate: Gate) -> MeasuredOption:
    escalation_rate = RATE_STEP * round(gate.escalation_rate / RATE_STEP)
    return MeasuredOption(option, escalation_rate, AGREEMENT_STEP * math.floor(gate.agreement_alone / AGREEMENT_STEP))
