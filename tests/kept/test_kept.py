"""This version reads the messages and files of every kept version as that version did, or refuses
them because a number was raised.
"""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import pytest

from drlctl.agents.device.model_policy import open_policy
from drlctl.agents.learned.bundle import load_bundle, read_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.runtime.artifacts.manifest import FORMAT, load_manifest
from drlctl.runtime.artifacts.version import NOT_IN_VERSION
from drlctl.runtime.core.policy import DEFAULT_LIMITS, decode_limits
from drlctl.runtime.errors import InvalidBundle, InvalidProfile, OtherVersion, UnknownModel
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import WIRE_VERSION, Message
from drlctl.runtime.profiling.profile import SCHEMA, load_profile
from drlctl.runtime.storage.files import read_json
from drlctl.runtime.transport.frames import from_frames
from drlctl.site.site_config import parse_site_config, read_limits
from tests.kept.contents import (
    KEPT,
    PRESENT,
    KeptDecisions,
    KeptMessages,
    KeptPredictions,
    KeptSettings,
    plain,
)

EVERY_VERSION = pytest.mark.parametrize(
    "folder", sorted(KEPT.glob("[0-9]*")), ids=lambda folder: folder.name
)
LASTING = sorted(path.parent for path in KEPT.glob("*/settings.json"))
"""The versions whose sites survive every upgrade: 0.3.0 and all later ones."""
EVERY_LASTING_VERSION = pytest.mark.parametrize("folder", LASTING, ids=lambda folder: folder.name)
CHANGED_DEFAULTS = {"0.3.0": (".threads", ".batching.max_batch")}
"""Version -> the ends of the keys that have other defaults now. upgrading.md must name them."""
ADVICE = (
    "only add to messages and files (CONTRIBUTING.md); if this version is not released yet, run"
    " `make kept`"
)


def json_in(path: Path) -> Any:
    return msgspec.json.decode(path.read_bytes())


def differences(now: Any, kept: Any, path: str = "") -> Iterator[tuple[str, Any, Any]]:
    """(path, value now, kept value) wherever the two differ.

    A missing field has the value UNSET.
    """
    if isinstance(now, dict) and isinstance(kept, dict):
        for name in now | kept:
            yield from differences(
                now.get(name, msgspec.UNSET), kept.get(name, msgspec.UNSET), f"{path}.{name}"
            )
    elif isinstance(now, list) and isinstance(kept, list) and len(now) == len(kept):
        for index, both in enumerate(zip(now, kept, strict=True)):
            yield from differences(*both, f"{path}.{index}")
    elif now != (pytest.approx(kept) if isinstance(kept, float) else kept):
        yield path, now, kept


def assert_only_grown(value: object, kept: Any, name: str) -> None:
    assert not [
        each for each in differences(plain(value), kept, name) if each[2] is not msgspec.UNSET
    ], ADVICE


def assert_new_fields_are_empty(
    manifest: msgspec.Struct, path: Path, skipped: frozenset[str]
) -> None:
    """Else the kept version would refuse the same manifest if this version wrote it."""
    written_now = msgspec.json.decode(msgspec.json.encode(manifest))
    filled = [
        place
        for place, now, kept in differences(written_now, json_in(path))
        if kept is msgspec.UNSET and now
    ]
    assert not [place for place in filled if skipped.isdisjoint(place.split("."))], ADVICE


def test_every_kind_of_message_has_a_kept_sample() -> None:
    kept = read_json(
        PRESENT / "messages.json", KeptMessages, "kept messages", fix="run `make kept`"
    )
    assert {message.kind for message in kept.messages} == {
        kind.__struct_config__.tag for kind in Message.__args__
    }, "run `make kept`"
    assert kept.protocol == WIRE_VERSION, "run `make kept`"


@EVERY_VERSION
def test_messages_have_their_values(folder: Path) -> None:
    kept = read_json(folder / "messages.json", KeptMessages, "kept messages")
    refused = [[kept.notice]]
    for sample in kept.messages:
        if kept.protocol < WIRE_VERSION:
            refused.append(sample.frames)
            continue
        message, tensors = from_frames(sample.frames)
        assert message.__struct_config__.tag == sample.kind
        assert_only_grown(message, sample.values, sample.kind)
        assert_only_grown(tensors, sample.tensors, f"tensors of {sample.kind}")

    for frames in refused:
        with pytest.raises(OtherVersion, match="upgrade drlctl on the peer"):
            from_frames(frames)


