"""The learner: it fits the simulator to a controller's recorded requests, trains the policy further there, and offers the result.

So no real request is used for exploration.  Source: model-based learning as in Sutton, "Dyna", SIGART Bulletin 1991.
"""

from __future__ import annotations

import statistics
import tempfile
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from msgspec.structs import replace

from drlctl.agents.learned.bundle import Bundle, save_bundle
from drlctl.agents.training.train import train
from drlctl.agents.tuning.queue_factors import with_queue_factors
from drlctl.envs.cost.model import build_cost_model
from drlctl.envs.pairing import Pair
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.keys.identity import OwnKey
from drlctl.runtime.progress import Progress
from drlctl.runtime.topology import Topology
from drlctl.serving.controller.recorder import CANDIDATE_NAME, Recorded, read_recorded
from drlctl.serving.decisions import check_refitted
from drlctl.serving.site.folder import measured_dir
from drlctl.serving.site.releases import site_key
from drlctl.workflows.profiles.as_measured import TooFewRequests
from drlctl.workflows.profiles.refit import refit
from drlctl.workflows.training.measured_site import measured_site, site_requests

DRIFT_SHARE = 0.8
"""Share of the recent requests that must have met drift.  Then the change has lasted, and their medians describe the new state."""
FIRST_PAUSE_S = 30.0
"""Least time between two updates.  It doubles with each update that does not end the drift."""


@dataclass
class Schedule:
    """Decides when the policy is updated.  Times are those of the recorded requests."""

    num_requests: int
    every_s: float
    _updated_at_s: float | None = None
    _pause_s: float = 0.0

    def is_due(self, requests: Sequence[Recorded]) -> bool:
        """Whether the last requests call for an update, which then counts as made."""
        if len(requests) < self.num_requests or requests[-1].in_rollout:
            return False
        if self._updated_at_s is None or self._updated_at_s > requests[-1].at_s + self.every_s:  # or the clock was set back
            self._updated_at_s = requests[0].at_s
        if requests[0].at_s < self._updated_at_s:
            return False
        is_drifting = statistics.fmean(request.reason == "drift" for request in _of_busiest(requests)) >= DRIFT_SHARE
        if not is_drifting:
            self._pause_s = 0.0
        if requests[-1].at_s - self._updated_at_s < (self._pause_s if is_drifting else self.every_s):
            return False
        self._pause_s = min(max(2 * self._pause_s, FIRST_PAUSE_S), self.every_s)
        self.updated(requests[-1].at_s)
        return True

    def updated(self, at_s: float) -> None:
        """Only later requests count for the next update."""
        self._updated_at_s = at_s


class Learner:
    """Makes candidates for one controller."""

    def __init__(self, pair: Pair, bundle: Bundle, folder: Path, key: OwnKey | None, timesteps: int | None = None) -> None:
        """`bundle`: the controller's, which was trained with `pair`.  Raises InvalidBundle if it is for another scenario."""
        bundle.check_model(pair.scenario)
        trained = bundle.manifest
        scenario = pair.scenario
        if trained.provenance.scenario != scenario.name or trained.cost_model.objective != scenario.objective:
            raise InvalidBundle(
                f"the bundle was trained for scenario {trained.provenance.scenario!r}, and {scenario.name!r} has another name or"
                " objective; give the scenario of its training"
            )
        check_refitted(trained.cost_model, build_cost_model(pair.profile, scenario, trained.cost_model.decisions))
        self.folder = folder
        self._trainer = _Trainer(folder, key, timesteps)
        self._known = {bundle.manifest.digest: (pair, bundle)}
        """The operator's policy first, then the one in use and the last candidate."""

    def recorded(self, number: int) -> list[Recorded]:
        """The last requests of all devices, at most so many.  Raises OSError."""
        return read_recorded(self.folder, number)

    def update(self, requests: Sequence[Recorded], progress: Progress) -> tuple[Pair, Bundle]:
        """Train the policy in use for the device with the most requests, and offer it.  Raises what `refit` and `train` raise."""
        first = next(iter(self._known))
        in_use = requests[-1].digest if requests[-1].digest in self._known else first
        before, bundle = self._known[in_use]
        progress("fitting the simulator", 0.0)
        fitted = refit(before, _of_busiest(requests))
        candidate = self._trainer.offer(fitted, bundle, self._known[first][0].scenario.topology, progress)
        self._known = {first: self._known[first], in_use: self._known[in_use], candidate.manifest.digest: (fitted, candidate)}
        return fitted, candidate


