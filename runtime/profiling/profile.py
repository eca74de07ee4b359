"""The profile: measurements of a model on device, edge and cloud, as a readable JSON file.

This module has the format, and measures nothing. Simulators and heuristics read profiles. A profile
starts with the times of the host that built the model (reference.py). These are scaled to the
speeds that the nodes report, and corrected by measured requests. A profile can also come from a
table, a CSV file of measurements that were made elsewhere (tables/).

`Profile` is the whole file, with a `VariantProfile` for each variant. A model of S stages has the
cuts 0..S, and cut 0 is its input. A split is a part of the model's examples, such as "validation"
or "test". A head is the layers that compute an exit's prediction.
"""

from __future__ import annotations

import math
from collections.abc import Mapping
from pathlib import Path
from statistics import fmean
from typing import Annotated

import msgspec
import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import sample_indices
from drlctl.runtime.artifacts.losses import Evidence
from drlctl.runtime.artifacts.manifest import name_segment
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.host.steal import is_disturbed
from drlctl.runtime.inference.providers import CPU
from drlctl.runtime.messages import TIERS, Decision, Outcome, Speed, Tier
from drlctl.runtime.messages.common import Positive
from drlctl.runtime.profiling.reproduction import Reproduction
from drlctl.runtime.storage.files import read_json, write_json
from drlctl.runtime.storage.newer_data import describe_newer_file
from drlctl.runtime.training.profile.job_profile import JobProfile

SCHEMA = 2
Factors = Mapping[str, float]
"""Tier -> factor on the time of its computations. A tier without one keeps its speed."""


class CodecProfile(msgspec.Struct, frozen=True, kw_only=True):
    """One codec on the cuts of one variant, measured on real activations."""

    cut_bytes: tuple[int, ...]
    """Mean size of a Work message at each cut 0..S, header included."""
    encode_s: dict[str, tuple[float, ...]]
    """tier -> seconds to encode the tensors of each cut there, emulated slowdown included."""
    decode_s: dict[str, tuple[float, ...]]
    correct: dict[str, tuple[tuple[str, ...], ...]]
    """Which examples are predicted correctly if a cut is sent with this codec.

    It is indexed by split, cut and exit, and is empty for lossless codecs.
    """

    def scale_times(self, factors: Factors) -> CodecProfile:
        """A copy with the times on each tier multiplied by the tier's factor."""
        return replace(
            self,
            encode_s=scale_tier_times(self.encode_s, factors),
            decode_s=scale_tier_times(self.decode_s, factors),
        )


def scale_tier_times(
    seconds: Mapping[str, tuple[float, ...]], factors: Factors
) -> dict[str, tuple[float, ...]]:
    """Times by tier, multiplied by the tier's factor if it has one."""
    return {
        tier: tuple(value * factors.get(tier, 1.0) for value in values)
        for tier, values in seconds.items()
    }


class StagesCost(msgspec.Struct, frozen=True):
    """Several stages that were measured in one go."""

    seconds: float
    joules: float = 0.0


