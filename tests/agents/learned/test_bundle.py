"""Tests of saving, loading and checking bundles."""

from __future__ import annotations

import hashlib
import json
import os
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest
from hypothesis import given, settings
from hypothesis import strategies as st
from safetensors.numpy import save

from drlctl.agents.learned.bundle import (
    MANIFEST_NAME,
    MAX_MANIFEST_BYTES,
    WEIGHTS_NAME,
    Bundle,
    BundleManifest,
    load_bundle,
    save_bundle,
)
from drlctl.agents.learned.network import ScoringNetwork
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.envs.cost.model import PER_EXIT_PATH
from drlctl.envs.features.encoder import Encoder
from drlctl.envs.features.names import FeatureNames
from drlctl.envs.objective import Objective
from drlctl.runtime.errors import InvalidBundle
from drlctl.runtime.profiling.profile import Overheads
from tests.support.envs.job_views import TRAITS
from tests.support.envs.profiles import make_observation
from tests.support.policies.random_bundles import cost_models, make_bundle


@pytest.fixture
def path(tmp_path: Path) -> Path:
    """A saved bundle."""
    save_bundle(make_bundle(), tmp_path / "bundle")
    return tmp_path / "bundle"


def _reseal(path: Path, **changes: Any) -> None:
    """Change fields of a manifest and update its digest."""
    manifest = json.loads((path / MANIFEST_NAME).read_bytes())
    manifest.update(changes, digest="")
    # The loader computes the digest from the decoded manifest.
    decoded = msgspec.convert(manifest, BundleManifest)
    digest = hashlib.sha256(msgspec.json.encode(decoded, order="deterministic")).hexdigest()
    (path / MANIFEST_NAME).write_bytes(
        msgspec.json.encode(msgspec.structs.replace(decoded, digest=digest))
    )


def _reseal_weights(path: Path, arrays: dict[str, np.ndarray]) -> None:
    data = save(arrays)
    (path / WEIGHTS_NAME).write_bytes(data)
    _reseal(path, weights_sha256=hashlib.sha256(data).hexdigest())


def test_a_bundle_comes_back_as_it_was_saved(tmp_path: Path) -> None:
    """Saving and loading a bundle changes neither its manifest nor its weights."""
    saved = save_bundle(make_bundle(seed=3), tmp_path / "bundle")
    loaded = load_bundle(tmp_path / "bundle")
    assert loaded.manifest == saved.manifest
    assert loaded.arrays.keys() == saved.arrays.keys()
    for name, array in saved.arrays.items():
        np.testing.assert_array_equal(loaded.arrays[name], array)


def test_missing_objective_weights_get_their_defaults(path: Path) -> None:
    """An objective weight that is missing in an old manifest gets its default, but a field removed
    after writing is detected.
    """
    manifest = json.loads((path / MANIFEST_NAME).read_bytes())
    weights = manifest["cost_model"]["objective"]
    del weights["wan_per_byte"]
    (path / MANIFEST_NAME).write_text(json.dumps(manifest))
    with pytest.raises(InvalidBundle, match="changed after it was written"):
        load_bundle(path)
    manifest["digest"] = hashlib.sha256(msgspec.json.encode(manifest | {"digest": ""})).hexdigest()
    (path / MANIFEST_NAME).write_text(json.dumps(manifest))
    assert load_bundle(path).manifest.cost_model.objective == Objective(**weights)


def test_replacing_leaves_exactly_the_new_bundle(path: Path) -> None:
    """Saving over an old bundle leaves only the new one's two files."""
    save_bundle(make_bundle(seed=9), path)
    np.testing.assert_array_equal(
        load_bundle(path).arrays["hidden_weight"], make_bundle(seed=9).arrays["hidden_weight"]
    )
    assert sorted(entry.name for entry in path.iterdir()) == [MANIFEST_NAME, WEIGHTS_NAME]
    assert [entry.name for entry in path.parent.iterdir()] == ["bundle"]


@pytest.mark.long
def test_flipped_bits_never_change_a_loaded_bundle(path: Path) -> None:
    """A bundle with one flipped bit is refused, or loads the same if the bit was in white space."""
    original = load_bundle(path)
    rng = np.random.default_rng(0)
    for name in (MANIFEST_NAME, WEIGHTS_NAME):
        data = (path / name).read_bytes()
        offsets = set(rng.integers(len(data), size=300).tolist()) | set(range(min(len(data), 64)))
        for offset in sorted(offsets):
            damaged = bytearray(data)
            damaged[offset] ^= 1 << int(rng.integers(8))
            (path / name).write_bytes(damaged)
            try:
                loaded = load_bundle(path)
            except InvalidBundle:
                continue
            assert loaded.manifest == original.manifest, f"{name} byte {offset}"
            assert all(
                (loaded.arrays[key] == array).all() for key, array in original.arrays.items()
            )
        (path / name).write_bytes(data)


