"""Tests of the keys that identify built models and trained weights."""

from __future__ import annotations

from pathlib import Path

import msgspec
import pytest

from drlctl import runtime
from drlctl.runtime.models.spec import identity
from drlctl.runtime.models.spec.fingerprints import ModuleCode
from drlctl.runtime.models.spec.identity import RUNTIME, content_key, sources_of, weights_key
from drlctl.runtime.models.spec.zoo import ZOO, ModelSpec

DIGITS = ZOO["digits-cnn"]
TRAINING = (
    "artifacts.examples",
    "models.datasets.digits",
    "models.datasets.sample",
    "models.learn.exits",
    "models.networks.blocks",
    "models.networks.digits",
    "models.learn.train",
    "pictures",
)
BUILDING = (
    "artifacts.manifest",
    "inference.early_exit",
    "inference.engine",
    "models.building.builder",
    "models.building.from_torch",
    "models.learn.compression",
    "models.quantise.graph_variants",
    "models.building.measure",
    "models.spec.variant_names",
)
UNRELATED = (
    "artifacts.store",
    "errors",
    "files",
    "inference.cache.results",
    "inference.tenancy",
    "messages",
    "models.build",
    "models.building.from_onnx",
    "models.spec.identity",
    "models.networks.resnet",
    "models.spec.zoo",
    "transport.codecs",
)


@pytest.mark.parametrize(
    ("modules", "changes_model", "changes_weights"), [(TRAINING, True, True), (BUILDING, True, False), (UNRELATED, False, False)]
)
def test_a_change_reaches_what_depends_on_it(
    modules: tuple[str, ...], changes_model: bool, changes_weights: bool, monkeypatch: pytest.MonkeyPatch
) -> None:
    """A change of training code changes both keys, one of export code only the model's, and other changes none."""
    sources, before = dict(identity._all_sources()), (content_key(DIGITS), weights_key(DIGITS))
    for module in modules:
        name = f"{RUNTIME}.{module}"
        edited = sources | {name: ModuleCode("edited", sources[name].imports)} if name in sources else sources
        monkeypatch.setattr(identity, "_all_sources", lambda edited=edited: edited)
        assert (content_key(DIGITS) != before[0], weights_key(DIGITS) != before[1]) == (changes_model, changes_weights), module


def test_every_module_named_here_exists() -> None:
    """All modules that the keys name exist."""
    folder = Path(runtime.__file__).parent
    paths = [folder.joinpath(*module.split(".")) for module in (*TRAINING, *BUILDING, *UNRELATED)]
    assert [path for path in paths if not path.with_suffix(".py").is_file() and not path.is_dir()] == []


def test_a_network_and_what_it_is_made_of_count() -> None:
    """A network's code includes the modules that it uses."""
    names = {name.rpartition(".")[2] for name in sources_of(ZOO["resnet-small"]) if ".networks." in name}
    assert names == {"plain", "resnet", "blocks", "factories", "pixels", "state_dicts"}


def test_keys_follow_the_specification(tiny_spec: ModelSpec) -> None:
    """Another specification has another model key, and the same weights key if only variants or cuts differ."""
    other = msgspec.structs.replace(DIGITS, variants=("fp32",), cuts=(), name="other")
    assert content_key(tiny_spec) != content_key(DIGITS) != content_key(other)
    assert weights_key(tiny_spec) != weights_key(DIGITS) == weights_key(other)


@pytest.mark.slow
@pytest.mark.parametrize("kept", ["", '["0", {}]', None])
def test_the_key_does_not_depend_on_what_is_kept(kept: str | None, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """A damaged or outdated cache of parsed sources does not change the keys."""
    expected = identity._all_sources()
    cache = tmp_path / "cache"
    monkeypatch.setenv("DRLCTL_CACHE", str(cache))
    if kept is None:
        cache.write_text("a file where the folder should be")
    else:
        cache.mkdir()
        (cache / "sources.json").write_text(kept)
    for _ in range(2):
        identity._all_sources.cache_clear()
        assert identity._all_sources() == expected
