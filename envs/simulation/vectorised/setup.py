"""Constants of the vectorised simulator: resource demands of decisions, links, and measured answers.

Actions are indices into the cost model's decisions.  Arrays have an entry for each exit path (envs/cost/exit_paths.py).  An action and an
example determine the exit path (`Answers.exit_paths`), because the profile has the exit of each example.
"""

from __future__ import annotations

import msgspec
import numpy as np

from drlctl.envs.cost.exit_paths import right_answers
from drlctl.envs.cost.input_difficulty import ExitPathErrors
from drlctl.envs.cost.latency import uses_of
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.training_job import training_job
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import background_decision
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.profiling.profile import LinkProfile, Profile
from drlctl.runtime.topology import LinkConfig
from drlctl.runtime.transport.link_rates import FLOOR_BYTES_PER_S, ConstantRate

COUNT_BITS = 11
"""Bits of each of the counts of unfinished requests that share one integer.  `Topology.max_in_flight` is at most 1024."""
COUNT_MASK = (1 << COUNT_BITS) - 1


class Setup:
    """The constants of one scenario, profile, cost model and split."""

    def __init__(self, scenario: Scenario, profile: Profile, cost_model: CostModel, split: str, expected_error: bool) -> None:
        topology = scenario.topology
        overheads = profile.overheads
        self.scenario = scenario
        self.cost_model = cost_model
        self.job = training_job(scenario, profile)
        self.uplink = link_in_force(topology.uplink, profile.uplink)
        self.wan = link_in_force(topology.wan, profile.wan)
        self.result_bytes = float(profile.result_bytes)
        self.base_s = overheads.base_s
        self.uplink_half_s = overheads.uplink_s / 2
        self.wan_half_s = overheads.wan_s / 2
        self.deadline_s = scenario.workload.deadline_s
        self.max_in_flight = topology.max_in_flight
        self.period_s = topology.telemetry_period_s
        self.background_s = background_job_s(scenario, profile)
        self.needs = needs_table(cost_model, self.base_s / 2)
        self.leakage = np.array(cost_model.leakage)
        """[V] leakage of a request whose payload was sent."""
        self.joules = np.array(cost_model.joules)
        """[V] energy from the profile's table; empty if it is modelled."""
        device_bytes = (uses_of(cost_model)["device"][:, 0] > 0) * float(profile.memory_bytes.get("device", 0))
        self.memory_bytes = np.stack([device_bytes, np.array(cost_model.memory_bytes) - device_bytes])
        """[2, V] memory of the device, and of edge and cloud together."""
        self.answers = Answers(cost_model, profile, split, expected_error)
        self.difficulty = profile.predicted_errors(split) if cost_model.difficulty else None
        """float64 [predicted exits, examples], or None without difficulty prediction."""
        sizes = np.array(profile.files.num_bytes[split], dtype=np.float64) if profile.files is not None else None
        self.file_bytes = sizes
        """float64 [examples]: size of each picture file, or None if inputs are tensors."""
        self.more_bytes = sizes - sizes.mean() if sizes is not None else None
        self.per_file_byte = np.zeros((Need.num, cost_model.num_exit_paths))
        """Change of `needs` for each byte by which a file is larger than the mean."""
        for name, change in cost_model.per_file_byte.items():
            self.per_file_byte[getattr(Need, name)] = change
        looks = scenario.techniques.difficulty and profile.difficulty is not None and profile.difficulty.targets
        self.look_s = profile.difficulty.look_s if looks and profile.difficulty is not None else 0.0
        """Time that the device needs to predict the difficulty of an input."""


class Need:
    """Rows of `Setup.needs` [Need.num, V].  The first ones are copied to TableRow.needs of a request at its decision."""

    device_s, counts, edge_s, cloud_s, on_edge, goes_on, uplink_bytes, wan_bytes = range(8)
    on_device, leaves, local_s = range(8, 11)
    # local_s: time from the end of the device's work to the answer; infinite if the request leaves the device
    kept = slice(0, 8)
    num = 11


def needs_table(cost_model: CostModel, base_half_s: float) -> np.ndarray:
    """Resource demands of each exit path, [Need.num, V]."""
    uses = {name: flags[:, 0] > 0 for name, flags in uses_of(cost_model).items()}
    table = np.zeros((Need.num, cost_model.num_exit_paths))
    for name in ("device_s", "edge_s", "cloud_s", "uplink_bytes", "wan_bytes"):
        table[getattr(Need, name)] = getattr(cost_model, name)
    table[Need.on_device], table[Need.leaves], table[Need.on_edge], table[Need.goes_on] = (
        uses[name] for name in ("device", "uplink", "edge", "wan")
    )
    computes = cost_model.exit_path_cuts[0] > 0
    table[Need.counts] = 1 + computes * 2.0**COUNT_BITS + uses["edge"] * 4.0**COUNT_BITS + uses["wan"] * 8.0**COUNT_BITS
    table[Need.local_s] = np.where(uses["uplink"], np.inf, base_half_s)
    return table


