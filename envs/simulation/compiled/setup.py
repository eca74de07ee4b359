"""Constants of the compiled simulator: the demands of decisions, and measured predictions.

Actions are indices into the cost model's decisions. Arrays have an entry for each exit path
(envs/cost/exit_paths.py). An action and an example determine the exit path (`find_exit_paths`),
because the profile has the exit of each example. The exit paths of the device's backup decisions
(runtime/core/device/backups.py) follow those of the actions, and then come those of actions that
are moved to one server.

A demand is what an exit path needs: computing time on each tier, and bytes on each link. On the
direct route, a device reaches the cloud without an edge. D is the number of decisions, V that of
exit paths, and N that of requests. A split is a part of the model's examples.
"""

from __future__ import annotations

from collections.abc import Sequence

import numpy as np
from msgspec.structs import asdict

from drlctl.envs.cost.building import build_cost_model
from drlctl.envs.cost.exit_paths import find_correct_predictions, find_escalations
from drlctl.envs.cost.model import CostModel
from drlctl.envs.cost.training_job import build_training_job
from drlctl.envs.cost.video_profile import fit_to_video
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.compiled.demands import build_demands, move_to_servers
from drlctl.envs.simulation.compiled.state import Constants, pack_records
from drlctl.envs.simulation.manifests import build_tier_manifests
from drlctl.envs.simulation.variation import compute_background_job_s
from drlctl.runtime.artifacts.losses import DEFAULT_AGREEMENT
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.core.device.backups import list_backup_decisions, rate_decision
from drlctl.runtime.core.device.routes import compute_cloud_time_factor
from drlctl.runtime.core.reserve import Rung
from drlctl.runtime.errors import InvalidConfig, InvalidProfile
from drlctl.runtime.messages import TIERS, Decision, Pin
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.transport.frames import HEADER_BYTES


class Setup:
    """The constants of one scenario, profile, cost model and split."""

    def __init__(
        self,
        scenario: Scenario,
        profile: Profile,
        cost_model: CostModel,
        split: str,
        expected_error: bool,
        *,
        pin: Pin | None = None,
    ) -> None:
        self.scenario = scenario
        self.profile = profile = fit_to_video(profile, scenario)
        self.num_actions = cost_model.num_decisions
        topology = scenario.topology
        self.connections = [
            *(
                (device, name)
                for index, device in enumerate(topology.list_names("device"))
                for name in topology.list_servers(device, index)
            ),
            *((edge, "cloud") for edge in topology.list_names("edge")),
        ]
        """The names of the lower and the upper node of each hop."""
        self.job = build_training_job(scenario, profile)
        manifest = build_tier_manifests(profile, split)["device"]
        backups = list_backup_decisions(manifest, scenario.allowance)
        if pin is not None and pin.backup is not None:
            backups = (manifest.decide_on_device(*pin.backup),)
        self.backups_s = np.array([manifest.expected_s(decision, "device") for decision in backups])
        self.rungs = pack_records([Rung(0.0, rate_decision(manifest, each)) for each in backups])

        # Infinite if the profile has no times for the device.
        runnable = backups if self.backups_s.max() < np.inf else ()
        self.decisions = (
            *cost_model.decisions,
            *runnable,
            *_list_moved(cost_model.decisions, scenario, profile),
        )
        """All decisions that a device may carry out, the actions first."""
        all_paths = build_cost_model(profile, scenario, self.decisions, split)
        self.demands = build_demands(all_paths, profile, manifest)
        """[V] Demand records."""
        self.leakage = np.array(all_paths.leakage)
        """[V] leakage of a request whose payload was sent."""
        self.joules = np.array(all_paths.joules)
        """[V] energy from the profile's table; empty if it is modelled."""
        self.memory_bytes = np.array(all_paths.memory_bytes)
        self.predictions = PredictionTables(
            all_paths, profile, split, expected_error, scenario.lossy.agreement or DEFAULT_AGREEMENT
        )
        if profile.files is None:
            sizes = None
        else:
            sizes = np.array(profile.files.num_bytes[split], dtype=np.float64)

        self.file_bytes = sizes
        """float64 [examples]: size of each image file, or None if inputs are tensors."""
        self.more_bytes = (
            sizes - sizes.mean() if sizes is not None else np.zeros(self.predictions.num_examples)
        )
        first_backup = cost_model.num_exit_paths if runnable else 0
        self.constants = _build_constants(scenario, profile, split, manifest, first_backup, pin=pin)


def check_no_cascades(cost_model: CostModel) -> None:
    """Raise InvalidConfig for decisions that the compiled simulator cannot carry out."""
    if cost_model.escalations:
        raise InvalidConfig(
            "the compiled simulator has no cascades; use the event-driven one, or remove"
            " lossy.agreement"
        )


def _list_moved(
    actions: Sequence[Decision], scenario: Scenario, profile: Profile
) -> list[Decision]:
    """The further decisions that failover and the direct route make of the actions.

    Raises InvalidProfile if that route lacks times.
    """

    def can_run(decision: Decision) -> bool:
        return profile.variants[decision.variant].can_run(decision.cuts, profile.end(decision))

    pairs = [move_to_servers(action, profile) for action in actions]
    if scenario.topology.has_direct_route and not (
        profile.has_cloud and all(can_run(in_cloud) for _, in_cloud in pairs)
    ):
        raise InvalidProfile(
            "topology.cloud_uplink needs a cloud, but the profile lacks its times; remove that link"
        )
    known = set(actions)
    return list(
        dict.fromkeys(
            moved for pair in pairs for moved in pair if moved not in known and can_run(moved)
        )
    )


