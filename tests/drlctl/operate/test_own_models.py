"""Tests of a user's own models: versions on live nodes and in profiles, and how models are kept,
copied and removed.
"""

from __future__ import annotations

import json
import os
import shutil
from collections.abc import Callable
from itertools import combinations_with_replacement
from pathlib import Path

import pytest
from msgspec.structs import replace

from drlctl.client.client import Client
from drlctl.client.responses import RequestFailed
from drlctl.experiments.profiles.files import choose_profile_path, find_pair, get_profile_path
from drlctl.operate.status import build_status
from drlctl.runtime.artifacts.examples import EXAMPLES_NAME
from drlctl.runtime.artifacts.manifest import FORMAT, MANIFEST_NAME, load_manifest
from drlctl.runtime.artifacts.store import list_stored_files
from drlctl.runtime.errors import InvalidProfile, UnknownModel
from drlctl.runtime.host.progress import ignore_progress
from drlctl.runtime.models import build
from drlctl.runtime.models.build import ensure_model, find_model
from drlctl.runtime.models.registry import add_folder, find_spec, list_names, remove
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.profiling.profile import save_profile
from drlctl.runtime.profiling.reference import build_reference_profile
from drlctl.runtime.storage.files import get_models_dir, write_json
from drlctl.runtime.transport.session import Session
from drlctl.runtime.transport.sockets import Context
from drlctl.workflows.modelling.building import build_model
from tests.support.envs.recordings import OWN_SCENARIO
from tests.support.live.cli import RunHere
from tests.support.live.node_thread import serving
from tests.support.live.own_models import INPUTS, LABELS, add_net, node_config
from tests.support.live.waiting import wait_for_all_tiers

pytestmark = [pytest.mark.timed, pytest.mark.usefixtures("empty_host")]


@pytest.mark.parametrize("behind", ["edge", "cloud"])
def test_no_reply_is_made_of_two_versions(behind: str) -> None:
    """A node still runs on the old folder.

    Decisions that need it are refused, others are answered, and the status names it.
    """
    old = add_net()
    new = add_net((1, 2, 0))
    before = load_manifest(old)
    after = load_manifest(new)
    end = after.num_stages
    with (
        serving(node_config("cloud", old)) as cloud,
        serving(node_config("edge", old if behind == "edge" else new, cloud.address)) as edge,
        serving(node_config("device", new, edge.address)) as device,
        Client(device.address) as client,
        Context() as context,
        Session(context, device.address) as session,
    ):
        wait_for_all_tiers(session)
        for p, q in combinations_with_replacement(range(end + 1), 2):
            try:
                reply = client.infer(INPUTS[:1], decision=f"fp32 x0 d{p}-e{q}", deadline_s=30.0)
            except RequestFailed as exc:
                reply = exc.response
            needs_old = (p if behind == "edge" else q) < end
            assert (reply.prediction, reply.outcome.status) == (
                (None, "peer_lost") if needs_old else ("red", "ok")
            )

        assert client.infer(INPUTS[:1], deadline_s=30.0).prediction == "red"
        report = session.status()
        models = client._submitter._models

        # As if the client had not noticed a restart of the device.
        stale = replace(models[""], manifest=before)
        models[""] = stale
        repeated = client.infer(INPUTS[:1], deadline_s=30.0)
        assert (repeated.prediction, repeated.version) == ("red", after.version)
        models[""] = stale
        assert [
            outcome.status
            for outcome in client.repeat(INPUTS[:1], count=1, rate_per_s=100.0, deadline_s=30.0)
        ] == ["ok"]

        # The device refused both, and the client sent them again.
        assert session.status().counters["outdated"] == 2

    difference = f"has version {before.version} of net, expected {after.version};"
    assert (
        build_status({"device": report})
        .problems[0]
        .startswith(f"device does not use the {behind}: it {difference}")
    )


def test_a_profile_is_only_for_its_version_and_examples() -> None:
    folder = add_net()
    profile = build_reference_profile(folder)
    path = get_profile_path("net")
    save_profile(profile, path)
    assert choose_profile_path("net", OWN_SCENARIO) != path  # it is still of use
    version = load_manifest(add_net((1, 2, 0))).version
    with pytest.raises(
        InvalidProfile,
        match=f"version {version} in place of {profile.model_version}; measure it again",
    ):
        find_pair(OWN_SCENARIO, path=path)

    assert load_manifest(add_net(labels=(LABELS + 1) % 3)).version == profile.model_version
    with pytest.raises(InvalidProfile, match="other results on its examples"):
        find_pair(OWN_SCENARIO, path=path)


