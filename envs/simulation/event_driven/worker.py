"""Simulated workers, which take durations, exits and predictions from the profile.

A run is a node's instruction to compute one segment of one request. `run.early` has the early exits
at which the request may stop.
"""

from __future__ import annotations

from typing import NamedTuple

import numpy as np

from drlctl.envs.cost.exit_paths import find_correct_predictions
from drlctl.envs.simulation.event_driven.payload import SimulatedPayload, SimulatedPayloads
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.outcomes import read_prediction
from drlctl.runtime.core.device.request import ExitPrediction
from drlctl.runtime.core.events import Computed, ComputedBatch, Run, RunBatch
from drlctl.runtime.energy.thermal import Heat, compute_time_factor
from drlctl.runtime.inference.batching import estimate_batch_s
from drlctl.runtime.messages import TIERS, Decision, Tier
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.transport.codecs.payload import IDENTITY, Payload, pack

MAX_READ = 10_000
"""Largest number of parsed logits that are cached.

The limit is needed because reused predictions are new objects each time.
"""


class RunCost(NamedTuple):
    """Duration and exit of one run without a batch."""

    stages_s: float
    codec_s: float
    exit: int | None
    """Exit at which the request leaves on this tier; None if it does not."""


class KnownPredictions:
    """Made-up logits for each exit and example.

    One class has a logit so high that the prediction is certain.

    A profile has the correctness of each prediction, but not its class. A correct prediction is the
    example's label, and a wrong one is the next class. That is enough, because predictions are only
    compared with labels. Without classes, a prediction is a number: twice the index of the example,
    and one more if it is wrong.
    """

    def __init__(
        self, profile: Profile, split: str, labels: np.ndarray | None, *, has_margins: bool = False
    ) -> None:
        """Prepare the logits.

        Args:
            profile: Has the correctness of each prediction.
            split: The split of the examples.
            labels: The labels of the split's examples. It may be None if no prediction is reused
                for another example. Then every label is 0.
            has_margins: Whether the logits of a cascade's possible first steps have their measured
                margins.
        """
        self._has_margins = has_margins
        self._profile = profile
        self._split = split
        self._labels = labels
        predictions = 30.0 * np.eye(len(profile.classes), dtype=np.float32)
        if not profile.classes:
            num_examples = len(next(iter(profile.variants.values())).correct[split][0])
            predictions = np.arange(2 * num_examples, dtype=np.float32)[:, None]
            self._labels = 2 * np.arange(num_examples)

        self._packed = [pack([row]) for row in predictions[:, None]]
        """The logits of each possible prediction."""
        self._is_correct: dict[tuple[Decision, int], list[bool]] = {}
        self._read: dict[tuple[int, int], tuple[Payload, ExitPrediction | None]] = {}

    def label(self, example: int) -> int:
        """The correct class, or the number of the correct prediction."""
        if self._labels is None:
            return 0
        return int(self._labels[example])

    def get_logits(self, decision: Decision, exit: int, example: int) -> Payload:
        """The logits of an exit for an example with this decision."""
        key = decision, exit
        if key not in self._is_correct:
            correct = find_correct_predictions(self._profile, decision, exit, self._split)
            self._is_correct[key] = correct.astype(bool).tolist()

        label = self.label(example)
        prediction = label if self._is_correct[key][example] else label + 1
        prediction %= len(self._packed)
        if not self._has_margins:
            return self._packed[prediction]

        checks = self._profile.variants[decision.variant].checks.get(self._split)
        if not checks or not checks[exit]:
            return self._packed[prediction]
        logits = np.zeros((1, len(self._packed)), np.float32)
        logits[0, prediction] = abs(checks[exit][example])
        return pack([logits])

    def read(
        self, manifest: Manifest, variant: str, exit: int, logits: Payload
    ) -> ExitPrediction | None:
        """`read_prediction`, cached by the id of `logits`.

        The cache keeps the logits alive, so that no other object gets their id.
        """
        key = id(logits), exit
        if key not in self._read:
            if len(self._read) >= MAX_READ:
                self._read.clear()
            self._read[key] = logits, read_prediction(manifest, variant, exit, logits)
        return self._read[key][1]