def _build_constants(
    scenario: Scenario,
    profile: Profile,
    split: str,
    manifest: Manifest,
    first_backup: int,
    *,
    pin: Pin | None,
) -> Constants:
    topology = scenario.topology
    radio = topology.radio_power
    files = profile.files
    decodings = [files.decode_s[tier] if files is not None else (0.0, 0.0) for tier in TIERS]
    file_bytes = files.compute_mean_bytes(split) if files is not None else 0.0
    video = scenario.workload.inputs.video
    return Constants(
        deadline_s=scenario.workload.deadline_s,
        grace_s=scenario.workload.grace_s,
        requests_per_device=scenario.workload.num_requests,
        base_s=profile.overheads.base_s,
        max_in_flight=topology.max_in_flight,
        most_routes=1
        if topology.routing == "home"
        else topology.num_edges + topology.has_direct_route,
        idle_after_s=topology.idle_after_s,
        has_prices=scenario.goals.has_prices,
        hedge=topology.hedge,
        rechecks_links=topology.recheck_links and pin is None,
        may_degrade=scenario.allowance.has_degradation and pin is None,
        is_pinned=pin is not None,
        pin_timeout_s=pin.timeout_s if pin is not None and pin.backup else np.inf,
        result_bytes=profile.result_bytes,
        speed_step_s=profile.speed_trace.step_s,
        background_s=compute_background_job_s(scenario, profile),
        has_cloud=profile.has_cloud,
        first_backup=first_backup,
        cloud_time_factor=compute_cloud_time_factor(manifest),
        decode_s=[fixed_s + per_byte_s * file_bytes for fixed_s, per_byte_s in decodings],
        decode_s_per_byte=[per_byte_s for _, per_byte_s in decodings],
        computing_watts=topology.compute_power.compute_above_idle_joules(1.0),
        sending_watts=radio.base_watts,
        sending_joules_per_byte=radio.slope_watts_per_byte_per_s,
        radio_has_memory=radio.radio_states.has_memory,
        radio=radio.radio_states,
        input_bytes=next(iter(profile.variants.values())).cut_bytes[0] - HEADER_BYTES,
        **({} if video is None else asdict(video)),
    )


class PredictionTables:
    """The exit path of each example under each decision, and whether its prediction is wrong.

    `expected`: use the expected error in place of the measured prediction. `agreement`: the target
    of cascades.
    """

    def __init__(
        self, cost_model: CostModel, profile: Profile, split: str, expected: bool, agreement: float
    ) -> None:
        self.num_examples = _count_examples(profile, split)
        owners = np.array(cost_model.exit_path_decision)
        self._first = np.searchsorted(owners, np.arange(cost_model.num_decisions))
        """[D] the first exit path of each decision."""
        has_early_exits = cost_model.num_exit_paths > cost_model.num_decisions
        self._path_offsets = (
            _find_path_offsets(cost_model, profile, split, self.num_examples, agreement)
            if has_early_exits
            else None
        )
        self._expected = np.array(cost_model.expected_error) if expected else None

        # Exit paths with the same predictions share a row of `_wrong`, which is flat. `_start` [V]
        # has the offset of each path's row.
        kinds: dict[tuple[object, ...], int] = {}
        rows: list[np.ndarray] = []
        self._start = np.empty(cost_model.num_exit_paths, dtype=np.int64)
        for exit_path, exit in enumerate(cost_model.exit_path_exit):
            decision = cost_model.exit_path_steps[exit_path]
            # A codec counts as lossless if the profile has no predictions of its own for it.
            lossless = split not in getattr(
                profile.variants[decision.variant].codecs.get(decision.codec), "correct", {}
            )
            if lossless:
                key: tuple[object, ...] = (decision.variant, exit)
            else:
                key = (decision.variant, exit, decision.codec, decision.cuts)
            if key not in kinds:
                kinds[key] = len(rows)
                rows.append(1.0 - find_correct_predictions(profile, decision, exit, split))
            self._start[exit_path] = kinds[key] * self.num_examples
        self._wrong = np.concatenate(rows)

    def find_exit_paths(self, actions: np.ndarray, examples: np.ndarray) -> np.ndarray:
        """The exit path of each request, int64 [N]."""
        exit_paths: np.ndarray = self._first[actions]
        if self._path_offsets is not None:
            exit_paths += self._path_offsets[actions, examples]
        return exit_paths

    def get_errors(self, exit_paths: np.ndarray, examples: np.ndarray) -> np.ndarray:
        """1.0 if the prediction is wrong, else 0.0, or the expected error; [N]."""
        return (
            self._wrong[self._start[exit_paths] + examples]
            if self._expected is None
            else self._expected[exit_paths]
        )


def _count_examples(profile: Profile, split: str) -> int:
    """Number of examples in the split.

    Raises InvalidProfile unless it is the same for every variant and exit.
    """
    sizes = {
        len(bits) for info in profile.variants.values() for bits in info.correct.get(split, ("",))
    }
    if len(sizes) != 1 or 0 in sizes:
        raise InvalidProfile(
            f"all exits in the profile need equally many examples of split {split!r}, got"
            f" {sorted(sizes)}"
        )
    return sizes.pop()


def _find_path_offsets(
    cost_model: CostModel, profile: Profile, split: str, num_examples: int, agreement: float
) -> np.ndarray:
    """uint8 [D, examples]: index of each example's exit path among those of the decision."""
    steps = np.zeros((cost_model.num_decisions, num_examples), dtype=np.uint8)
    for index, decision in enumerate(cost_model.decisions):
        if decision.first is not None:
            steps[index] = find_escalations(profile, decision.first, split, agreement)
        elif decision.early_exit:
            steps[index] = np.minimum(
                profile.read_exits_taken(decision.variant, split), decision.exit
            )
    return steps
