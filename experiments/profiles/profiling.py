"""`drlctl profile` as a function: measure a model on live nodes, and calibrate the simulator.

The result is a profile: the model's times, sizes and accuracies on device, edge and cloud.
`_profile_nodes` makes it in these steps:

1. Build the reference profile, which describes the model on this host without emulation.
2. Scale its times to the speeds that the nodes have measured at their start.
3. Send real requests, and fit the profile to their times. This is the calibration.
4. Measure the scenario's training job, if it has one (job_profiling.py).
"""

from __future__ import annotations

import time
from pathlib import Path

from msgspec.structs import replace

from drlctl.agents.device.fallback import NODE_ENTRY
from drlctl.envs.cost.speeds import fit_profile_to_speeds, read_reported_speeds
from drlctl.envs.live.system import LiveSystem
from drlctl.envs.live.training_job import build_job_access
from drlctl.envs.pairing import (
    ProfiledScenario,
    adopt_image_codecs,
    describe_stretch,
    pair,
    stretch_to_model,
)
from drlctl.envs.scenario import Scenario
from drlctl.envs.simulation.calibration import Residuals, calibrate, make_calibration_scenario
from drlctl.experiments.profiles.files import choose_profile_path, find_pair
from drlctl.experiments.profiles.job_profiling import profile_job_live
from drlctl.runtime.artifacts.examples import has_labels, load_sample
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.console.output import ProgressLine, note
from drlctl.runtime.core.topology import Topology
from drlctl.runtime.host.keep_awake import keep_host_awake
from drlctl.runtime.host.progress import Progress
from drlctl.runtime.messages import TIERS, StatusReport, Tier
from drlctl.runtime.models.build import ensure_model, ensure_models
from drlctl.runtime.models.registry import find_folder
from drlctl.runtime.node.launch import RunningNodes, launch_nodes
from drlctl.runtime.profiling.profile import Profile, save_profile
from drlctl.runtime.profiling.profiler import complete_reference
from drlctl.runtime.profiling.reference import build_reference_profile
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context


def ensure_pair(scenario: Scenario, model: str = "", path: Path | None = None) -> ProfiledScenario:
    """The scenario with a profile that fits, as for `find_pair`.

    If there is none, it is measured and saved for the next time.

    Raises what `find_pair` and `profile_live` raise.
    """
    found = find_pair(scenario, model, path) or _measure_pair(scenario, model or scenario.model)
    folder = find_folder(found.profile.model)
    if folder and not has_labels(folder, "test"):
        note(
            f"{found.profile.model} has no sample data, so accuracy is not measured: inputs are"
            " random, and simulations count every exact response as correct and every lossy one as"
            " wrong; to measure it, use `drlctl models add FILE --data FOLDER`"
        )
    return found


def _measure_pair(scenario: Scenario, model: str) -> ProfiledScenario:
    file = choose_profile_path(model, scenario)
    with ProgressLine() as progress:
        chosen = adapt_to_model(scenario, model, progress)
        note(
            f"measuring {model!r} on device, edge and cloud, because no profile fits; this takes"
            " one to a few minutes"
        )
        began_s = time.perf_counter()
        profile, _ = profile_live(chosen, progress)

    save_profile(profile, file)
    note(f"profile: {file}, measured in {time.perf_counter() - began_s:.0f} s")
    return pair(scenario, profile)


def adapt_to_model(scenario: Scenario, model: str, progress: Progress) -> Scenario:
    """The scenario with requests to a model that has no profile yet.

    The model is built if needed. Raises what `ensure_model` raises.
    """
    if model == scenario.model:
        return scenario
    host_s = load_manifest(ensure_model(model, progress=progress)).full_reference_s
    chosen = stretch_to_model(scenario, model, host_s)
    note(*describe_stretch(scenario, chosen))

    for tier in TIERS:
        wanted_s = chosen.topology.tier(tier).full_model_s
        if wanted_s is not None and wanted_s < host_s:
            note(
                f"warning: topology.{tier}.full_model_s is {wanted_s:g} s, but this host needs"
                f" {host_s:.3g} s for {model}, so a live {tier} is slower than that"
            )
    return chosen