class Worker:
    """The workers of one tier.

    A run takes `speedup` times as long if it is not alone, and so has only one thread.
    """

    def __init__(
        self,
        profile: Profile,
        tier: Tier,
        split: str,
        payloads: SimulatedPayloads,
        predictions: KnownPredictions,
        *,
        speedup: float,
    ) -> None:
        self._speedup = speedup
        self._profile = profile
        self._tier = tier
        self._payloads = payloads
        self._predictions = predictions
        taken = {name: info.exit_taken.get(split, "") for name, info in profile.variants.items()}
        self._exit_by_example = {
            name: [int(exit) for exit in digits] for name, digits in taken.items()
        }
        self._cached: dict[tuple[object, ...], RunCost] = {}

    def _find_slowdown(self, run: Run, at_s: float, first_step: int, heat: Heat) -> float:
        trace = self._profile.speed_trace
        step = first_step + int(at_s / trace.step_s)
        factor = trace.time_factors[step % len(trace.time_factors)][TIERS.index(self._tier)]
        factor *= compute_time_factor(heat, at_s)
        return factor * run.slowdown * (1.0 if run.is_alone else self._speedup)

    def compute(self, run: Run, started_at_s: float, first_step: int, heat: Heat) -> Computed:
        """The result of a run that starts at `started_at_s`.

        The node replays the profile's speed trace from `first_step` on, and has this `heat`.
        """
        cost = self._get_cost(run)
        slowdown = self._find_slowdown(run, started_at_s, first_step, heat)
        codec_s = slowdown * self._sum_codec_s(run, cost)
        end_s = started_at_s + slowdown * cost.stages_s + codec_s
        batch = 1 if run.start < run.stop else 0
        return self._make_result(run, cost, started_at_s, end_s, codec_s=codec_s, batch=batch)

    def compute_batch(
        self, job: RunBatch, started_at_s: float, first_step: int, heat: Heat
    ) -> ComputedBatch:
        """The result of a batch that starts at `started_at_s`.

        It takes the time of `estimate_batch_s` for its first row, plus encoding and decoding of all
        rows.
        """
        costs = [self._get_cost(row) for row in job.rows]
        runs = list(zip(job.rows, costs, strict=True))
        slowdown = self._find_slowdown(job.rows[0], started_at_s, first_step, heat)
        codec_s = slowdown * sum(self._sum_codec_s(run, cost) for run, cost in runs)
        stages_s = estimate_batch_s(slowdown * costs[0].stages_s, job.fixed_fraction, len(runs))
        end_s = started_at_s + stages_s + codec_s

        rows = tuple(
            self._make_result(run, cost, started_at_s, end_s, codec_s=codec_s, batch=len(runs))
            for run, cost in runs
        )
        return ComputedBatch(rows=rows, at_s=end_s)

    def _sum_codec_s(self, run: Run, cost: RunCost) -> float:
        """The time of a run's codecs and of decoding its image file, without slowdown."""
        return cost.codec_s + self._payloads.estimate_decode_s(run.payload, self._tier)

    def _make_result(
        self,
        run: Run,
        cost: RunCost,
        started_at_s: float,
        end_s: float,
        *,
        codec_s: float,
        batch: int,
    ) -> Computed:
        """The event that ends a run: with logits if it has an exit, or else tensors to send on."""
        assert isinstance(run.payload, SimulatedPayload), (
            "the worker got a payload that is not simulated"
        )
        simulated_input = run.payload.simulated_input
        assert simulated_input.decision is not None, "the worker got a request without a decision"
        result: Payload
        if cost.exit is None:
            result = self._payloads.make(simulated_input, run.variant, run.stop, run.codec)
        else:
            decision = simulated_input.decision
            # A device may compute a backup in place of the decision. A neighbour's input is encoded
            # or has passed stages, if it differs from the original at all.
            is_original = run.payload.codec == IDENTITY and not run.start
            if self._tier == "device" and is_original:
                decision = Decision(
                    model=run.model, variant=run.variant, cuts=(run.stop, run.stop), exit=cost.exit
                )
            result = self._predictions.get_logits(decision, cost.exit, simulated_input.example)

        return Computed(
            request_id=run.request_id,
            payload=result,
            exit=cost.exit,
            started_at_s=started_at_s,
            finished_at_s=end_s,
            at_s=end_s,
            codec_s=codec_s,
            batch=batch,
            worker=run.worker,
        )

    def _get_cost(self, run: Run) -> RunCost:
        """The cost of a run, from the cache if possible.

        The request leaves early only if this run has its example's measured exit.
        """
        payload = run.payload
        assert isinstance(payload, SimulatedPayload), (
            "the worker got a payload that is not simulated"
        )

        leaves = None  # the early exit at which the request leaves in this run
        if run.early:
            measured_exit = self._exit_by_example[run.variant][payload.simulated_input.example]
            if measured_exit in run.early:
                leaves = measured_exit

        key = (
            run.variant,
            run.start,
            run.stop,
            run.exit,
            run.early,
            payload.codec,
            run.codec,
            leaves,
        )
        if key not in self._cached:
            self._cached[key] = self._compute_cost(run, payload.codec, leaves)
        return self._cached[key]

    def _compute_cost(self, run: Run, codec: str, leaves: int | None) -> RunCost:
        """Add up the times of decoding, stages, heads and encoding, up to the request's exit."""
        info = self._profile.variants[run.variant]
        tier = self._tier
        profile = self._profile
        exit = run.exit if leaves is None else leaves
        stop = run.stop if leaves is None else profile.exit_ends[leaves]
        heads = [passed for passed in run.early if exit is None or passed <= exit]
        if exit is not None and exit not in heads:
            heads.append(exit)

        codec_s = info.codecs[codec].decode_s[tier][run.start] if codec != IDENTITY else 0.0
        if exit is None and run.codec != IDENTITY:
            codec_s += info.codecs[run.codec].encode_s[tier][run.stop]

        heads_s = sum(info.head_s[tier][head] for head in heads)
        stages_s = info.compute_s(tier, run.start, stop) + heads_s
        stages_s *= self._profile.find_parts_factor(
            tier, run.variant, stop - run.start, has_early_exits=bool(run.early)
        )
        return RunCost(stages_s, codec_s, exit)