class Answers:
    """The exit path of each example under each decision, and whether its answer is wrong.

    `expected`: use the expected error in place of the measured answer.
    """

    def __init__(self, cost_model: CostModel, profile: Profile, split: str, expected: bool) -> None:
        self.num_examples = _num_examples(profile, split)
        owners = np.array(cost_model.exit_path_decision)
        exits = np.array(cost_model.exit_path_exit)
        self._first = np.searchsorted(owners, np.arange(cost_model.num_decisions))
        self._several = cost_model.num_exit_paths > cost_model.num_decisions
        self._step = _steps(cost_model, profile, split, self.num_examples) if self._several else None
        self._expected = np.array(cost_model.expected_error) if expected else None
        self._predicted = profile.predicted_errors(split) if expected and cost_model.difficulty else None
        self._exit_path_errors = ExitPathErrors(cost_model)
        decisions = cost_model.decisions
        kinds: dict[tuple[object, ...], int] = {}
        rows: list[np.ndarray] = []
        self._start = np.empty(cost_model.num_exit_paths, dtype=np.int64)
        for exit_path, (decision, exit) in enumerate(zip((decisions[index] for index in owners), exits.tolist(), strict=True)):
            lossless = split not in getattr(profile.variants[decision.variant].codecs.get(decision.codec), "correct", {})
            key = (decision.variant, exit) if lossless else (decision.variant, exit, decision.codec, decision.cuts)
            if key not in kinds:
                kinds[key] = len(rows)
                rows.append(1.0 - right_answers(profile, decision, exit, split))
            self._start[exit_path] = kinds[key] * self.num_examples
        self._wrong = np.concatenate(rows)

    def exit_paths(self, actions: np.ndarray, examples: np.ndarray) -> np.ndarray:
        """The exit path of each request, int64 [N]."""
        if self._step is None:
            return actions
        exit_paths: np.ndarray = self._first[actions] + self._step[actions, examples]
        return exit_paths

    def wrong(self, exit_paths: np.ndarray, examples: np.ndarray) -> np.ndarray:
        """1.0 if the answer is wrong, else 0.0, or the expected error; [N]."""
        if self._predicted is not None:
            return self._exit_path_errors.of(exit_paths, self._predicted[:, examples])
        wrong: np.ndarray = self._wrong[self._start[exit_paths] + examples] if self._expected is None else self._expected[exit_paths]
        return wrong


def _num_examples(profile: Profile, split: str) -> int:
    """Number of examples in the split.  Raises InvalidProfile unless it is the same for every variant and exit."""
    sizes = {len(bits) for info in profile.variants.values() for bits in info.correct.get(split, ("",))}
    if len(sizes) != 1 or 0 in sizes:
        raise InvalidProfile(f"all exits in the profile need equally many examples of split {split!r}, got {sorted(sizes)}")
    return sizes.pop()


def _steps(cost_model: CostModel, profile: Profile, split: str, num_examples: int) -> np.ndarray:
    """uint8 [D, examples]: index of each example's exit path among those of the decision."""
    steps = np.zeros((cost_model.num_decisions, num_examples), dtype=np.uint8)
    for index, decision in enumerate(cost_model.decisions):
        if decision.early_exit:
            steps[index] = np.minimum(profile.exits_taken(decision.variant, split), decision.exit)
    return steps


def link_in_force(config: LinkConfig, measured: LinkProfile) -> LinkConfig:
    """The configuration of an emulated link as it is; for a real link, one with the measured rate and delay."""
    if config.emulated:
        return config
    rate = ConstantRate(bytes_per_s=max(measured.rate_bytes_per_s, FLOOR_BYTES_PER_S))
    return msgspec.structs.replace(config, rate=rate, down_rate=rate, delay_s=measured.delay_s, jitter_s=0.0)


def background_job_s(scenario: Scenario, profile: Profile) -> float:
    """Seconds that a background job occupies the edge.  Raises InvalidProfile if its variant was not profiled."""
    job = background_decision(scenario.background, profile.model, profile.exit_ends)
    info = profile.variants.get(job.variant)
    if info is None:
        raise InvalidProfile(f"background.variant {job.variant!r} was not profiled; use one of {sorted(profile.variants)}")
    if not info.can_run(job.cuts, profile.end(job)):
        return 0.0  # there are no background requests (envs/pairing.py)
    return info.compute_s("edge", 0, profile.end(job)) + info.head_s["edge"][job.exit]
