"""Constants of the event-driven simulator: manifests, workers and links of all nodes."""

from __future__ import annotations

import copy
import sys

from msgspec.structs import replace

from drlctl.envs.cost.training_job import build_training_job
from drlctl.envs.cost.video_profile import fit_to_video
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.event_driven.payload import SimulatedPayloads
from drlctl.envs.simulation.event_driven.worker import KnownPredictions, Worker
from drlctl.envs.simulation.manifests import build_tier_manifests, make_frame_spec
from drlctl.envs.simulation.variation import draw_episode_scenario
from drlctl.envs.workload import make_background_decision
from drlctl.runtime.artifacts.examples import Examples, load_sample
from drlctl.runtime.errors import InvalidProfile
from drlctl.runtime.messages import TIERS, Tier
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.node.config import NodeConfig, make_node_configs
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.transport.codecs.raw import make_tensor_spec


class SimulationConstants:
    """The constants of one scenario, profile and split, which all episodes use.

    Raises InvalidProfile if the profile lacks a measurement that the scenario needs.
    """

    def __init__(
        self, scenario: Scenario, profile: Profile, split: str, examples: Examples | None = None
    ) -> None:
        """`examples` are the split's images. If None, they are loaded when they are needed."""
        self.scenario = scenario
        self.profile = profile = fit_to_video(profile, scenario)
        self.split = split
        self.num_examples = len(next(iter(profile.variants.values())).correct[split][0])

        self.examples: Examples | None = None
        input_spec = None if scenario.workload.inputs.video is None else make_frame_spec(profile)
        labels = None
        if needs_images(scenario):
            self.examples = load_images(scenario, self.num_examples, split, examples)
            input_spec = make_tensor_spec(self.examples.images[0])
            labels = self.examples.labels

        self.manifests = build_tier_manifests(profile, split, input_spec)
        self.payloads = SimulatedPayloads(profile, self.manifests["device"], split)
        self.predictions = KnownPredictions(
            profile, split, labels, has_margins=scenario.lossy.agreement is not None
        )

        self.cores = {tier: profile.find_cores(scenario.topology, tier) for tier in TIERS}
        self._workers: dict[tuple[Tier, float], Worker] = {}
        self._set_nodes(draw_episode_scenario(scenario, profile, 0))
        self.job = build_training_job(scenario, profile)
        self.background = make_background_decision(
            scenario.background, profile.model, profile.exit_ends
        )
        if self.background.variant not in profile.variants:
            raise InvalidProfile(
                f"background.variant {self.background.variant!r} was not profiled; use one of"
                f" {sorted(profile.variants)}"
            )

        self.fixed_fractions = {
            tier: {profile.model: self._find_fixed_fractions(tier)} for tier in TIERS
        }

    def _set_nodes(self, scenario: Scenario) -> None:
        """Use a scenario whose links are all emulated. Its devices wait for every decision."""
        self.topology = replace(scenario.topology, decision_budget_s=sys.float_info.max)
        device = NodeConfig(
            name="device", tier="device", topology=self.topology, limits=scenario.episode_limits
        )
        self.configs = make_node_configs(device, self.topology.num_devices)
        if not self.profile.has_cloud:
            downstream = [config for config in self.configs if config.tier != "cloud"]
            self.configs = [
                replace(config, upstream="") if config.tier == "edge" else config
                for config in downstream
            ]

    def get_worker(self, node: NodeConfig) -> Worker:
        """The simulated workers of a node.

        Nodes with the same tier and speedup share one object, and so its cache of run costs.
        """
        speedup = self.profile.find_cores(self.topology, node.tier, node.name).speedup
        key = node.tier, speedup
        if key not in self._workers:
            self._workers[key] = Worker(
                self.profile,
                node.tier,
                self.split,
                self.payloads,
                self.predictions,
                speedup=speedup,
            )
        return self._workers[key]

    def vary_episode(self, seed: int, varied_share: float) -> SimulationConstants:
        """A copy with the links and loads of this seed's episode.

        The share `varied_share` of all seeds gets varied ones.
        """
        other = copy.copy(self)
        other.scenario = draw_episode_scenario(self.scenario, self.profile, seed, varied_share)
        other._set_nodes(other.scenario)
        return other

    def _find_fixed_fractions(self, tier: Tier) -> dict[str, float]:
        """For each variant, the share of a request's time that a batch takes only once.

        The result is empty if the tier forms no batches.

        Raises InvalidProfile if neither the scenario nor the profile has it.
        """
        batching = self.scenario.topology.tier(tier).batching
        profile = self.profile
        if batching.max_batch in (None, 1):
            return {}
        if batching.fixed_fraction is not None:
            return dict.fromkeys(profile.variants, batching.fixed_fraction)

        measured = {name: info.batch_fixed_fraction for name, info in profile.variants.items()}
        if None in measured.values():
            raise InvalidProfile(
                f"the profile of {profile.model!r} has no times of batches; measure it again, or"
                f" set {tier}.batching.fixed_fraction"
            )
        return {name: fraction for name, fraction in measured.items() if fraction is not None}


def needs_images(scenario: Scenario) -> bool:
    """Whether a frame filter or a cache for similar inputs needs the contents of images."""
    topology = scenario.topology
    caches_similar = any(
        config.cache is not None and config.cache.max_distance is not None
        for config in map(topology.tier, TIERS)
    )
    filters_frames = topology.device.filter is not None and scenario.workload.inputs.stream != ""
    return caches_similar or filters_frames


def load_images(
    scenario: Scenario, num_examples: int, split: str, examples: Examples | None
) -> Examples:
    """Return the images of the split: `examples`, or else those of the model.

    The model is built if the cache does not have it. Raises InvalidProfile unless there are
    `num_examples` images, the number of examples in the profile.
    """
    if examples is None:
        examples = load_sample(ensure_model(scenario.model), split)
    if len(examples.images) != num_examples:
        raise InvalidProfile(
            f"the profile has {num_examples} images of split {split!r}, the model"
            f" {len(examples.images)}; measure it again"
        )
    return examples
