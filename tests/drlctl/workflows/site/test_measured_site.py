"""Tests of the choice of a site's devices and load, from the requests that its controller has
recorded.
"""

from __future__ import annotations

import json
from contextlib import closing
from pathlib import Path

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.agents.learned.bundle import save_bundle
from drlctl.commands.site_scenario import measure_site
from drlctl.controller.recorder import Recorder
from drlctl.envs.cost.action_set import hash_decisions
from drlctl.envs.workload import compute_mean_rate_per_s
from drlctl.operate.founding import prepare_site
from drlctl.releases.publishing import publish
from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidInput
from drlctl.runtime.keys.identity import OwnKey, generate_seed
from drlctl.runtime.messages import Status
from drlctl.site.folder import get_measured_dir
from drlctl.site.members import edit_members
from drlctl.site.releases import ReleaseFolder
from drlctl.workflows.site.measured_site import (
    _choose_devices,
    fit_site_scenario,
    read_timelines,
)
from drlctl.workflows.site.recorded_scenario import Timeline
from drlctl.workflows.site.site_offer import (
    IN_USE,
    EpisodeCosts,
    Offer,
    choose_offer,
    find_winner,
)
from tests.support.envs.recordings import requests_at
from tests.support.live.cli import RunHere
from tests.support.live.processes import until
from tests.support.site.orders import carry_out


def record_requests(site: Path, model: Path, status: Status = "ok", digest: str = "") -> None:
    """Record the requests of a busy device, a quiet one, and one that is no longer a member."""
    manifest = load_manifest(model)
    with (
        closing(Recorder(get_measured_dir(site))) as recorder,
        edit_members(site) as members,
    ):
        for name, gap_s, busy_s in (
            ("busy", 0.1, 0.05),
            ("quiet", 5.0, 2.0),
            ("removed", 0.1, 0.0),
        ):
            if name != "removed":
                members.add(name, OwnKey(generate_seed()).public, "device")
            requests = requests_at(np.arange(120) * gap_s)
            seen = replace(requests[0].observation, model=manifest.model, version=manifest.version)
            ended = replace(requests[0].ended, busy_s=(0.0, busy_s, 0.0), status=status)
            recorder.add(
                [
                    replace(request, device=name, observation=seen, ended=ended, digest=digest)
                    for request in requests
                ]
            )
        until(lambda: sum(len(one.requests) for one in read_timelines(site)) == 360)


@pytest.mark.long
def test_a_site_with_a_named_policy_is_judged_by_that_policy(
    digits_model: Path, tmp_path: Path, run_here: RunHere
) -> None:
    site = tmp_path / "site"
    prepare_site(site)
    publish(site, [digits_model], policy_specs={"digits-cnn": "greedy"})
    record_requests(site, digits_model)

    options = ("--simulated", "--episodes", "2", "--requests", "10", "--policy", "random")
    done = run_here("evaluate", f"--site={site}", *options, "--json", cwd=tmp_path)

    assert done.returncode == 0, done.stderr
    assert json.loads(done.stdout)["learned"] == "greedy"


@pytest.mark.long
def test_nothing_follows_from_a_simulation_that_contradicts_the_recording(
    digits_model: Path, tmp_path: Path, run_here: RunHere
) -> None:
    """All recorded requests were late, for a reason that the simulator does not know."""
    site = tmp_path / "site"
    prepare_site(site)
    publish(site, [digits_model], settings=["evaluation.num_requests=20"])
    record_requests(site, digits_model, "late")

    for line in ("train --site --release", "release --policy queue-price-tuned"):
        done = run_here(*line.split(), cwd=tmp_path, env={"DRLCTL_SITE": str(site)})
        assert done.returncode == 1, done.stderr
        assert "0.0% of 120 recorded requests were on time" in done.stderr
        assert "released, because the simulation does not reproduce" in done.stderr
    assert ReleaseFolder(site).numbers() == [1]

    options = ("--simulated", "--episodes", "2", "--policy", "random")
    done = run_here("evaluate", f"--site={site}", *options, "--name", "it", cwd=tmp_path)
    assert (done.returncode, "No verdict" in done.stdout) == (1, True), done.stderr
    saved = run_here("evaluate", "runs/it/scenario.toml", *options, cwd=tmp_path)
    assert "No verdict" in saved.stdout, saved.stderr


@pytest.mark.long
def test_the_check_simulates_the_policy_and_the_load_of_the_recording(
    digits_model: Path, tmp_path: Path
) -> None:
    """Neither a later release nor the user's settings make a sound simulation fail."""
    prepare_site(tmp_path)
    first, _ = publish(tmp_path, [digits_model], settings=["evaluation.num_requests=40"])
    carry_out(tmp_path)
    record_requests(tmp_path, digits_model, digest=first.policies["digits-cnn"].digest)
    before = measure_site(str(tmp_path), "", None).pair.profile.reproduction
    assert before is not None
    assert not before.has_failed

    publish(tmp_path, policy_specs={"digits-cnn": "device-only"})
    carry_out(tmp_path)
    changed = measure_site(str(tmp_path), "", ["workload.rate_per_s=5000"])
    assert changed.policy.name == "device-only"
    assert changed.pair.profile.reproduction == before