class VariantProfile(msgspec.Struct, frozen=True, kw_only=True):
    """Measurements of one variant."""

    stage_s: dict[str, tuple[float, ...]]
    """tier -> seconds of each stage there, emulated slowdown included.

    Empty for a tier that is in `runs` or missing from the table.
    """
    head_s: dict[str, tuple[float, ...]]
    """tier -> seconds of the head of each exit there."""
    providers: dict[str, tuple[str, ...]] = {}
    """tier -> ONNX Runtime's execution providers that computed the stages there."""
    cut_bytes: tuple[int, ...]
    """Size of a Work message at each cut 0..S, header included."""
    accuracy: dict[str, tuple[float, ...]]
    """split -> accuracy of each exit."""
    correct: dict[str, tuple[str, ...]]
    """split -> one string per exit, with a character per example: 1 correct, 0 wrong."""
    leakage: tuple[float, ...]
    """Distance correlation between the raw input and the tensors of cut k, 0..S. 1 for cut 0.

    Source: Szekely, Rizzo, Bakirov, Annals of Statistics 2007, definition 4 (biased sample
    statistic).
    """
    size_bytes: int
    codecs: dict[str, CodecProfile] = {}
    """The codecs that the scenario allows, except identity."""
    reconstruction_nmse: tuple[float, ...] = ()
    """The error of an attacker's reconstruction of the input from each cut 0..S.

    It is 0 for the input itself, and 1 for the mean image. It is empty unless measured with
    `drlctl profile --privacy`. Source: runtime/models/privacy/reconstruction.py.
    """
    reconstruction_ssim: tuple[float, ...] = ()
    """The structural similarity between the input and the attacker's reconstruction.

    It is 1 for the input itself, and empty unless measured.
    """
    batch_fixed_fraction: float | None = None
    """The share of a run's time that a batch takes only once, or None if it was not measured.

    See `estimate_batch_s` in runtime/inference/batching.py.
    """
    exit_taken: dict[str, str] = {}
    """split -> a digit per example: the first exit with enough confidence, or the last.

    Empty if thresholds were not calibrated.
    """
    checks: dict[str, tuple[tuple[float, ...], ...]] = {}
    """split -> exit -> a check for each example (runtime/inference/calibration.py).

    Empty for an exit that begins no cascade.
    """
    stage_joules: dict[str, tuple[float, ...]] = {}
    """tier -> joules of each stage there, from a table.

    Without any, the energy is modelled (runtime/energy/model.py).
    """
    runs: dict[str, dict[str, StagesCost]] = {}
    """tier -> stages ("2-5") -> their cost together, from a table.

    Such a tier runs only stages that were measured together.
    """

    def scale_times(self, factors: Factors) -> VariantProfile:
        """A copy with the times on each tier multiplied by the tier's factor."""
        runs = {
            tier: {
                key: StagesCost(run.seconds * factors.get(tier, 1.0), run.joules)
                for key, run in measured.items()
            }
            for tier, measured in self.runs.items()
        }
        return replace(
            self,
            stage_s=scale_tier_times(self.stage_s, factors),
            head_s=scale_tier_times(self.head_s, factors),
            codecs={name: codec.scale_times(factors) for name, codec in self.codecs.items()},
            runs=runs,
        )

    def can_run(self, cuts: tuple[int, int], end: int) -> bool:
        """Whether every tier's part of the first `end` stages was measured there.

        Without tables this is always so.
        """
        return all(
            start == stop
            or (
                name_segment(start, stop) in self.runs[tier]
                if tier in self.runs
                else bool(self.stage_s.get(tier))
            )
            for tier, start, stop in list_tier_stages(cuts, end)
        )

    def compute_s(self, tier: str, start: int, stop: int) -> float:
        """Seconds of stages [start, stop) on a tier."""
        if tier in self.runs:
            if start < stop:
                return self.runs[tier][name_segment(start, stop)].seconds
            return 0.0
        return sum(self.stage_s[tier][start:stop], 0.0)

    def sum_whole_s(self, tier: str) -> float:
        """Seconds of all stages and the last head on a tier that has `stage_s`."""
        return sum(self.stage_s[tier]) + self.head_s[tier][-1]

    @property
    def has_energy(self) -> bool:
        """Whether the profile has measured energies, which come from a table."""
        return bool(self.stage_joules) or any(
            run.joules for runs in self.runs.values() for run in runs.values()
        )

    def joules(self, cuts: tuple[int, int], end: int) -> float:
        """Measured energy of the first `end` stages on all tiers that the table has energies of."""
        total = 0.0
        for tier, start, stop in list_tier_stages(cuts, end):
            if tier in self.runs:
                total += self.runs[tier][name_segment(start, stop)].joules if start < stop else 0.0
            else:
                total += sum(self.stage_joules.get(tier, ())[start:stop])
        return total


def list_tier_stages(cuts: tuple[int, int], end: int) -> tuple[tuple[Tier, int, int], ...]:
    """(tier, start, stop) for each tier: its part of the first `end` stages."""
    p = min(cuts[0], end)
    q = min(cuts[1], end)
    return ("device", 0, p), ("edge", p, q), ("cloud", q, end)


class FileProfile(msgspec.Struct, frozen=True, kw_only=True):
    """Inputs that are image files.

    They have different sizes, and are decoded where the first stage runs.
    """

    num_bytes: dict[str, tuple[int, ...]]
    """split -> size of each example's file."""
    decode_s: dict[str, tuple[float, float]]
    """The decoding time on each tier, as (seconds for any file, additional seconds per byte).

    It includes the emulated slowdown.
    """

    def compute_mean_bytes(self, split: str) -> float:
        """Mean size of the split's files."""
        return fmean(self.num_bytes[split])

    def scale_times(self, factors: Factors) -> FileProfile:
        """A copy with the times on each tier multiplied by the tier's factor."""
        return replace(self, decode_s=scale_tier_times(self.decode_s, factors))


