"""The reference profile: a model on three tiers that are as fast as the host that built it.

It needs no running node.

Times, sizes and accuracies are those of the manifest. The model's examples add their results, the
sizes of image files, and codecs. Nodes report their speeds relative to these times
(runtime/inference/speed.py).
"""

from __future__ import annotations

import timeit
from collections.abc import Sequence
from functools import partial
from pathlib import Path

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import (
    SPLITS,
    Examples,
    has_labels,
    load_sample,
    load_sample_results,
)
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import CLASS
from drlctl.runtime.core.queue.estimates import expect_result_bytes
from drlctl.runtime.inference.early_exit import take_exits
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.messages import TIERS, Speed
from drlctl.runtime.models.building.evidence import estimate_changed_share
from drlctl.runtime.profiling.codecs import count_plain_bytes, profile_codecs
from drlctl.runtime.profiling.profile import (
    FileProfile,
    LinkProfile,
    Machine,
    Overheads,
    Profile,
    VariantProfile,
    write_bits,
)
from drlctl.runtime.transport.codecs import is_for_images, is_lossless
from drlctl.runtime.transport.codecs.payload import IDENTITY

USUAL_FILE_BYTES = 50_000
"""Assumed size of an image file if there are no example files.

A prediction uses the size of each request's own file.
"""
USUAL_LINK = LinkProfile(rate_bytes_per_s=1.25e6, delay_s=0.01)
"""10 Mbit/s.

Predictions do not use it: they take the measured rates and delays from each observation.
"""
USUAL_OVERHEADS = Overheads(base_s=2.6e-3, uplink_s=1.5e-3, wan_s=1.7e-3)
"""As measured for the profile of digits-cnn that comes with drlctl."""
NUM_UNKNOWN_PREDICTIONS = 100
"""Number of placeholder examples for a model that has no real ones."""


def build_manifest_profile(manifest: Manifest) -> Profile:
    """The reference profile from the manifest alone, without codecs.

    A model without measured accuracies gets only the full variant. Its last exit counts as always
    correct, and the others as always wrong.
    """
    names = [name for name, info in manifest.variants.items() if info.accuracy] or [
        manifest.full_variant
    ]
    images = manifest.images
    files = None
    if images is not None:
        decode_s = (images.decode_s, images.decode_s_per_byte)
        files = FileProfile(
            num_bytes=dict.fromkeys(SPLITS, (USUAL_FILE_BYTES,) * NUM_UNKNOWN_PREDICTIONS),
            decode_s=dict.fromkeys(TIERS, decode_s),
        )

    return Profile(
        model=manifest.model,
        model_version=manifest.version,
        scenario="",
        scenario_digest="",
        measured_on=manifest.built_on,
        measured_at="",
        classes=manifest.classes if manifest.prediction_type == CLASS else (),
        exit_ends=manifest.exit_ends,
        evidence=manifest.evidence,
        variants={name: _build_variant_profile(manifest, name) for name in names},
        result_bytes=expect_result_bytes(manifest, manifest.is_detector, wants_map=True),
        uplink=USUAL_LINK,
        wan=USUAL_LINK,
        overheads=USUAL_OVERHEADS,
        memory_bytes={},
        takes_images=images is not None,
        files=files,
        machines=dict.fromkeys(
            TIERS, Machine(full_model_s=manifest.full_reference_s, emulated=False)
        ),
        host_full_model_s=manifest.full_reference_s,
        real_links=("uplink", "wan"),
        speeds=(Speed(),) * 3,
    )


def _build_variant_profile(manifest: Manifest, variant: str) -> VariantProfile:
    info = manifest.variants[variant]
    only_last = (*(0.0 for _ in manifest.exit_ends[:-1]), 1.0)
    accuracy = {split: info.accuracy.get(split, only_last) for split in SPLITS}

    # Placeholder predictions: at each exit, the first examples are correct, as many as its accuracy
    # says.
    ranks = np.arange(NUM_UNKNOWN_PREDICTIONS) + 0.5
    return VariantProfile(
        stage_s=dict.fromkeys(TIERS, info.stage_reference_s),
        head_s=dict.fromkeys(TIERS, info.head_reference_s),
        cut_bytes=count_plain_bytes(manifest, variant),
        accuracy=accuracy,
        correct={
            split: write_bits(ranks < NUM_UNKNOWN_PREDICTIONS * np.array(shares)[:, None])
            for split, shares in accuracy.items()
        },
        leakage=(1.0,) * len(info.cuts),
        reconstruction_ssim=info.reconstruction_ssim,
        size_bytes=info.size_bytes,
    )