@pytest.mark.long
def test_the_check_weighs_a_sample_by_the_requests_that_it_stands_for(
    digits_model: Path, tmp_path: Path
) -> None:
    """Ten late requests stand for 360, so three quarters were late."""
    prepare_site(tmp_path)
    publish(tmp_path, [digits_model], settings=["evaluation.num_requests=20"])
    record_requests(tmp_path, digits_model)
    (last,) = (one.requests[-1] for one in read_timelines(tmp_path) if one.name == "busy")
    late = replace(last, ended=replace(last.ended, status="late"), num_omitted=35)
    with closing(Recorder(get_measured_dir(tmp_path))) as recorder:
        recorder.add([replace(late, at_s=last.at_s + 2 * number) for number in range(1, 11)])
        until(lambda: sum(len(one.requests) for one in read_timelines(tmp_path)) == 720)

    check = measure_site(str(tmp_path), "", None).pair.profile.reproduction

    assert (check.num_requests, check.recorded_on_time_fraction) == (130, 0.25)
    assert check.has_failed


@pytest.mark.long
def test_the_slo_is_soft_unless_the_requests_have_deadlines_of_their_own(
    digits_model: Path, tmp_path: Path
) -> None:
    def is_soft(*settings: str) -> bool:
        return fit_site_scenario(tmp_path, settings=settings).pair.scenario.workload.soft_slo

    prepare_site(tmp_path)
    publish(tmp_path, [digits_model], settings=["workload.deadline_s=7"])
    carry_out(tmp_path)
    record_requests(tmp_path, digits_model)
    assert not is_soft()
    assert is_soft("workload.soft_slo=true")

    recorded_s = read_timelines(tmp_path)[0].requests[0].ended.deadline_s
    for slo_s in (recorded_s, 5):  # the recording may be of an earlier SLO
        publish(tmp_path, settings=[f"workload.deadline_s={slo_s}"])
        carry_out(tmp_path)
        assert is_soft()
    assert not is_soft("workload.soft_slo=false")
    assert not is_soft("workload.deadline_s=40")


@pytest.mark.long
def test_the_scenario_has_the_site_config_and_the_busy_members_and_shows_a_worse_policy(
    digits_model: Path, tmp_path: Path
) -> None:
    prepare_site(tmp_path)
    publish(
        tmp_path,
        [digits_model],
        settings=["objective.error=7", 'lossy.always=["all", "confident-exits"]'],
    )
    with pytest.raises(InvalidInput, match="no device can be measured"):
        fit_site_scenario(tmp_path)
    with pytest.raises(InvalidInput, match="digits-cnn"):
        fit_site_scenario(tmp_path, "digits")

    record_requests(tmp_path, digits_model)
    found = fit_site_scenario(
        tmp_path, settings=["workload.deadline_s=0.9", "evaluation.num_requests=60"]
    )
    scenario = found.pair.scenario
    assert [device.name for device in found.devices] == ["busy"]
    assert (
        scenario.objective.error,
        scenario.techniques.early_exit,
        scenario.workload.deadline_s,
    ) == (7, True, 0.9)
    assert "other models and devices use 10% of an edge" in " ".join(found.notices), (
        "0.4 of 4 cores"
    )
    assert compute_mean_rate_per_s(scenario.background) > 0
    assert any(notice.startswith("left out: device quiet") for notice in found.notices)

    released = found.policy.bundle
    action_set = released.manifest.cost_model
    first_exits = action_set.restrict(
        [decision for decision in action_set.decisions if decision.exit == 0]
    )
    inaccurate = replace(
        released.manifest,
        cost_model=first_exits,
        action_set_digest=hash_decisions(first_exits.decisions),
    )
    worse = replace(released, manifest=inaccurate)
    for in_use, trained, offer in (
        (worse, released, Offer()),
        (released, released, None),
        (released, worse, None),
    ):
        save_bundle(trained, tmp_path / "trained")
        site = found._replace(policy=found.policy._replace(bundle=in_use))
        assert choose_offer(site, tmp_path / "trained") == offer


@pytest.mark.parametrize(
    ("trained", "tuned", "winner"),
    [
        ((1.0, 1.0), (1.0, 1.0), IN_USE),
        ((0.8, 1.0), (0.8, 1.0), "trained"),
        ((0.8, 1.0), (0.9, 0.5), "trained"),
        ((0.9, 1.0), (0.8, 1.0), "tuned"),
        ((1.2, 1.0), (0.9, 1.0), "tuned"),
        ((1.2, 1.0), (1.1, 1.0), IN_USE),
        ((0.9, 1.0), (0.5, 1.2), "trained"),
    ],
)
def test_a_policy_wins_on_the_recorded_traffic_unless_it_loses_on_other(
    trained: tuple[float, float], tuned: tuple[float, float], winner: str
) -> None:
    means = {"trained": trained, IN_USE: (1.0, 1.0), "tuned": tuned}
    noise = np.random.default_rng(0).uniform(0, 1, 20)
    costs = {name: EpisodeCosts(*np.add.outer(each, noise)) for name, each in means.items()}
    assert find_winner(costs) == winner


@pytest.mark.slow
@pytest.mark.parametrize(
    ("line", "code", "text"),
    [
        ("train --site a=b", 65, "a=b is no site"),
        ("evaluate --site=a=b", 65, "a=b is no site"),
        ("train --release", 2, "needs --site"),
        ("evaluate --site --set workload.max_similarity=1", 2, "changes only"),
    ],
)
def test_wrong_options_are_named(
    tmp_path: Path, run_here: RunHere, line: str, code: int, text: str
) -> None:
    done = run_here(*line.split(), cwd=tmp_path)
    assert (done.returncode, text in done.stderr) == (code, True), done.stderr


@pytest.mark.parametrize("num_omitted", [0, 30])
def test_a_device_that_goes_on_after_a_pause_is_not_quiet(num_omitted: int) -> None:
    burst = requests_at(np.arange(60) * 0.01)
    later = replace(burst[0], at_s=40.0, num_omitted=num_omitted)
    devices = [Timeline(burst), Timeline([*burst, later])]
    assert _choose_devices(devices, []) == devices
