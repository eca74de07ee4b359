"""A device that has memory for only some variants of its model, or for none."""

from __future__ import annotations

from pathlib import Path
from typing import Any
from unittest.mock import Mock

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.artifacts import manifest as manifests
from drlctl.runtime.artifacts.losses import Allowance, Evidence
from drlctl.runtime.artifacts.manifest import Manifest, SegmentFile, StoredFile, name_segment
from drlctl.runtime.core.device.backups import decide_device_only
from drlctl.runtime.core.events import Tick
from drlctl.runtime.core.policy import RequestLimits
from drlctl.runtime.errors import OutOfMemory
from drlctl.runtime.inference import engine as engines
from drlctl.runtime.inference.engine import Engine, make_random_inputs
from drlctl.runtime.inference.merged_shapes import merge_shapes
from drlctl.runtime.messages import Speed, Work
from drlctl.runtime.messages.health import Condition
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.building import builder
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.node.config import NodeConfig
from drlctl.runtime.node.workers.memory_plan import plan_memory
from drlctl.runtime.node.workers.provision import Provision
from tests.support.core.exact_site import DEVICE, ExactSite, tiny_manifest
from tests.support.models.onnx_files import paint, write

MB = 10**6
SIZES_BYTES = {"fp32": 100 * MB, "small": 10 * MB, "int8": 25 * MB}


def make_manifest() -> Manifest:
    manifest = tiny_manifest()
    info = manifest.variants["fp32"]
    variants = {
        name: replace(
            info,
            size_bytes=size,
            weights=StoredFile(path=name, sha256="0" * 64, num_bytes=size),
            accuracy={"validation": (1.0,) * len(manifest.exit_ends)},
        )
        for name, size in SIZES_BYTES.items()
    }
    evidence = {
        name: Evidence(
            techniques=(name,),
            num_examples=100,
            num_changed=num_changed,
            saved_time=0.5,
            saved_traffic=0,
        )
        for name, num_changed in {"small": 30, "int8": 3}.items()
    }
    return replace(manifest, variants=variants, evidence=evidence)


@pytest.mark.parametrize(
    ("free_mb", "loaded", "compact"),
    [
        (2000, "fp32 int8 small", "int8 small"),
        (400, "fp32 int8 small", "fp32 int8 small"),
        (150, "int8 small", "int8 small"),
        (80, "small", "small"),
        (40, "", ""),
    ],
)
def test_the_most_useful_variants_that_fit_are_loaded(
    free_mb: int, loaded: str, compact: str
) -> None:
    plan = plan_memory(make_manifest(), list(SIZES_BYTES), free_mb * MB)
    assert (" ".join(plan.variants), " ".join(plan.compact)) == (loaded, compact)
    assert set(plan.absent) == SIZES_BYTES.keys() - loaded.split()


def test_a_later_plan_only_adds_variants() -> None:
    manifest = make_manifest()
    first = plan_memory(manifest, list(SIZES_BYTES), 150 * MB)
    assert plan_memory(manifest, list(SIZES_BYTES), 0, first) == first._replace(added_bytes=0)
    assert plan_memory(manifest, list(SIZES_BYTES), 400 * MB, first).absent == ()


def make_site(absent: str, **limits: Any) -> ExactSite:
    """A site whose policy insists on the full model on the device."""
    manifest = make_manifest()
    site = ExactSite(
        decide_device_only(manifest),
        manifest=manifest,
        has_cloud=False,
        device={"has_fixed_times": False},
    )
    node = site.device.node
    node.limits = RequestLimits(allowance=Allowance(degrades=True), **limits)
    speed = Speed((("int8", 1.0),), absent=tuple(absent.split()))
    site.device.handle(Tick(at_s=site.clock.now_s, speeds={manifest.version: speed}))
    return site


def test_what_does_not_fit_goes_to_the_server() -> None:
    site = make_site("fp32 int8 small")
    site.request(number=3)
    assert [(each.status, each.losses, each.decision.cuts[0]) for each in site.finish()] == [
        ("ok", "", 0)
    ] * 3
    assert not site.started[DEVICE]
    assert site.device.node.make_own_telemetry(0).list_gaps() == [
        f"cannot run {tiny_manifest().model}"
    ]