@EVERY_VERSION
def test_the_model_has_its_version_and_gives_its_predictions_at_every_cut(folder: Path) -> None:
    if json_in(folder / "model" / "manifest.json")["format"] < FORMAT and folder not in LASTING:
        with pytest.raises(UnknownModel, match="add the model again"):
            load_manifest(folder / "model")
        return

    kept = read_json(folder / "answers.json", KeptPredictions, "kept predictions")
    engine = Engine(folder / "model")
    manifest = engine.manifest
    assert manifest.version == kept.version, ADVICE
    assert_new_fields_are_empty(manifest, folder / "model" / "manifest.json", NOT_IN_VERSION)
    inputs = [manifest.decode(np.frombuffer(kept.image, np.uint8))]
    for variant, expected in kept.outputs.items():
        for cut in range(manifest.num_stages):
            tensors = engine.run(variant, 0, cut, None, inputs) if cut else inputs
            (output,) = engine.run(variant, cut, manifest.num_stages, 0, tensors)
            np.testing.assert_allclose(
                output.ravel(), expected, atol=1e-5 if variant == "fp32" else 1e-2
            )


@EVERY_VERSION
def test_the_bundle_has_its_signature_and_makes_its_decisions(folder: Path) -> None:
    kept = read_json(folder / "decisions.json", KeptDecisions, "kept decisions")
    if folder not in LASTING:
        with pytest.raises(
            InvalidBundle, match=r"train the bundle again|train it with this drlctl"
        ):
            load_bundle(folder / "bundle")
        return

    bundle = load_bundle(folder / "bundle")
    assert bundle.manifest.digest == kept.digest
    assert_new_fields_are_empty(
        bundle.manifest, folder / "bundle" / "manifest.json", frozenset({"provenance"})
    )
    policy = BundlePolicy(bundle)
    for observation, decision, score in kept.cases:
        assert policy.decide(observation) == decision, ADVICE
        assert policy.compute_scores(observation).max() == pytest.approx(
            score, rel=1e-3, abs=1e-3
        ), ADVICE
    assert len({decision for _, decision, _ in kept.cases}) > 1


@EVERY_LASTING_VERSION
def test_a_released_bundle_still_opens_with_its_digest_and_its_actions(folder: Path) -> None:
    kept = read_json(folder / "decisions.json", KeptDecisions, "kept decisions")
    policy = open_policy("", read_bundle(folder / "bundle"))
    assert policy.digest == kept.digest
    assert {decision for _, decision, _ in kept.cases} <= set(policy.cost_model.decisions)


@EVERY_LASTING_VERSION
def test_a_site_keeps_every_setting_and_default(folder: Path) -> None:
    """A key that is renamed or merged needs a translation in `_parse_tables`
    (drlctl/site/site_config.py).
    """
    kept = read_json(folder / "settings.json", KeptSettings, "kept settings")
    stored = plain(parse_site_config(kept.stored))
    complete = plain(parse_site_config(kept.complete))
    changed = [key for key, _, _ in differences(stored, complete)]
    assert not [key for key in changed if not key.endswith(CHANGED_DEFAULTS.get(folder.name, ()))]


@EVERY_LASTING_VERSION
def test_a_node_keeps_the_limits_that_an_older_controller_has_sent(folder: Path) -> None:
    kept = read_json(folder / "settings.json", KeptSettings, "kept settings")
    limits = decode_limits(kept.limits.encode(), DEFAULT_LIMITS)
    assert limits == read_limits(kept.stored)
    assert (
        limits.deadline_s,
        limits.find_max_similarity("door"),
        limits.find_max_similarity("till"),
    ) == (0.4, 0.6, 0.2)
    assert (limits.goals.traffic_bytes, limits.goals.energy_joules) == (2e9, 500 * 3600)


@EVERY_VERSION
def test_the_profile_has_its_values(folder: Path) -> None:
    if json_in(folder / "profile.json")["schema"] < SCHEMA:
        with pytest.raises(InvalidProfile, match="measure it again"):
            load_profile(folder / "profile.json")
        return
    assert_only_grown(
        load_profile(folder / "profile.json"), json_in(folder / "profile-values.json"), "profile"
    )
