"""Write the folder of the present version anew. Those of earlier versions never change."""

from __future__ import annotations

import io
import itertools
import shutil
import tempfile
from pathlib import Path
from typing import Any

import msgspec
import numpy as np
import tomli_w
from PIL import Image

from drlctl.agents.learned.bundle import save_bundle
from drlctl.agents.learned.policy import BundlePolicy
from drlctl.envs.scenario import encode_scenario
from drlctl.operate.founding import issue_token, prepare_node, prepare_site
from drlctl.releases.publishing import publish
from drlctl.runtime.core.device.ledger import Ledger, save_ledger
from drlctl.runtime.inference.audit_log import AuditLog
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.keys.identity import OwnKey
from drlctl.runtime.messages import WIRE_VERSION, Place, Work
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from drlctl.runtime.profiling.profile import save_profile
from drlctl.runtime.profiling.reference import build_reference_profile
from drlctl.runtime.storage.files import write_json
from drlctl.runtime.transport.codecs import CODECS
from drlctl.runtime.transport.codecs.payload import pack
from drlctl.runtime.transport.compatibility import NOTICE
from drlctl.runtime.transport.frames import from_frames, seal, to_frames
from drlctl.site.machine import NodeOptions
from drlctl.site.members import edit_members
from drlctl.site.site_config import apply_settings, parse_site_config, read_limits
from tests.kept.contents import (
    PRESENT,
    KeptDecisions,
    KeptMessage,
    KeptMessages,
    KeptPredictions,
    KeptSettings,
    plain,
)
from tests.support.core.messages import CASES, DECISION
from tests.support.envs.profiles import make_observation
from tests.support.models.onnx_files import paint, write
from tests.support.policies.bundles import make_bundle

NETWORK = """(float[1,3,16,16] x) => (float[1,2] y) {
    a = Conv<pads=[1,1,1,1]>(x, first)  b = Relu(a)
    c = Conv<pads=[1,1,1,1]>(b, second)  d = Relu(c)
    e = GlobalAveragePool(d)  f = Flatten(e)  y = MatMul(f, last)
}"""
SETTINGS = (
    "workload.deadline_s=0.4",
    "workload.timeout_s=9",
    "workload.max_similarity=0.6",
    'lossy.always=["int8"]',
    "goals.in_time=0.97",
    'lossy.under_pressure=["all"]',
    "lossy.max_share=0.3",
    "goals.traffic_bytes=2GB",
    "goals.energy_joules=500Wh",
    "lossy.agreement=0.97",
    "fit.data.private=true",
    "topology.edge.cores=3",
    "topology.edge.cache.max_distance=5",
    "topology.device.filter.threshold=0.02",
    'topology.device.tenancy.tenants=[{name="door"}, {name="till", max_similarity=0.2}]',
)


def keep_messages(folder: Path) -> None:
    """Those of tests/runtime/transport/test_frames.py, which has every kind, and one for each codec
    of tensors.
    """
    work = Work(request_id=1, decision=DECISION, stage=1, budget_s=0.2)
    tensor = np.maximum(0, np.arange(-16, 16, dtype=np.float32)).reshape(1, 2, 4, 4)
    every = [
        *(to_frames(*case) for case in CASES),
        *(seal(work, pack([tensor], codec)) for codec in CODECS),
    ]
    kept = []
    for frames in every:
        message, tensors = from_frames(frames)
        kept.append(
            KeptMessage(
                message.__struct_config__.tag,
                list(map(bytes, frames)),
                plain(message),
                plain(tensors),
            )
        )
    write_lines(folder / "messages.json", KeptMessages(WIRE_VERSION, NOTICE, kept))


def keep_model(folder: Path, scratch: Path) -> None:
    """A classifier of images with random weights, as `drlctl models add` builds it, and its
    profile.
    """
    rng = np.random.default_rng(0)
    shapes = {"first": (4, 3, 3, 3), "second": (4, 4, 3, 3), "last": (4, 2)}
    file = write(
        scratch,
        NETWORK,
        **{name: rng.normal(0.05, 0.2, shape).astype(np.float32) for name, shape in shapes.items()},
    )
    options = ModelOptions(
        data=paint(scratch, blue="blue", red="red"),
        variants=("fp32", "fp16"),
        settings=Settings(preprocess="imagenet"),
    )
    model = shutil.copytree(build_spec(add_spec(str(file), options), scratch), folder / "model")
    image = io.BytesIO()
    Image.fromarray(rng.integers(0, 256, (16, 16, 3), np.uint8)).save(image, "png")
    engine = Engine(model)
    manifest = engine.manifest
    inputs = [manifest.decode(np.frombuffer(image.getvalue(), np.uint8))]
    outputs = {
        variant: engine.run(variant, 0, manifest.num_stages, 0, inputs)[0].ravel().tolist()
        for variant in manifest.variants
    }
    write_lines(
        folder / "answers.json", KeptPredictions(manifest.version, image.getvalue(), outputs)
    )
    save_profile(profile := build_reference_profile(model), folder / "profile.json")
    write_lines(folder / "profile-values.json", plain(profile))