def build_reference_profile(
    model_dir: Path, codecs: Sequence[str] = (), *, is_for_experiments: bool = False
) -> Profile:
    """The reference profile of a built model, with those of the codecs that apply to it.

    On a site, a model without data gets none.

    This takes only seconds, because each lossy codec's loss of correct predictions is estimated,
    and not tested on every example.
    `is_for_experiments`: nodes on this host will get the model's own examples. Then every example
    passes every codec at every cut, so that the simulators know which predictions are correct. That
    can take minutes. Without data, lossy codecs count as always wrong.
    Raises UnknownModel if the folder is damaged.
    """
    engine = Engine(model_dir)
    manifest = engine.manifest
    profile = build_manifest_profile(manifest)
    has_data = all(has_labels(model_dir, split) for split in SPLITS)
    if not (is_for_experiments or has_data):
        return profile

    variants = {
        name: _add_results(info, manifest, model_dir, name)
        for name, info in profile.variants.items()
    }
    examples = {split: load_sample(model_dir, split) for split in SPLITS}
    codecs = [
        codec
        for codec in codecs
        if codec != IDENTITY and (profile.takes_images or not is_for_images(codec))
    ]

    # Both stay empty for experiments with data: `profile_codecs` then tests every example, and the
    # times stay those of this host. Lossy codec -> the estimated share of correct predictions that
    # it makes wrong.
    spoiled_shares = {}
    to_reference = {}
    if not has_data:
        spoiled_shares = {codec: 1.0 for codec in codecs if not is_lossless(codec)}
    elif codecs and not is_for_experiments:
        spoiled_shares = {
            codec: estimate_changed_share(engine, examples[SPLITS[0]], codec)
            for codec in codecs
            if not is_lossless(codec)
        }
        to_reference = _compare_with_builder(engine, examples[SPLITS[0]].inputs(0))

    of_input: dict[str, tuple[int, np.ndarray]] = {}
    for name, info in variants.items():
        measured = profile_codecs(
            engine, examples, name, info, codecs, losses=spoiled_shares, of_input=of_input
        )
        variants[name] = replace(
            info, codecs={codec: one.scale_times(to_reference) for codec, one in measured.items()}
        )

    # Requests carry no image files if the model takes no images, or if an experiment sends examples
    # that are stored as tensors.
    if profile.files is None or (
        is_for_experiments and examples[SPLITS[0]].count_file_bytes() is None
    ):
        return replace(profile, variants=variants, files=None)

    sizes = {split: _list_input_bytes(part) for split, part in examples.items()}
    return replace(profile, variants=variants, files=replace(profile.files, num_bytes=sizes))


def _compare_with_builder(engine: Engine, inputs: Sequence[np.ndarray]) -> dict[str, float]:
    """Tier -> factor that turns a time on this host into one on the host that built the model."""
    manifest = engine.manifest
    run = partial(engine.run, manifest.full_variant, *manifest.whole_segment, inputs)
    return dict.fromkeys(TIERS, manifest.full_reference_s / min(timeit.repeat(run, number=1)))


def _add_results(
    info: VariantProfile, manifest: Manifest, model_dir: Path, variant: str
) -> VariantProfile:
    """Replace the placeholders by the stored results of the model's examples.

    These say which examples each exit predicts correctly, and where each example leaves.
    """
    results = {split: load_sample_results(model_dir, split, variant) for split in SPLITS}
    thresholds = manifest.variants[variant].exit_thresholds
    can_begin = list(map(bool, manifest.variants[variant].checks))
    checks = {
        split: tuple(
            tuple(float(f"{check:.4g}") for check in row) if begins else ()
            for begins, row in zip(can_begin, each.checks, strict=True)
        )
        for split, each in results.items()
        if can_begin and each.checks is not None
    }
    return replace(
        info,
        checks=checks,
        accuracy={
            split: tuple(each.correct.mean(axis=1).tolist()) for split, each in results.items()
        },
        correct={split: write_bits(each.correct) for split, each in results.items()},
        exit_taken={
            split: "".join(map(str, take_exits(each.entropies, thresholds)))
            for split, each in results.items()
            if thresholds
        },
    )


def _list_input_bytes(examples: Examples) -> tuple[int, ...]:
    sizes = examples.count_file_bytes()
    if sizes is not None:
        return tuple(sizes.tolist())
    return (examples.inputs(0)[0].nbytes,) * len(examples.labels)