class LinkProfile(msgspec.Struct, frozen=True, kw_only=True):
    """One link, measured without other traffic."""

    rate_bytes_per_s: float
    delay_s: float
    """One-way delay of a small message."""


class Overheads(msgspec.Struct, frozen=True, kw_only=True):
    """Overhead of a request beyond computation and links, in seconds.

    Medians of live measurements minus predictions.
    """

    base_s: float = 0.0
    """For any request: client, decision, preprocessing, queue, postprocessing."""
    uplink_s: float = 0.0
    """Additional overhead for a request that reaches the edge."""
    wan_s: float = 0.0
    """Additional overhead for a request that reaches the cloud."""


class Cores(msgspec.Struct, frozen=True):
    """The cores of a tier."""

    number: int = 1
    """Requests that it computes at the same time."""
    speedup: float = 1.0
    """Speed-up of a request that runs alone on several threads.

    Profiled times include it; other requests take this many times as long.
    """

    def __post_init__(self) -> None:
        if not 1 <= self.speedup <= self.number <= 1024:
            raise InvalidProfile(
                f"expected 1 <= speedup <= number of cores <= 1024, got {self.speedup} and"
                f" {self.number}"
            )

    @property
    def load_factor(self) -> float:
        """Seconds by which a busy tier's backlog grows with each second of a request's time."""
        return self.speedup / self.number


class Machine(msgspec.Struct, frozen=True, kw_only=True):
    """One tier's node during the measurement."""

    full_model_s: float
    """Seconds of the full fp32 model, emulated slowdown included."""
    emulated: bool
    """Whether the tier was slowed down."""
    node: str = ""
    """Name of the node. `node`, `host` and `processor` are empty if they are unknown."""
    host: str = ""
    processor: str = ""
    cores: Cores = Cores()

    def describe(self) -> str:
        """The machine in words."""
        where = f" on {self.host} ({self.processor})" if self.host else ""
        if self.cores.number > 1:
            at_once = (
                f", or {self.full_model_s * self.cores.speedup * 1e3:.1f} ms for"
                f" {self.cores.number} at once"
            )
        else:
            at_once = ""

        return (
            f"{self.full_model_s * 1e3:.1f} ms for the full"
            f" model{at_once}{', EMULATED' if self.emulated else ''}{where}"
        )


class SpeedTrace(msgspec.Struct, frozen=True):
    """How the machines' speeds vary over time.

    Simulated nodes replay it in a loop, and predictions know nothing of it.
    """

    time_factors: Annotated[
        tuple[tuple[Positive, Positive, Positive], ...], msgspec.Meta(min_length=1)
    ] = ((1.0, 1.0, 1.0),)
    """For each step, the slowdown of a computation that starts then, on device, edge and cloud.

    It is relative to the profiled time.
    """
    step_s: Annotated[float, msgspec.Meta(ge=1e-6)] = 1.0