def keep_bundle(folder: Path) -> None:
    """Its random weights are large, so that its decisions depend on all features."""
    bundle = save_bundle(make_bundle(scale=1.0), folder / "bundle")
    observations = [
        make_observation(
            uplink__rate_bytes_per_s=rate, edge__backlog_s=backlog_s, deadline_s=deadline_s
        )
        for rate, backlog_s, deadline_s in itertools.product(
            (1e4, 1e5, 1e6, 1e7), (0.0, 0.05, 0.5), (0.05, 0.3)
        )
    ]
    policy = BundlePolicy(bundle)
    cases = [
        (observation, policy.decide(observation), float(policy.compute_scores(observation).max()))
        for observation in observations
    ]
    write_lines(folder / "decisions.json", KeptDecisions(bundle.manifest.digest, cases))


def keep_settings(folder: Path) -> None:
    """A site's configuration with each of the owner's limits."""
    stored = apply_settings("", SETTINGS)
    tables = msgspec.json.decode(msgspec.json.encode(encode_scenario(parse_site_config(stored))))
    complete = tomli_w.dumps(drop_nulls(tables))
    limits = msgspec.json.encode(read_limits(stored)).decode()
    write_json(folder / "settings.json", KeptSettings(stored, complete, limits))


def keep_site(folder: Path, scratch: Path) -> None:
    """A site that serves the kept model. No secret key is kept."""
    site = scratch / "site"
    prepare_site(site, "tcp://127.0.0.1:7003", "127.0.0.1:8080", ["controller.example"])
    publish(site, [folder / "model"], settings=SETTINGS)
    issue_token(site, "device", 3600.0, 2)
    with edit_members(site) as members:
        members.add("gone", OwnKey(bytes(32)).public, "device")
        members.remove("gone")
        members.add("ada", OwnKey(bytes(range(32))).public, "trainer")
        edge = members.add("rack", OwnKey(bytes(range(1, 33))).public, "edge")
        edge.place = Place(hosts=("rack.example",), port=7002)
    options = NodeOptions(http="127.0.0.1:8000", data={"net": "/data"}, train_on="cpu:1")
    prepare_node(site, "door", "device", options)

    ledger = Ledger(audits={"0" * 16: {"int8": AuditLog([1.0, 0.0], [0.25], 0.5, 30.0)}})
    ledger.advance(read_limits(apply_settings("", SETTINGS)).goals, 0.0)
    ledger.follow_slo(0.4)
    ledger.charge_traffic(5e6)
    save_ledger(site / "node/ledger.json", msgspec.to_builtins(ledger))

    (folder / "site/releases").mkdir(parents=True)
    shutil.copy(site / "releases/1.json", folder / "site/releases")
    for name in ("members.json", "node/machine.json", "node/ledger.json"):
        shutil.copy(site / name, folder / "site")


def drop_nulls(value: object) -> Any:
    """TOML has no null, and leaves such keys out."""
    if isinstance(value, dict):
        return {key: drop_nulls(part) for key, part in value.items() if part is not None}
    if isinstance(value, list):
        return list(map(drop_nulls, value))
    return value


def write_lines(path: Path, value: object) -> None:
    """JSON with a line for each message, so that a diff shows which have changed."""
    path.write_bytes(msgspec.json.encode(value).replace(b'{"kind":', b'\n{"kind":') + b"\n")


def main() -> None:
    with tempfile.TemporaryDirectory() as scratch:
        folder = Path(scratch) / "kept"
        folder.mkdir()
        keep_messages(folder)
        keep_model(folder, Path(scratch))
        keep_bundle(folder)
        keep_settings(folder)
        keep_site(folder, Path(scratch))
        if PRESENT.exists():
            shutil.rmtree(PRESENT)
        shutil.copytree(folder, PRESENT)
    print(f"wrote {PRESENT}; commit it")


if __name__ == "__main__":
    main()
