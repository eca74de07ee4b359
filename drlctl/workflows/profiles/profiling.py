"""`drlctl profile` as a function: start a scenario's nodes, measure its model on them, and calibrate the simulator."""

from __future__ import annotations

import time
from collections.abc import Mapping
from pathlib import Path

import msgspec

from drlctl.console.output import ProgressLine, note
from drlctl.envs.live.system import LiveSystem
from drlctl.envs.live.training_job import job_access
from drlctl.envs.pairing import Pair, for_model, pair, stretch_notice
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.calibration import Residuals, calibrate, calibration_scenario, max_attempts
from drlctl.runtime.artifacts.examples import load_sample, load_sample_results
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.energy.nvml import nvml_meter
from drlctl.runtime.energy.rapl import rapl_meter
from drlctl.runtime.host.keep_awake import kept_awake
from drlctl.runtime.inference.filter import FilterConfig
from drlctl.runtime.messages import TIERS
from drlctl.runtime.models.build import ensure_model, ensure_models
from drlctl.runtime.models.building.memory_use import loaded_bytes
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.profiling.inspection import (
    NUM_INSPECTIONS,
    measure_lookup_s,
    measure_payload_lookup_s,
    measure_thumbnail_s,
)
from drlctl.runtime.profiling.profile import Profile, save_profile
from drlctl.runtime.profiling.profiler import measure_profile
from drlctl.runtime.progress import Progress
from drlctl.runtime.topology import Topology
from drlctl.system.cluster import NODE_ENTRY
from drlctl.system.profiles import find_pair, new_profile_path
from drlctl.workflows.profiles.job_profiling import profile_job_live


def ensure_pair(scenario: Scenario, model: str = "", path: Path | None = None) -> Pair:
    """The scenario with a profile that fits, as for `find_pair`.  If there is none, it is measured and saved for the next time.

    Raises what `find_pair` and `profile_live` raise.
    """
    found = find_pair(scenario, model, path)
    if found is not None:
        return found
    model = model or scenario.model
    file = new_profile_path(model, scenario)
    with ProgressLine() as progress:
        chosen = scenario_of(scenario, model, progress)
        note(f"measuring {model!r} on device, edge and cloud, because no profile fits; this takes one to a few minutes")
        began_s = time.perf_counter()
        profile, _ = profile_live(chosen, progress)
    save_profile(profile, file)
    note(f"profile: {file}, measured in {time.perf_counter() - began_s:.0f} s")
    return pair(scenario, profile)


def scenario_of(scenario: Scenario, model: str, progress: Progress) -> Scenario:
    """The scenario with requests to a model that has no profile yet.  The model is built if needed.  Raises what `ensure_model` raises."""
    if model == scenario.model:
        return scenario
    chosen = for_model(scenario, model, load_manifest(ensure_model(model, progress=progress)).full_reference_s)
    note(*stretch_notice(scenario, chosen))
    return chosen


def profile_live(scenario: Scenario, progress: Progress) -> tuple[Profile, Residuals]:
    """Start the scenario's nodes, measure its model on them, calibrate the simulator, and stop them.

    Raises MissingExtra if the model is not built and cannot be, UnknownModel for a model without data, SystemFailure if a node does not
    start.
    """
    loaded = variant_memory(ensure_model(scenario.model, progress=progress), progress)
    with started_nodes(scenario) as nodes:
        profile, residuals = profile_nodes(scenario, nodes, progress)
    return with_memory(profile, loaded), residuals


def variant_memory(model_dir: Path, progress: Progress) -> dict[str, int]:
    """Variant -> its bytes when loaded on this host.  Raises UnknownModel for a model without data."""
    variants = load_manifest(model_dir).variants
    for variant in variants:
        load_sample_results(model_dir, "validation", variant)  # raises before minutes of measurements
    progress("memory of each variant when loaded", 0.0)
    return {variant: loaded_bytes(model_dir, variant) for variant in variants}


def with_memory(profile: Profile, loaded: Mapping[str, int]) -> Profile:
    """The profile with the result of `variant_memory`."""
    variants = {name: msgspec.structs.replace(info, loaded_bytes=loaded[name]) for name, info in profile.variants.items()}
    return msgspec.structs.replace(profile, variants=variants)


def started_nodes(scenario: Scenario) -> RunningNodes:
    """The scenario's nodes on this host, as a context manager, with one device for requests.  Raises SystemFailure."""
    alone = msgspec.structs.replace(scenario, topology=scenario.topology.without_reuse())
    model_dirs = ensure_models(scenario.models)
    access = job_access(scenario)
    return launch_nodes(alone.topology, *model_dirs, entry=NODE_ENTRY, num_devices=alone.num_devices, training=access)


