"""A node's capacity for each model: its latency against concurrency and batch size.

One curve describes a CPU, an accelerator and a backend:

    latency = measured slowdown * work + serial_fraction * competing work

There are two slowdowns. The emulated one, `NodeSpec.slowdown`, is configured, and is 1 on a real
host. `work` already includes it: it is the reference time of a job or a batch
(runtime/inference/batching.py), times the emulated slowdown. The measured one, `Capacity.slowdown`,
says how many times as long as that a job really takes. In this file, "slowdown" alone means the
measured one.

Jobs that run alone measure the slowdown. Jobs that overlap measure the serial fraction, so time
spent waiting for another job never counts as slowness. The serial fraction is near 0 for
independent cores, and near 1 for a GPU.

By Amdahl's law, concurrency raises the throughput at most 1 / serial_fraction times. That sets the
number of workers. More would only move the queue into the accelerator, where no deadline applies.
"""

from __future__ import annotations

import math
from collections.abc import Mapping, Sequence

from drlctl.runtime.core.admission import SMOOTHING, SlowdownEstimate
from drlctl.runtime.core.node_spec import HostedModel, HostedModels, NodeSpec
from drlctl.runtime.inference.batching import estimate_batch_s, pad_batch_size
from drlctl.runtime.inference.providers import BACKEND, CPU
from drlctl.runtime.messages import Speed
from drlctl.runtime.messages.telemetry import CapacityReport, limit_slowdown

# The tuning constants are judgements, unless they name a measurement or a source.
HEADROOM = 2
"""The number of workers for each job that the machine computes at full speed.

The second one prepares its input meanwhile, and shows whether there is room for more. Further ones
would only wait inside the accelerator. Source: BBR's cwnd_gain, Cardwell et al., 2016.
"""
RETEST_S = 2.0
"""The shortest time after which a node that seems crowded runs one job alone.

That tells a slow machine from a crowded one. Each test leaves the other workers idle, so frequent
tests cost throughput. With rare ones, a wrong estimate would last long.
"""
RETEST_JOBS = 40
"""The shortest time between two such tests, in job durations for each parallel job.

It keeps their cost at about 2 % of the capacity when jobs are too long for RETEST_S to do so.
"""
CROWDED_FACTOR = 1.5
"""A node seems crowded if its jobs take more than this many times as long with all workers busy.

It must be below 2, the factor of two workers that take turns on an accelerator. Near 1, noise would
cause needless tests.
"""
STALL_FACTOR = 2.0
"""A job that takes more than this many times as long as expected has met a stall of the host.

A stall delays all running jobs, so only the first of them counts as a measurement. It is the same
factor at which the slowdown clips a measurement (admission.py).
"""
PRESSURE_STEP = 0.15
"""What each shed request adds to the pressure, which ranges from 0 to 1.

Seven requests in quick succession bring it to 1, and a single one does not look like overload.
"""
PRESSURE_MEMORY_S = 20.0
"""The time constant with which the pressure fades.

Devices that degrade under pressure can end the shedding that has caused it. The memory keeps them
degrading for a while, so that the overload does not return at once. After a minute, 5 % is left.
"""
UNMEASURED = Speed()