WRONG: dict[str, object] = {
    "exit_path_share": (0.0,),
    "expected_error": (1.5,),
    "exit_path_exit": (3,),
    "exit_ends": (),
    "result_bytes": -1.0,
    "overheads": Overheads(base_s=-0.001),
    "exit_path_decision": (1,),
}
"""Field -> an invalid value; for a field with an entry per exit path, an invalid first entry."""


@pytest.mark.parametrize("field", WRONG)
def test_invalid_cost_models_are_refused(path: Path, field: str) -> None:
    """A cost model with invalid numbers is refused, even if all digests match."""
    manifest = load_bundle(path).manifest
    wrong = WRONG[field]
    if field in PER_EXIT_PATH:
        wrong = (*wrong, *getattr(manifest.cost_model, field)[1:])  # type: ignore[misc]

    facts = json.loads(msgspec.json.encode(manifest.cost_model)) | {
        field: msgspec.to_builtins(wrong)
    }
    text = json.loads(msgspec.json.encode(manifest)) | {"cost_model": facts}
    (path / MANIFEST_NAME).write_text(json.dumps(text))
    with pytest.raises(InvalidBundle, match="cost model"):
        load_bundle(path)


def test_other_features_are_refused() -> None:
    """A bundle trained without a training job is refused for a cost model with one."""
    every, _ = cost_models()
    bundle = make_bundle()
    bundle.check_decides(every)
    with pytest.raises(InvalidBundle, match="trained to decide no tau"):
        bundle.check_decides(msgspec.structs.replace(every, job=TRAITS))


def test_differences_to_the_training_scenario_are_listed() -> None:
    """`compare_origin` lists another scenario name and each changed weight of the objective."""
    every, _ = cost_models()
    bundle = make_bundle()
    assert bundle.compare_origin("congested", every) == []
    dearer = msgspec.structs.replace(
        every, objective=msgspec.structs.replace(every.objective, latency_per_s=8.0)
    )
    assert bundle.compare_origin("calm", dearer) == [
        "the bundle was trained for scenario 'congested', here it is 'calm'",
        "the bundle was trained for objective.latency_per_s = 4, here it is 8",
    ]


@pytest.mark.parametrize("name", [MANIFEST_NAME, WEIGHTS_NAME])
@pytest.mark.parametrize("size", [0, 1, 100])
def test_truncated_files_are_refused(path: Path, name: str, size: int) -> None:
    """A bundle with a truncated file is refused."""
    (path / name).write_bytes((path / name).read_bytes()[:size])
    with pytest.raises(InvalidBundle):
        load_bundle(path)


@pytest.mark.slow
@given(garbage=st.binary(max_size=400) | st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(),
    lambda children: st.lists(children) | st.dictionaries(st.text(), children),
    max_leaves=20,
).map(lambda value: json.dumps(value).encode()))  # fmt: skip
@settings(max_examples=150)
def test_garbage_manifests_are_refused(
    tmp_path_factory: pytest.TempPathFactory, garbage: bytes
) -> None:
    """Any bytes that are no manifest raise InvalidBundle."""
    path = tmp_path_factory.mktemp("garbage")
    (path / MANIFEST_NAME).write_bytes(garbage)
    (path / WEIGHTS_NAME).write_bytes(b"")
    with pytest.raises(InvalidBundle):
        load_bundle(path)


_JSON = (
    st.none()
    | st.booleans()
    | st.integers()
    | st.floats()
    | st.text(max_size=5)
    | st.just([])
    | st.just({})
)


@pytest.mark.slow
@given(data=st.data())
@settings(max_examples=150)
def test_manifests_with_one_wrong_value_are_refused(
    tmp_path_factory: pytest.TempPathFactory, data: st.DataObject
) -> None:
    """A manifest with one replaced value is refused, or loads the same if that is equivalent."""
    path = tmp_path_factory.mktemp("wrong") / "bundle"
    saved = save_bundle(make_bundle(), path)
    manifest = json.loads((path / MANIFEST_NAME).read_bytes())
    key = data.draw(st.sampled_from(sorted(manifest)))
    inner = manifest[key]
    value = data.draw(_JSON)
    if isinstance(inner, dict) and inner and data.draw(st.booleans()):
        inner[data.draw(st.sampled_from(sorted(inner)))] = value
    else:
        manifest[key] = value

    (path / MANIFEST_NAME).write_bytes(json.dumps(manifest).encode())
    try:
        loaded = load_bundle(path)
    except InvalidBundle:
        return
    assert loaded.manifest == saved.manifest


def test_deeply_nested_manifests_are_refused(path: Path) -> None:
    """JSON that is nested too deeply for the decoder raises InvalidBundle."""
    (path / MANIFEST_NAME).write_bytes(b'{"cost_model":' + b"[" * 100_000)
    with pytest.raises(InvalidBundle):
        load_bundle(path)


@pytest.mark.parametrize(
    ("changes", "message"),
    [
        ({"schema": 1}, "schema"),
        ({"feature_schema": "somethingelse"}, "features"),
        ({"catalogue_digest": "0" * 64}, "action set"),
        ({"weights_sha256": "0" * 64}, "corrupt"),
    ],
)
def test_mismatching_manifests_are_refused(
    path: Path, changes: dict[str, Any], message: str
) -> None:
    """The error names the field that does not match."""
    _reseal(path, **changes)
    with pytest.raises(InvalidBundle, match=message):
        load_bundle(path)