class Profile(msgspec.Struct, frozen=True, kw_only=True):
    """All measurements on which predictions are based."""

    schema: int = SCHEMA
    model: str
    model_version: str = ""
    """`Manifest.version` at the measurement.

    Empty: not checked, as for tables and the profiles that come with drlctl.
    """
    scenario: str
    """The scenario during the measurement."""
    scenario_digest: str
    """SHA-256 of its topology.

    Scenarios with the same one use the profile as it is (envs/pairing.py).
    """
    measured_on: str
    measured_at: str
    """ISO 8601."""
    classes: tuple[str, ...]
    exit_ends: tuple[int, ...]
    variants: dict[str, VariantProfile]
    result_bytes: int
    """Size of a Result message."""
    uplink: LinkProfile
    wan: LinkProfile
    overheads: Overheads
    memory_bytes: dict[str, int]
    """tier -> peak resident set size of its node."""
    lookup_s: float = 0.0
    """The seconds for the fingerprint of a raw input on the device, or 0 if not measured.

    They include the emulated slowdown.
    """
    thumbnail_s: float = 0.0
    """Seconds for the thumbnail of a frame on the device; 0: not measured."""
    edge_lookup_s: float = 0.0
    """The seconds for the fingerprint of any payload on the edge, or 0 if not measured.

    They include the emulated slowdown.
    """
    edge_lookup_s_per_byte: float = 0.0
    """Additional seconds per byte of the payload."""
    takes_images: bool = msgspec.field(name="takes_pictures", default=False)
    """Whether the model's input is an image, so that codecs for images were measured."""
    files: FileProfile | None = None
    """None: inputs are tensors."""
    job: JobProfile | None = None
    """The training job that runs beside the scenario's requests; None if there is none."""
    kept_awake: bool = False
    """Whether the processors were kept busy during the measurement (runtime/host/keep_awake.py)."""
    host_steal: float | None = None
    """Share of steal time during the measurements; None if unknown."""
    machines: dict[str, Machine] = {}
    """tier -> its speed. Empty in profiles of version 0.1."""
    host_full_model_s: float = 0.0
    """Seconds of the full fp32 model on the profiling host, without emulation; 0: unknown."""
    real_links: tuple[str, ...] = ()
    """Names of the links ("uplink", "wan") that were not emulated."""
    of_running_nodes: bool = False
    """Whether the measurement used a site's running nodes, rather than nodes started for it."""
    table: str = ""
    """The table that the measurements come from (runtime/profiling/tables).

    Such a model has no network that could run. Empty: measured.
    """
    table_cuts: tuple[int, ...] = ()
    """Number of the table's blocks before each cut 0..S."""
    speeds: tuple[Speed, Speed, Speed] | None = None
    """The speeds of device, edge and cloud, by which the manifest's times were scaled.

    It is None if the times are fixed. See runtime/profiling/reference.py.
    """
    has_cloud: bool = True
    """False for a system of device and edge. Its simulated device never reaches a cloud."""
    evidence: dict[str, Evidence] | None = None
    """A copy of `Manifest.evidence`."""
    speed_trace: SpeedTrace = SpeedTrace()
    reproduction: Reproduction | None = None
    """For a site, its simulation against its recording; None if that was not checked."""

    def scale_times(self, factors: Factors) -> Profile:
        """Return a copy with all computation times of each tier multiplied by the tier's factor.

        That includes the time of the tier's machine.
        """
        device = factors.get("device", 1.0)
        edge = factors.get("edge", 1.0)
        return replace(
            self,
            variants={name: info.scale_times(factors) for name, info in self.variants.items()},
            machines={
                tier: replace(one, full_model_s=one.full_model_s * factors.get(tier, 1.0))
                for tier, one in self.machines.items()
            },
            files=self.files and self.files.scale_times(factors),
            lookup_s=self.lookup_s * device,
            thumbnail_s=self.thumbnail_s * device,
            edge_lookup_s=self.edge_lookup_s * edge,
            edge_lookup_s_per_byte=self.edge_lookup_s_per_byte * edge,
        )

    def find_cores(self, topology: Topology, tier: Tier, node: str = "") -> Cores:
        """The cores of a tier's default machine, or of one node.

        The topology's values take precedence over the measured ones.
        """
        config = topology.get_machine(tier, node)
        measured = self.machines[tier].cores if tier in self.machines else Cores()
        number = config.choose_cores(measured.number)
        return Cores(number, min(measured.speedup, config.choose_threads(measured.number)))

    def check_runs_live(self) -> None:
        """Raise InvalidProfile if the model is only a table."""
        if self.table:
            raise InvalidProfile(
                f"{self.model!r} is only a table of measurements ({self.table}), so no node can run"
                " it; simulate it instead, with `drlctl train` or `drlctl evaluate --simulated`,"
                " or add its network with `drlctl models add` and measure that"
            )

    def describe_steal(self) -> list[str]:
        """A warning if steal time disturbed the profile; else empty."""
        if self.host_steal is None or not is_disturbed(self.host_steal):
            return []
        return [
            (
                f"steal time was {self.host_steal:.0%} while the profile was measured, in the best"
                " of several attempts: predictions from it may be inaccurate; profile again when"
                " the host is less busy"
            )
        ]

    def find_parts_factor(
        self, tier: Tier, variant: str, num_stages: int, *, has_early_exits: bool
    ) -> float:
        """The tier's `Speed.find_parts_factor` for a segment of `num_stages` stages.

        The result is 1 if the profile has fixed times.
        """
        if self.speeds is None:
            return 1.0
        is_whole = num_stages == self.num_stages and not has_early_exits
        return self.speeds[TIERS.index(tier)].find_parts_factor(variant, is_whole=is_whole)

    def describe_providers(self) -> list[str]:
        """A line for each tier that computed with other execution providers than the CPU's."""
        lines = []
        for tier in TIERS:
            used = {name: info.providers.get(tier, ()) for name, info in self.variants.items()}
            if any(set(names) - {CPU} for names in used.values()):
                lines.append(
                    f"{tier} computes "
                    + ", ".join(
                        f"{name} with {' and '.join(names)}" for name, names in used.items()
                    )
                )
        return lines

    @property
    def num_stages(self) -> int:
        """S, the number of stages of the full model."""
        return self.exit_ends[-1]

    @property
    def full_variant(self) -> str:
        """The variant that counts as the full model: fp32, or else the first."""
        if "fp32" in self.variants:
            return "fp32"
        return min(self.variants)

    @property
    def has_errors(self) -> bool:
        """Whether any prediction is known to be wrong. Without labels, all count as correct."""
        return any(
            accuracy < 1 for info in self.variants.values() for accuracy in info.accuracy["test"]
        )

    @property
    def input_bytes(self) -> float:
        """Mean size of an input on a link."""
        if self.files is not None:
            return self.files.compute_mean_bytes("test")
        return self.variants[self.full_variant].cut_bytes[0]

    def list_tier_decisions(self, variant: str) -> tuple[Decision, ...]:
        """Device-only, edge-only and cloud-only with the last exit of a variant."""
        end = self.num_stages
        exit = len(self.exit_ends) - 1
        return tuple(
            Decision(model=self.model, variant=variant, cuts=cuts, exit=exit)
            for cuts in ((end, end), (0, end), (0, 0))
        )

    def find_leakage(self, outcome: Outcome) -> float:
        """The measured leakage of what a request has sent, even if the device then computed it."""
        decisions = (outcome.first_decision, outcome.decision)
        if outcome.link_bytes[0]:  # something has crossed the uplink
            sent = [
                each for each in decisions if each is not None and each.cuts[0] < self.end(each)
            ]
        else:
            sent = []

        return max(
            (self.variants[each.variant].leakage[each.cuts[0]] for each in sent),
            default=outcome.leakage,
        )

    def end(self, decision: Decision) -> int:
        """Number of stages before the decision's exit."""
        return self.exit_ends[decision.exit]

    def read_exits_taken(self, variant: str, split: str) -> np.ndarray:
        """int64 [num_examples]: the exit of each example with early exits.

        Raises InvalidProfile if it was not measured.
        """
        digits = self.variants[variant].exit_taken.get(split, "")
        if not digits:
            raise InvalidProfile(
                f"the profile has no early exits for {variant!r} on {split!r}; measure it again"
            )
        return np.frombuffer(digits.encode(), dtype=np.uint8).astype(np.int64) - ord("0")