class Capacity:
    """What a node has measured about one model.

    `is_fixed` says that the machine is emulated or simulated, so that its workers are independent.
    """

    def __init__(self, max_workers: int = 1, provider: str = CPU, *, is_fixed: bool = True) -> None:
        self.provider = provider
        self.is_cpu = provider == CPU
        """Whether jobs share the machine evenly, and can be preempted.

        Otherwise they take turns.
        """
        self.is_fixed = is_fixed
        self.max_workers = max_workers
        self.num_workers = max_workers if self.is_cpu else min(HEADROOM, max_workers)
        self.serial_fraction = 0.0 if provider in (CPU, BACKEND) else 1.0
        self.slowdown = SlowdownEstimate(is_fixed=is_fixed)
        """The measured slowdown, which comes on top of any emulated one."""
        self.speed = UNMEASURED
        self.max_batch = 1
        self.fixed_fraction = 0.0
        """The share of a request's time that a batch pays only once."""
        self.decoding_s = 0.0
        """The time in which the CPU prepares a job's input, while an accelerator is free."""
        self.computing_share = 1.0
        """The share of a job's time that is not spent on that preparation."""
        self._lone_slowdown = 1.0
        """The best recent slowdown of lone jobs. Overlapping jobs can push `slowdown` above it."""
        self._retest_at_s = math.inf
        self._stalled_at_s = -math.inf

    @property
    def contention(self) -> float:
        """How many times as long a job takes when all workers are busy."""
        return max(1.0, self.computing_share * (1 + self.serial_fraction * (self.num_workers - 1)))

    @property
    def batch_gain(self) -> float:
        """The factor by which full batches raise the throughput."""
        return self.max_batch / estimate_batch_s(1.0, self.fixed_fraction, self.max_batch)

    @property
    def parallelism(self) -> int:
        """The number of jobs that the machine computes at about full speed."""
        if self.is_cpu:
            return self.max_workers
        return max(1, round(self.computing_share * self.num_workers) // HEADROOM)

    def count_padding(self, num_rows: int) -> int:
        """The further rows that a batch computes, because an accelerator has only a few sizes."""
        return 0 if self.is_cpu else pad_batch_size(num_rows, self.max_batch) - num_rows

    def assume(self, speed: Speed) -> None:
        """Take in a speed that the node has measured over a longer time."""
        if self.is_cpu and self.speed is UNMEASURED and self.max_workers > 1:
            # Until jobs have overlapped, expect that they lose their threads when all cores are
            # busy.
            gain_from_threads = max(0.0, speed.speedup - 1)
            self.serial_fraction = min(gain_from_threads / (self.max_workers - 1), 1.0)
        self.speed = speed
        self.slowdown.assume(speed.slowdown)
        self._lone_slowdown = speed.slowdown

    def needs_retest(self, at_s: float) -> bool:
        """Whether the next job should have the machine to itself.

        A CPU needs no such test, because every job with its own core measures the node's speed.
        """
        seems_crowded = self.contention > CROWDED_FACTOR and self.num_workers < self.max_workers
        return seems_crowded and not self.is_cpu and at_s >= self._retest_at_s

    def add_lone(self, took_s: float, work_s: float, at_s: float) -> None:
        """Learn from a job that had the machine to itself."""
        self.slowdown.add(took_s, work_s, at_s)
        self._lone_slowdown = min(
            took_s / work_s, self.slowdown.last, (1 + SMOOTHING) * self._lone_slowdown
        )

        many_jobs_s = RETEST_JOBS * self.parallelism * self.slowdown.last * work_s
        self._retest_at_s = at_s + max(RETEST_S, many_jobs_s)

    def add_overlapping(
        self, took_s: float, work_s: float, competing_s: float, at_s: float
    ) -> None:
        """Learn from a job that started beside `competing_s` seconds of other work.

        The update is a normalised least-mean-squares step. Its error is clipped, because hosts
        stall.
        """
        alone_s = self.slowdown.estimate(at_s) * work_s
        expected_s = alone_s + self.serial_fraction * competing_s
        if took_s > STALL_FACTOR * expected_s:
            started_at_s = at_s - took_s
            if started_at_s < self._stalled_at_s:  # another job has shown this stall already
                return
            self._stalled_at_s = at_s

        error_s = min(took_s - expected_s, expected_s)
        # A job with little competition says little about a machine with many workers.
        scale = max(competing_s**2, max(1, self.num_workers - 1) * alone_s**2)
        step = SMOOTHING * error_s * competing_s / scale
        fraction = self.serial_fraction + step

        # The slowdown takes the errors that no amount of waiting explains. Fast jobs first take
        # back what slow ones have added to it. Otherwise noise alone would keep raising the
        # slowdown, and a serial accelerator would look like a slow parallel one.
        has_excess = (
            self.serial_fraction == 1 and self.slowdown.estimate(at_s) > self._lone_slowdown
        )
        if has_excess or not 0 <= fraction <= 1:
            self.slowdown.add(alone_s * took_s / expected_s, work_s, at_s)
        else:
            self.slowdown.confirm(error_s / expected_s, at_s)
        if not has_excess:
            self.serial_fraction = min(max(fraction, 0.0), 1.0)
        if self._retest_at_s == math.inf:
            self._retest_at_s = at_s + RETEST_S

    def add_decoding(self, decoding_s: float, work_s: float) -> None:
        """Learn from the time that a job has spent on decoding."""
        if self.is_cpu:
            return
        share = max(1 - decoding_s / (self.slowdown.last * work_s), 1 / self.max_workers)
        self.computing_share += SMOOTHING * (share - self.computing_share)
        self.decoding_s += SMOOTHING * (decoding_s - self.decoding_s)

    def adjust_workers(self, num_running: int) -> None:
        """Drop the workers that only wait, or add one if all are in use and it may help."""
        # A job that shares the cores loses its threads, which is no reason to leave cores idle.
        serial_share = max(self.serial_fraction * self.computing_share, 1e-9)
        num_useful = int(HEADROOM * self.speed.speedup / serial_share)
        num_to_try = max(self.num_workers, num_running + 1)
        self.num_workers = min(num_useful, num_to_try, self.max_workers)

    def report(self, pressure: float, at_s: float) -> CapacityReport:
        """What downstream nodes need to estimate their attempts."""
        batch_factor = estimate_batch_s(1.0, self.fixed_fraction, self.max_batch)
        return CapacityReport(
            slowdown=self.slowdown.estimate_least(at_s),
            busy_factor=limit_slowdown(self.contention * batch_factor),
            num_slots=self.num_workers * self.max_batch,
            pressure=pressure,
        )


class Capacities:
    """The capacities of a node for the model versions that it holds."""

    def __init__(self, spec: NodeSpec, models: HostedModels) -> None:
        self.by_version: dict[str, Capacity] = {}
        self._spec = spec
        self._models = models
        self._pressure = 0.0
        """The pressure at `_shed_at_s`, when the last request was shed."""
        self._shed_at_s = 0.0
        self._speeds: Mapping[str, Speed] = {}
        self._providers: Mapping[str, Sequence[str]] = {}

    def configure(self, spec: NodeSpec) -> None:
        """Use these settings from now on. Other cores or another speed are measured anew."""
        if _describe_machine(spec) != _describe_machine(self._spec):
            self.by_version = {}
        self._spec = spec
        self.by_version = {
            each.version: self._update(each)
            for each in self._models.held.values()
            if each.version in self.by_version
        }

    def find(self, hosted: HostedModel) -> Capacity:
        """The capacity for a model version, which is added if it is new."""
        if hosted.version not in self.by_version:
            self.by_version[hosted.version] = self._update(hosted)
        return self.by_version[hosted.version]

    def find_first(self) -> Capacity:
        """The capacity for the node's first model."""
        return self.find(next(iter(self._models.in_use.values())))

    def follow(self, speeds: Mapping[str, Speed], providers: Mapping[str, Sequence[str]]) -> None:
        """Take in the worker process's measurements and execution providers, as a Tick has them."""
        self._speeds = speeds
        self._providers = providers
        self.by_version = {each.version: self._update(each) for each in self._models.held.values()}

    def report(self, at_s: float) -> dict[str, CapacityReport]:
        """The reports by model version; none from a machine with fixed times."""
        if self._spec.has_fixed_times:
            return {}
        pressure = self._estimate_pressure(at_s)
        return {version: each.report(pressure, at_s) for version, each in self.by_version.items()}

    def count_shed(self, at_s: float) -> None:
        """Count a request that was refused or dropped because it would have waited too long."""
        self._pressure = min(1.0, self._estimate_pressure(at_s) + PRESSURE_STEP)
        self._shed_at_s = at_s

    def _estimate_pressure(self, at_s: float) -> float:
        return self._pressure * math.exp(min(0.0, self._shed_at_s - at_s) / PRESSURE_MEMORY_S)

    def _update(self, hosted: HostedModel) -> Capacity:
        """A model's capacity with the latest measurements; a new one if its provider changed."""
        spec = self._spec
        provider = self._find_provider(hosted)
        capacity = self.by_version.get(hosted.version)
        if capacity is None or capacity.provider != provider:
            max_workers = spec.backend_workers if provider == BACKEND else spec.cores
            capacity = Capacity(max_workers, provider, is_fixed=spec.has_fixed_times)

        speed = self._find_speed(hosted)
        if speed != capacity.speed and not capacity.is_fixed:
            capacity.assume(speed)

        if provider == BACKEND:
            capacity.max_batch = 1
        else:
            capacity.max_batch = _choose_max_batch(spec.batching.max_batch, speed)
        capacity.fixed_fraction = self._choose_fixed_fraction(hosted, speed)
        return capacity

    def _find_speed(self, hosted: HostedModel) -> Speed:
        """The measured speed for a model version, or the best guess at it."""
        if hosted.version in self._speeds:
            return self._speeds[hosted.version]
        # Until a new version is measured, any other one is a better guess than the build host.
        return next((each for each in self._speeds.values() if not each.absent), UNMEASURED)

    def _choose_fixed_fraction(self, hosted: HostedModel, speed: Speed) -> float:
        """The configured fixed fraction, else the smallest in a profile, else the measured one."""
        if self._spec.batching.fixed_fraction is not None:
            return self._spec.batching.fixed_fraction
        by_variant = self._spec.fixed_fractions.get(hosted.key, {})
        return min(by_variant.values(), default=speed.fixed_fraction)

    def _find_provider(self, hosted: HostedModel) -> str:
        """The execution provider of the full model."""
        used = self._providers.get(f"{hosted.manifest.model}/{hosted.manifest.full_variant}", ())
        if self._spec.has_fixed_times:
            return CPU
        if BACKEND in used:
            return BACKEND
        accelerators = set(used) - {CPU, "openvino:CPU"}
        return min(accelerators, default=CPU)


def _describe_machine(spec: NodeSpec) -> object:
    """The settings for which a Capacity's measurements hold."""
    return spec.cores, spec.backend_workers, spec.has_fixed_times


def _choose_max_batch(setting: int | None, speed: Speed) -> int:
    """The setting, unless the measurement has stopped at a smaller batch for lack of memory."""
    if setting is None:
        return speed.max_batch
    return min(setting, speed.max_batch) if speed.max_batch > 1 else setting