def test_a_model_survives_an_upgrade_and_the_loss_of_sources_and_cache(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    folder = add_net()
    for source in ("net.onnx", "net.npz"):
        Path(source).unlink()
    shutil.rmtree(tmp_path / "cache", ignore_errors=True)
    monkeypatch.setattr(build, "SOFTWARE_VERSION", "99.0")
    assert ensure_model("net") == folder
    assert Path(find_spec("net").graph).is_file()
    entry = get_models_dir() / "net.model.json"
    write_json(entry, json.loads(entry.read_text()) | {"spec": {"of": "a later drlctl"}})
    assert ensure_model("net") == folder


def test_only_a_command_builds_an_own_model_and_it_always_does() -> None:
    first = add_net()
    second = add_net()
    assert first != second == ensure_model("net")
    assert load_manifest(first).version == load_manifest(second).version
    shutil.rmtree(second)
    with pytest.raises(UnknownModel, match="drlctl models build net"):
        ensure_model("net")
    assert Path(build_model("net", ModelOptions(), ignore_progress).directory) == ensure_model(
        "net"
    )


def test_a_model_is_copied_listed_and_removed(tmp_path: Path, run_here: RunHere) -> None:
    folder = add_net()
    version = load_manifest(folder).version
    shutil.copytree(folder, "copy")
    add_net((1, 2, 0))
    assert run_here("models", "remove", "net", cwd=tmp_path).returncode == 0
    assert not [
        path for path in get_models_dir().rglob("*") if path.is_file() and path.suffix != ".lock"
    ]
    assert "net" not in list_names()

    Path("copy/extra.py").write_text("")
    added = json.loads(run_here("models", "add", "copy", "--json", cwd=tmp_path).stdout)
    shutil.rmtree("copy")
    assert added["version"] == version
    assert ensure_model("net") == Path(added["directory"])
    assert not (ensure_model("net") / "extra.py").exists()
    for command in (("list",), ("show", "net")):
        assert version in run_here("models", *command, cwd=tmp_path).stdout
    with pytest.raises(UnknownModel, match="added as a folder"):
        find_spec("net")


def test_a_copy_of_a_zoo_model_replaces_the_own_build() -> None:
    """Two hosts that build it get two versions."""
    folder = shutil.copytree(add_net(), Path("copy"))
    write_json(folder / MANIFEST_NAME, replace(load_manifest(folder), model="digits-cnn"))
    assert add_folder(folder) == find_model("digits-cnn")
    remove("digits-cnn")
    assert find_model("digits-cnn") is None
    with pytest.raises(UnknownModel, match="comes with drlctl"):
        remove("digits-cnn")


def rewritten(old: str, new: str) -> Callable[[Path], object]:
    return lambda folder: (folder / MANIFEST_NAME).write_text(
        (folder / MANIFEST_NAME).read_text().replace(old, new)
    )


def flip_bytes(folder: Path) -> None:
    path = folder / list_stored_files(load_manifest(folder))[0].path
    path.write_bytes(path.read_bytes()[::-1])


def link_outside(folder: Path) -> None:
    (folder / EXAMPLES_NAME).unlink()
    (folder / EXAMPLES_NAME).symlink_to(Path("net.npz").resolve())


def make_pipe(folder: Path) -> None:
    (folder / MANIFEST_NAME).unlink()
    os.mkfifo(folder / MANIFEST_NAME)


def test_a_hostile_folder_is_refused() -> None:
    folder = add_net()
    faults = [
        (rewritten('"model": "net"', '"model": "../net"'), "a valid name"),
        (rewritten('"path": "fp32/', '"path": "../0/fp32/'), "missing or damaged"),
        (rewritten(f'"format": {FORMAT}', f'"format": {FORMAT + 1}'), "upgrade drlctl"),
        (flip_bytes, "is corrupt"),
        (link_outside, "missing or damaged"),
        (make_pipe, "missing or damaged"),
    ]
    for number, (spoil, message) in enumerate(faults):
        copy = shutil.copytree(folder, Path(str(number)))
        spoil(copy)
        with pytest.raises(UnknownModel, match=message):
            add_folder(copy)
    assert find_model("net") == folder