def test_a_network_of_other_sizes_is_refused(path: Path) -> None:
    """The network's input sizes must match the features."""
    network = msgspec.to_builtins(load_bundle(path).manifest.network)
    _reseal(path, network={**network, "state_size": network["state_size"] + 1})
    with pytest.raises(InvalidBundle, match="sizes"):
        load_bundle(path)


@pytest.mark.parametrize("damage", ["missing", "extra", "renamed", "dtype", "shape", "nan", "inf"])
def test_wrong_tensors_are_refused_even_with_the_right_digest(path: Path, damage: str) -> None:
    """Tensors with unexpected names, dtypes, shapes or values are refused."""
    arrays = {name: array.copy() for name, array in load_bundle(path).arrays.items()}
    match damage:
        case "missing":
            del arrays["hidden_bias"]
        case "extra":
            arrays["more"] = np.zeros(1, np.float32)
        case "renamed":
            arrays["hidden_bias2"] = arrays.pop("hidden_bias")
        case "dtype":
            arrays["hidden_bias"] = arrays["hidden_bias"].astype(np.float64)
        case "shape":
            arrays["hidden_bias"] = arrays["hidden_bias"][None]
        case "nan":
            arrays["hidden_weight"][0, 0] = np.nan
        case "inf":
            arrays["hidden_weight"][0, 0] = np.inf

    _reseal_weights(path, arrays)
    with pytest.raises(InvalidBundle, match=r"tensors|hidden_"):
        load_bundle(path)


def test_oversized_files_are_refused_before_they_are_read(path: Path) -> None:
    """A file above the size limit is refused without reading it."""
    with (path / MANIFEST_NAME).open("r+b") as file:
        file.truncate(1 << 40)
    with pytest.raises(InvalidBundle, match=str(MAX_MANIFEST_BYTES)):
        load_bundle(path)


def test_pipes_and_folders_are_refused_without_hanging(path: Path) -> None:
    """A named pipe or a folder in place of a file is refused."""
    (path / MANIFEST_NAME).unlink()
    os.mkfifo(path / MANIFEST_NAME)
    with pytest.raises(InvalidBundle, match="regular"):
        load_bundle(path)
    (path / MANIFEST_NAME).unlink()
    (path / MANIFEST_NAME).mkdir()
    with pytest.raises(InvalidBundle, match="regular"):
        load_bundle(path)


def test_error_for_a_missing_bundle_names_its_files(tmp_path: Path) -> None:
    """The error for a missing folder names the files of a bundle."""
    with pytest.raises(InvalidBundle, match=WEIGHTS_NAME):
        load_bundle(tmp_path / "nowhere")


def test_a_model_with_other_stages_is_refused(path: Path) -> None:
    """The stages in a bundle's decisions are those of the model that it was trained for."""
    bundle = load_bundle(path)
    ends = bundle.manifest.cost_model.exit_ends
    bundle.check_exits(ends)
    with pytest.raises(InvalidBundle, match="was built again"):
        bundle.check_exits(tuple(end + 1 for end in ends))


def test_another_action_set_is_refused(path: Path) -> None:
    """A bundle is refused for an action set on which it was not trained."""
    bundle = load_bundle(path)
    bundle.check_action_set(bundle.manifest.action_set_digest)
    with pytest.raises(InvalidBundle, match="action set"):
        bundle.check_action_set("0" * 64)


def test_a_network_gets_only_the_features_that_its_bundle_names(tmp_path: Path) -> None:
    """As after an upgrade that has added the second feature of the state and of the candidates."""
    whole = make_bundle()
    now = whole.manifest.features
    names = FeatureNames(
        state=now.state[:1] + now.state[2:], candidates=now.candidates[:1] + now.candidates[2:]
    )
    shape = msgspec.structs.replace(
        whole.manifest.network, state_size=len(names.state), candidate_size=len(names.candidates)
    )
    axes = {"state_weight": 1, "candidate_weight": 1, "output_weight": 0, "output_bias": 0}
    arrays = whole.arrays | {name: np.delete(whole.arrays[name], 1, axes[name]) for name in axes}
    provenance = msgspec.structs.replace(whole.manifest.provenance, features=names)
    manifest = msgspec.structs.replace(
        whole.manifest, network=shape, feature_schema=names.schema, provenance=provenance
    )
    save_bundle(Bundle(manifest=manifest, arrays=arrays), tmp_path / "older")

    observation = make_observation(edge__backlog_s=0.1)
    state, candidates, mask, *_ = Encoder(manifest.cost_model).encode_one(observation)
    expected = ScoringNetwork(shape, arrays).compute_logits(
        np.delete(state[0], 1), np.delete(candidates[0], 1, axis=1), mask[0]
    )
    scores = BundlePolicy(load_bundle(tmp_path / "older")).compute_scores(observation)
    np.testing.assert_allclose(scores, expected, rtol=1e-4)
