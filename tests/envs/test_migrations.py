"""Tests of reading the scenarios that earlier versions have stored."""

from __future__ import annotations

import tomllib
from pathlib import Path

import pytest

from drlctl.envs.migrations import migrate_scenario
from drlctl.envs.scenario import load_scenario
from drlctl.experiments.results.runs import JOBS_NAME, RunFolder
from drlctl.runtime.errors import InvalidConfig
from drlctl.site.site_config import apply_settings, parse_site_config
from drlctl.workflows.jobs.fitting import read_jobs


@pytest.mark.parametrize(
    ("old", "new"),
    [
        (
            "goals = {degrade = true, max_degraded = 0.2}",
            "lossy = {under_pressure = ['all'], max_share = 0.2}",
        ),
        (
            "goals = {degrade = false, in_time = 0.9}",
            "goals.in_time = 0.9\nlossy.under_pressure = []",
        ),
        (
            "workload.allow_lossy = ['int8']\ntechniques.cascade_below = 0.8",
            "lossy = {always = ['int8'], agreement = 0.99}",
        ),
        ("techniques.cascade_below = 0.8", ""),
        ("techniques.early_exit = true", "lossy.always = ['confident-exits']"),
        (
            "techniques = {codecs = ['identity', 'fp16'], picture_codecs = ['jpeg50']}",
            "codecs = ['fp16', 'jpeg50']",
        ),
    ],
)
def test_files_of_0_3_0_are_translated(old: str, new: str) -> None:
    own = {"model": "mine"}
    assert migrate_scenario(tomllib.loads(old) | own) == tomllib.loads(new) | own


def test_frames_per_picture_is_read_from_a_file_but_is_no_setting(tmp_path: Path) -> None:
    path = tmp_path / "old.toml"
    path.write_text('extends = "calm"\nworkload.inputs.frames_per_picture = 3\n')
    assert load_scenario(path).workload.inputs.frames_per_image == 3

    with pytest.raises(InvalidConfig, match="did you mean 'frames_per_image'"):
        load_scenario("calm", settings=["workload.inputs.frames_per_picture=3"])


@pytest.mark.parametrize(
    "line",
    [
        "topology.distribute = false",
        "topology.neighbour = {emulated = false, delay_s = 0.0}",
        "topology.edge.relevance = ''",
        "techniques.difficulty = false",
        "fit.transfer = false",
        "fit.data.subjects = []",
    ],
)
def test_a_removed_feature_that_is_off_is_read_from_a_file_or_release_but_is_no_setting(
    line: str, tmp_path: Path
) -> None:
    path = tmp_path / "calm.toml"
    path.write_text(f'extends = "calm"\n{line}\n')
    read, calm = load_scenario(path), load_scenario("calm")
    assert (read.topology, read.fit) == (calm.topology, calm.fit)
    assert parse_site_config(line) == parse_site_config("")

    with pytest.raises(InvalidConfig, match="unknown field"):
        load_scenario("calm", settings=[line])
    with pytest.raises(InvalidConfig, match="unknown field"):
        apply_settings("", [line])


@pytest.mark.parametrize(
    "line",
    [
        "topology.distribute = true",
        "topology.neighbour.delay_s = 0.1",
        "topology.edge.handover.margin_s = 1",
        "topology.edge.handover = {}",
        "topology.edge.model_memory_bytes = 1",
        "techniques.difficulty = true",
        "objective.relevance = 0",
    ],
)
def test_a_file_may_not_have_a_removed_feature_on_or_its_key_in_another_table(
    line: str, tmp_path: Path
) -> None:
    path = tmp_path / "old.toml"
    path.write_text(f'extends = "calm"\n{line}\n')
    with pytest.raises(InvalidConfig, match="unknown field"):
        load_scenario(path)


def test_an_argument_of_a_network_may_have_the_name_of_a_retired_key() -> None:
    tables = {"fit": {"network": {"arguments": {"transfer": False}}}}
    assert migrate_scenario(tables) == tables


def test_the_jobs_of_an_old_run_open_with_the_keys_of_removed_features(tmp_path: Path) -> None:
    data = '{"subjects": [], "root_fraction": 0.0}'
    (tmp_path / JOBS_NAME).write_text(f'[{{"rounds": 7, "transfer": null, "data": {data}}}]')
    assert [job.rounds for job in read_jobs(RunFolder(tmp_path))] == [7]