@pytest.mark.parametrize(
    ("absent", "exact", "status"),
    [("fp32", False, "ok"), ("fp32", True, "peer_lost"), ("fp32 int8 small", False, "peer_lost")],
)
def test_an_outage_gives_a_smaller_variant_or_an_error_at_once(
    absent: str, *, exact: bool, status: str
) -> None:
    site = make_site(absent)
    site.device.node.peers.up.mark_lost("a test")
    site.request(exact=exact, grace_s=30.0)
    (outcome,) = site.finish()
    assert outcome.status == status
    if status == "ok":
        assert outcome.decision.variant == "int8"
    else:
        assert outcome.latency_s == 0
        assert "does not fit the device's memory" in outcome.message


@pytest.mark.parametrize(("absent", "is_refused"), [("fp32", False), ("fp32 int8 small", True)])
def test_a_privacy_limit_is_never_relaxed(absent: str, *, is_refused: bool) -> None:
    site = make_site(absent, max_similarity=0.5)
    site.request(grace_s=30.0)
    (outcome,) = site.finish()
    assert not site.list_messages(Work)
    assert (outcome.status == "ok", "privacy limit" in outcome.message) == (
        not is_refused,
        is_refused,
    )
    site.device.node.update_condition(Condition(), site.clock.now_s)
    assert ("privacy limit" in site.device.node.condition.faults.get("goal", "")) == is_refused


@pytest.mark.long
def test_compact_resolutions_share_the_sessions_of_their_stages(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    graph = """(float[1,3,64,64] x) => (float[1,32] y) {
        a = Conv(x, first)  b = Relu(a)  c = Conv(b, second)  d = Relu(c)
        e = Conv(d, third)  f = GlobalAveragePool(e)  y = Flatten(f)
    }"""
    rng = np.random.default_rng(0)
    weights = {
        name: rng.normal(0, 0.1, (32, depth, 5, 5)).astype(np.float32)
        for name, depth in {"first": 3, "second": 32, "third": 32}.items()
    }
    variants = ("fp32", "fp32-48", "fp32-32")
    monkeypatch.setattr(
        builder, "_drop_useless_resolutions", lambda _spec, manifest, _variants: manifest
    )
    options = ModelOptions(
        samples=paint(tmp_path, red="red"),
        variants=variants,
        settings=Settings(preprocess="imagenet"),
    )
    folder = build_spec(add_spec(str(write(tmp_path, graph, **weights)), options), tmp_path)
    usual = Engine(folder)
    usual.preload("device")

    monkeypatch.setattr(manifests, "SMALL_WEIGHTS_BYTES", 0)
    opened = []
    open_session = engines.ProviderSession
    monkeypatch.setattr(
        engines,
        "ProviderSession",
        lambda graph, providers: opened.extend(graph.weights) or open_session(graph, providers),
    )
    compact = Engine(folder, max_threads=2)
    compact.variants = compact.compact = variants[1:]
    compact.absent = ["fp32"]
    compact.preload("device")
    assert sorted(opened) == sorted(weights)

    whole = usual.manifest.whole_segment
    inputs = make_random_inputs(usual.manifest.variants["fp32"], 0, rng)
    for variant in compact.variants:
        np.testing.assert_allclose(
            compact.run(variant, *whole, inputs),
            usual.run(variant, *whole, inputs),
            rtol=1e-4,
            atol=1e-4,
        )
    with pytest.raises(OutOfMemory):
        compact.run("fp32", *whole, inputs)


def test_graphs_with_other_constants_are_not_merged(tmp_path: Path) -> None:
    def make(length: int, gain: float) -> bytes:
        return write(
            tmp_path,
            f"(float[1,{length}] x) => (float[1,{length}] y) {{ y = Mul(x, w) }}",
            w=np.float32(gain),
        ).read_bytes()

    assert merge_shapes([make(2, 1), make(3, 1)]) is not None
    assert merge_shapes([make(2, 1), make(3, 2)]) is None


def test_offline_it_leaves_out_a_variant_whose_graph_is_stored_without_its_weights(
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    manifest = make_manifest()
    # A retrained model has its predecessor's.
    graph = SegmentFile(path="graph", sha256="1" * 64, num_bytes=1, weights=("w",))
    info = replace(
        manifest.variants["fp32"], segments={name_segment(*manifest.whole_segment): graph}
    )
    manifest = replace(manifest, variants={"fp32": info})
    provision = Provision(NodeConfig(name="device", tier="device"), Mock(models={}))

    for stored, absent in (({"1" * 64}, ("fp32",)), ({"0" * 64, "1" * 64}, ())):
        monkeypatch.setattr(provision.store, "count_bytes", stored.__contains__)
        assert provision.plan([manifest], Allowance(), can_fetch=False)[0].absent == absent