def profile_live(scenario: Scenario, progress: Progress) -> tuple[Profile, Residuals]:
    """Measure the scenario's model and training job, and calibrate the simulator.

    The scenario's nodes are started for that, and stopped afterwards.

    Raises MissingExtra if the model is not built and cannot be, SystemFailure if a node does not
    start, PeerLost if it does not answer, and what `profile_job_live` raises.
    """
    manifest = load_manifest(ensure_model(scenario.model, progress=progress))
    scenario = adopt_image_codecs(scenario, manifest.evidence)
    with (
        start_scenario_nodes(scenario) as nodes,
        keep_host_awake(wanted=scenario.evaluation.keep_awake) as awake,
    ):
        profile, residuals = _profile_nodes(scenario, nodes, progress)
    return replace(profile, kept_awake=awake), residuals


def start_scenario_nodes(scenario: Scenario) -> RunningNodes:
    """The scenario's nodes on this host, as a context manager, with one device for requests.

    Raises SystemFailure.
    """
    alone = replace(scenario, topology=scenario.topology.strip_reuse().strip_heat_and_wake_up())
    model_dirs = ensure_models(scenario.models)
    access = build_job_access(scenario)
    return launch_nodes(
        alone.topology,
        *model_dirs,
        entry=NODE_ENTRY,
        num_devices=alone.num_devices,
        training=access,
    )


def _profile_nodes(
    scenario: Scenario, nodes: RunningNodes, progress: Progress
) -> tuple[Profile, Residuals]:
    model_dir = ensure_model(scenario.model)
    # The nodes have started one after the other, so nothing has disturbed their measurements yet.
    reports = {}
    with Context() as context:
        for tier in TIERS:
            with Session(context, nodes.addresses[tier]) as session:
                reports[tier] = session.status()

    progress("testing codecs on the model's examples", 0.0)
    reference = build_reference_profile(
        model_dir,
        scenario.techniques.codecs + scenario.techniques.image_codecs,
        is_for_experiments=True,
    )
    progress("leakage at each partition point, batches and caches", 0.5)
    measured = _apply_reports(
        complete_reference(reference, model_dir, scenario.topology.device.filter), scenario, reports
    )
    progress("calibrating the simulator on real requests", 0.7)
    manifest = load_manifest(model_dir)
    examples = load_sample(model_dir, "test")
    light = make_calibration_scenario(scenario, measured)
    with LiveSystem(
        light, nodes.device_address, nodes.edge_address, manifest, examples, profile=measured
    ) as live:
        profile, residuals = calibrate(measured, scenario, live)

    unemulated = replace(scenario, topology=Topology())
    job = profile_job_live(
        scenario, nodes, lambda: start_scenario_nodes(unemulated), profile.wan, progress
    )

    # Other scenarios convert the times to their own speeds (envs/pairing.py), so the profile names
    # none.
    return replace(profile, job=job, host_steal=residuals.host_steal, speeds=None), residuals


def _apply_reports(
    reference: Profile, scenario: Scenario, reports: dict[Tier, StatusReport]
) -> Profile:
    """The reference with the speeds, memory and execution providers that the nodes report."""
    topology = scenario.topology
    telemetry = [report.telemetry[0] for report in reports.values()]
    profile = fit_profile_to_speeds(
        reference, read_reported_speeds(telemetry, reference.model_version)
    )
    machines = {}
    for tier, report in reports.items():
        machines[tier] = replace(
            profile.machines[tier], node=report.name, host=report.host, processor=report.processor
        )
        emulated_s = topology.tier(tier).compute_full_model_s(reference.host_full_model_s)
        if emulated_s > reference.host_full_model_s:
            machines[tier] = replace(machines[tier], full_model_s=emulated_s, emulated=True)

    variants = {
        name: replace(
            info,
            providers={
                tier: report.providers.get(f"{profile.model}/{name}", ())
                for tier, report in reports.items()
            },
        )
        for name, info in profile.variants.items()
    }
    return replace(
        profile,
        scenario=scenario.name,
        scenario_digest=scenario.hash_topology(),
        machines=machines,
        variants=variants,
        memory_bytes={node.tier: node.memory_bytes for node in telemetry},
        real_links=tuple(
            name for name in ("uplink", "wan") if not getattr(topology, name).emulated
        ),
    )