def read_bits(text: str) -> np.ndarray:
    """A string of 0 and 1, as `write_bits` makes it, as an array: bool [N]."""
    return np.frombuffer(text.encode(), dtype=np.uint8) == ord("1")


def write_bits(correct: np.ndarray) -> tuple[str, ...]:
    """Write a boolean array [rows, N] as one string per row, with 1 for correct and 0 for wrong."""
    return tuple("".join("1" if right else "0" for right in row) for row in correct)


def mark_wrong(correct: np.ndarray, share: float) -> None:
    """Clear an evenly spread share of the true values in each row of bool [exit, example]."""
    for row in correct:
        indices = np.flatnonzero(row)
        num_wrong = math.ceil(share * len(indices))
        row[indices[sample_indices(len(indices), num_wrong)]] = False


def save_profile(profile: Profile, path: Path) -> None:
    """Write atomically, as indented JSON."""
    write_json(path, profile)


class _ProfileSchema(msgspec.Struct):
    """The field that profiles of all schemas have."""

    schema: int = 1


def load_profile(path: Path) -> Profile:
    """Read a profile. Raises InvalidProfile if it is missing, corrupt or has another schema."""
    fix = "make one with `drlctl profile`"
    schema = read_json(path, _ProfileSchema, "a profile", error=InvalidProfile, fix=fix).schema
    if schema > SCHEMA:
        raise InvalidProfile(describe_newer_file(path, f"schema {schema} against {SCHEMA}"))
    if schema < SCHEMA:
        raise InvalidProfile(f"expected schema {SCHEMA} in {path}, got {schema}; measure it again")
    return read_json(path, Profile, "a profile", error=InvalidProfile, fix=fix)
