"""A site as its controller has seen it: the release in use, and the scenario and profile that fit the recorded requests."""

from __future__ import annotations

import statistics
from collections.abc import Sequence
from pathlib import Path
from typing import NamedTuple

from drlctl.agents.learned.bundle import Bundle
from drlctl.agents.learned.hardware import hardware_of
from drlctl.envs.pairing import Pair
from drlctl.envs.scenario import Scenario
from drlctl.envs.workload import mean_rate_per_s
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.errors import InvalidRelease, UnknownModel
from drlctl.runtime.models.build import find_model
from drlctl.runtime.profiling.profile import Profile
from drlctl.runtime.profiling.reference import manifest_profile
from drlctl.serving.controller.recorder import Recorded, read_by_device
from drlctl.serving.generalist import measure_reference
from drlctl.serving.site.description import read_site_scenario
from drlctl.serving.site.folder import measured_dir
from drlctl.serving.site.releases import ReleaseFolder
from drlctl.workflows.profiles.as_measured import FEWEST_REQUESTS, as_measured, typical_device

MOST_REQUESTS = 10_000
"""About what the recorder keeps of a device."""


class MeasuredSite(NamedTuple):
    """What a training needs to know of a site."""

    pair: Pair
    bundle: Bundle
    """The policy in use."""
    reference: Profile
    requests: Sequence[Recorded]
    has_examples: bool
    """Whether the model's examples were found.  Only they tell what codecs for pictures cost."""

    def describe(self) -> list[str]:
        """What was found, a line for each part."""
        scenario, profile = self.pair
        first, last = self.requests[0], self.requests[-1]
        load = scenario.workload
        bursts = f", {load.burst_rate_per_s:.3g} in bursts of {load.burst_s:.2g} s" if load.burst_rate_per_s > load.rate_per_s else ""
        others = statistics.fmean(min(request.observation.neighbours_load, 1.0) for request in self.requests)
        lines = [
            f"the last {len(self.requests)} requests of {last.device} to {profile.model}, over {last.at_s - first.at_s:,.0f} s",
            *hardware_of(scenario, profile).describe(),
            f"load: {mean_rate_per_s(load):.3g} requests/s{bursts}; deadline {load.deadline_s:g} s; others use {others:.0%} of the edge",
        ]
        if profile.files is not None:
            lines.append(f"pictures: {profile.input_bytes / 1e3:,.0f} kB on average")
        if profile.takes_pictures and not self.has_examples:
            lines.append("the policy cannot encode pictures anew, because `drlctl models` does not list this version of the model")
        return lines


def site_requests(site: Path, number: int = MOST_REQUESTS, fewest: int = FEWEST_REQUESTS) -> list[Recorded]:
    """The last requests of the typical device to the model in use.  Raises InvalidRelease, TooFewRequests and OSError."""
    manifest, _ = _in_use(site)
    return typical_device(read_by_device(measured_dir(site), manifest.model, number), manifest.version, fewest)


def measured_site(site: Path, requests: Sequence[Recorded]) -> MeasuredSite:
    """The site as these requests have met it.  Raises InvalidRelease if it has no intact release, and what `as_measured` raises."""
    manifest, bundle = _in_use(site)
    scenario = read_site_scenario(site)
    reference = _build_reference(manifest, scenario)
    pair = as_measured(reference, bundle.manifest, requests, scenario.allowance)
    return MeasuredSite(pair, bundle, reference, requests, _folder_of(manifest) is not None)


def _build_reference(manifest: Manifest, scenario: Scenario) -> Profile:
    model_dir = _folder_of(manifest)
    if model_dir is None:
        return manifest_profile(manifest)
    return measure_reference(model_dir, scenario)


def _in_use(site: Path) -> tuple[Manifest, Bundle]:
    """The first model of the site, and its bundle."""
    folder = ReleaseFolder(site)
    if not (number := folder.present()):
        raise InvalidRelease(f"{site} is no site with a release: run this on the controller's host, or name the site's folder after --site")
    release = folder.read(number).release
    model = release.models[0]
    return folder.manifest(model), folder.bundle(release, model.model)


def _folder_of(manifest: Manifest) -> Path | None:
    """The user's folder of this version.  A site has the files that nodes need, but not the examples."""
    try:
        model_dir = find_model(manifest.model)
    except UnknownModel:
        return None
    return model_dir if model_dir is not None and load_manifest(model_dir).version == manifest.version else None