def profile_nodes(scenario: Scenario, nodes: RunningNodes, progress: Progress) -> tuple[Profile, Residuals]:
    """Measure the scenario's model on running nodes, calibrate the simulator on live requests, and profile its training job, if any.

    `evaluation.keep_awake` of the scenario decides whether the processors are kept busy.
    Raises PeerLost if a node does not answer, and what `profile_job_live` raises.
    """
    with kept_awake(scenario.evaluation.keep_awake) as awake:
        profile, residuals = _profile_nodes(scenario, nodes, progress)
    return msgspec.structs.replace(profile, kept_awake=awake), residuals


def measure_stages(scenario: Scenario, addresses: Mapping[str, str], progress: Progress, *, insecure: bool = False) -> Profile:
    """`measure_profile` with the scenario's model and codecs."""
    return measure_profile(
        addresses,
        ensure_model(scenario.model),
        scenario=scenario.name,
        scenario_digest=scenario.topology_digest(),
        codecs=scenario.techniques.codecs + scenario.techniques.picture_codecs,
        max_attempts=max_attempts(scenario),
        progress=progress,
        insecure=insecure,
    )


def _profile_nodes(scenario: Scenario, nodes: RunningNodes, progress: Progress) -> tuple[Profile, Residuals]:
    model_dir = ensure_model(scenario.model)
    measured = measure_stages(scenario, nodes.addresses, progress)
    progress("calibrating the simulator on real requests", 0.9)
    manifest = load_manifest(model_dir)
    examples = load_sample(model_dir, "test")
    measured = with_inspections(_with_machines(measured, scenario.topology, manifest.full_reference_s), scenario)
    light = calibration_scenario(scenario, measured)
    with LiveSystem(light, nodes.device_address, nodes.edge_address, manifest, examples, profile=measured) as live:
        host = rapl_meter()
        gpus = nvml_meter()
        profile, residuals = calibrate(measured, scenario, live)
        residuals = msgspec.structs.replace(residuals, host_energy=host.read(), gpu_energy=gpus.read())
    steal = max((share for share in (measured.host_steal, residuals.host_steal) if share is not None), default=None)
    unemulated = msgspec.structs.replace(scenario, topology=Topology())
    job = profile_job_live(scenario, nodes, lambda: started_nodes(unemulated), profile.wan, progress)
    return msgspec.structs.replace(profile, job=job, host_steal=steal), residuals


def _with_machines(profile: Profile, topology: Topology, full_reference_s: float) -> Profile:
    """The profile with the speeds of the tiers, and the names of links that are not emulated."""
    seconds: dict[str, float] = {tier: topology.tier(tier).full_model_s_for(full_reference_s) for tier in TIERS}
    return msgspec.structs.replace(
        profile,
        machines={
            tier: msgspec.structs.replace(one, full_model_s=seconds[tier] / one.cores.speedup, emulated=seconds[tier] > full_reference_s)
            for tier, one in profile.machines.items()
        },
        host_full_model_s=full_reference_s,
        real_links=tuple(link for link in ("uplink", "wan") if not getattr(topology, link).emulated),
    )


def with_inspections(profile: Profile, scenario: Scenario) -> Profile:
    """The profile with the times of caches and filter on this host, converted to its machines' speeds."""
    model_dir = ensure_model(scenario.model)
    topology = scenario.topology
    manifest = load_manifest(model_dir)
    examples = load_sample(model_dir, "test")
    inputs = [examples.sent(index)[0] for index in range(min(len(examples.labels), NUM_INSPECTIONS))]
    file_for = manifest if examples.file_bytes() is not None else None
    slowdown, edge_slowdown = (max(1.0, profile.machines[tier].full_model_s / manifest.full_reference_s) for tier in TIERS[:2])
    edge_lookup_s, edge_lookup_s_per_byte = measure_payload_lookup_s(edge_slowdown)
    return msgspec.structs.replace(
        profile,
        lookup_s=measure_lookup_s(inputs, slowdown),
        thumbnail_s=measure_thumbnail_s(inputs, (topology.device.filter or FilterConfig()).side, slowdown, file_for),
        edge_lookup_s=edge_lookup_s,
        edge_lookup_s_per_byte=edge_lookup_s_per_byte,
    )