class SiteLearner:
    """Makes candidates for the controller of a site.  Each starts from the release in use."""

    def __init__(self, site: Path, key: OwnKey | None = None, timesteps: int | None = None) -> None:
        """Without `key`, the site's own key signs.  Raises InvalidConfig if the folder is no site."""
        self.folder = measured_dir(site)
        self._site = site
        self._trainer = _Trainer(self.folder, key or site_key(site), timesteps)

    def recorded(self, number: int) -> list[Recorded]:
        """The last requests of the typical device; none while no device has had enough.  Raises InvalidRelease and OSError."""
        try:
            return site_requests(self._site, number, fewest=number // 2)
        except TooFewRequests:
            return []

    def update(self, requests: Sequence[Recorded], progress: Progress) -> tuple[Pair, Bundle]:
        """Train the policy in use for these requests of one device, and offer it.  Raises what `measured_site` and `train` raise."""
        progress("fitting the simulator", 0.0)
        fitted, bundle, *_ = measured_site(self._site, requests)
        in_use = bundle.manifest.cost_model
        if in_use.speeds is None:
            raise InvalidBundle(
                "the policy in use was trained for a scenario file; give the learner that scenario, or release a policy of"
                " `drlctl train --site`"
            )
        check_refitted(in_use, build_cost_model(fitted.profile, fitted.scenario, in_use.decisions))
        return fitted, self._trainer.offer(fitted, bundle, Topology(), progress)


@dataclass
class _Trainer:
    """Trains candidates, and writes them into the folder that the controller reads."""

    folder: Path
    key: OwnKey | None
    timesteps: int | None
    seed: int = 0

    def offer(self, fitted: Pair, bundle: Bundle, topology: Topology, progress: Progress) -> Bundle:
        """Train the bundle further.  `topology` tells which links are emulated in fact."""
        scenario, profile = fitted
        decisions = bundle.manifest.cost_model.decisions
        self.seed += 1
        with tempfile.TemporaryDirectory(prefix="drlctl-") as scratch:
            result = train(
                with_queue_factors(scenario, profile, decisions),
                profile,
                algo=bundle.manifest.algorithm,
                seed=self.seed,
                timesteps=self.timesteps,
                decisions=decisions,
                start=bundle.weights,
                num_evaluations=4,
                out_dir=Path(scratch),
                progress=progress,
            )
        candidate = save_bundle(_with_measured_links(result.bundle, topology), self.folder / CANDIDATE_NAME, self.key)
        for path in (*(self.folder / CANDIDATE_NAME).iterdir(), self.folder / CANDIDATE_NAME):
            path.chmod(0o750 if path.is_dir() else 0o640)  # the controller may be another user of the same group
        return candidate


def _with_measured_links(bundle: Bundle, topology: Topology) -> Bundle:
    """The bundle, which calls only those links emulated that are so in the topology.  `refit` gives real links a model too."""
    origin = bundle.manifest.provenance
    links = {name: replace(link, emulated=getattr(topology, name).emulated) for name, link in origin.hardware.links.items()}
    return replace(bundle, manifest=replace(bundle.manifest, provenance=replace(origin, hardware=replace(origin.hardware, links=links))))


def _of_busiest(requests: Sequence[Recorded]) -> list[Recorded]:
    """The requests of the device that has most of them."""
    device = statistics.mode(request.device for request in requests)
    return [request for request in requests if request.device == device]
