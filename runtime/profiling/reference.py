"""The reference profile: a model on three tiers that are as fast as the host that built it.  It needs no running node.

Times, sizes and accuracies are those of the manifest.  The model's examples add the sizes of picture files, and codecs for pictures.
Nodes report their speeds relative to these times (runtime/inference/speed.py).
"""

from __future__ import annotations

import math
import statistics
import time
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import NamedTuple

import numpy as np
from msgspec.structs import replace

from drlctl.runtime.artifacts.examples import SPLITS, Examples, ExitResults, has_labels, load_sample, load_sample_results, sample_indices
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.artifacts.reading import CLASS
from drlctl.runtime.inference.early_exit import take_exits
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.quality import kind_of
from drlctl.runtime.messages import TIERS, Speed
from drlctl.runtime.profiling.codecs import plain_bytes, result_bytes, time_codec, work_bytes
from drlctl.runtime.profiling.profile import (
    CodecProfile,
    FileProfile,
    LinkProfile,
    Machine,
    Overheads,
    Profile,
    VariantProfile,
    read_bits,
    write_bits,
)
from drlctl.runtime.transport.codecs.payload import pack, unpack

USUAL_FILE_BYTES = 50_000
"""Stands for the size of picture files if the examples are none.  A prediction uses the size of each request's own file."""
USUAL_LINK = LinkProfile(rate_bytes_per_s=1.25e6, delay_s=0.01)
"""10 Mbit/s.  Predictions use it only for the answer, and take rate and delay of the request from each observation."""
USUAL_OVERHEADS = Overheads(base_s=2.6e-3, uplink_s=1.5e-3, wan_s=1.7e-3)
"""As measured for the profile of digits-cnn that comes with drlctl."""
NUM_UNKNOWN_ANSWERS = 100
"""Inputs that stand for the examples of a model without them."""
CODECS_S = 3.0
"""Reference time of all runs that test the codecs, which sets the number of examples within the next two limits."""
FEWEST_TESTED, MOST_TESTED = 24, 200
NUM_TIMED = 8


def manifest_profile(manifest: Manifest) -> Profile:
    """The reference profile from the manifest alone, without codecs.

    Of a model without measured accuracies, it has only the full variant, whose last exit counts as right and all others as wrong.
    """
    names = [name for name, info in manifest.variants.items() if info.accuracy] or [manifest.full_variant]
    pictures = manifest.pictures
    files = None
    if pictures is not None:
        decode_s = (pictures.decode_s, pictures.decode_s_per_byte)
        files = FileProfile(
            num_bytes=dict.fromkeys(SPLITS, (USUAL_FILE_BYTES,) * NUM_UNKNOWN_ANSWERS), decode_s=dict.fromkeys(TIERS, decode_s)
        )
    return Profile(
        model=manifest.model,
        model_version=manifest.version,
        scenario="",
        scenario_digest="",
        measured_on=manifest.built_on,
        measured_at="",
        classes=manifest.classes if manifest.answer == CLASS else (),
        exit_ends=manifest.exit_ends,
        models=manifest.models,
        evidence=manifest.evidence,
        variants={name: _variant_profile(manifest, name) for name in names},
        result_bytes=result_bytes(manifest),
        uplink=USUAL_LINK,
        wan=USUAL_LINK,
        overheads=USUAL_OVERHEADS,
        memory_bytes={},
        takes_pictures=pictures is not None,
        files=files,
        machines=dict.fromkeys(TIERS, Machine(full_model_s=manifest.full_reference_s, emulated=False)),
        host_full_model_s=manifest.full_reference_s,
        real_links=("uplink", "wan"),
        speeds=(Speed(),) * 3,
    )


def _variant_profile(manifest: Manifest, variant: str) -> VariantProfile:
    info = manifest.variants[variant]
    only_last = (*(0.0 for _ in manifest.exit_ends[:-1]), 1.0)
    accuracy = {split: info.accuracy.get(split, only_last) for split in SPLITS}
    ranks = np.arange(NUM_UNKNOWN_ANSWERS) + 0.5
    return VariantProfile(
        stage_s=dict.fromkeys(TIERS, info.stage_reference_s),
        head_s=dict.fromkeys(TIERS, info.head_reference_s),
        cut_bytes=plain_bytes(manifest, variant),
        accuracy=accuracy,
        correct={split: write_bits(ranks < NUM_UNKNOWN_ANSWERS * np.array(shares)[:, None]) for split, shares in accuracy.items()},
        leakage=(1.0,) * len(info.cuts),
        reconstruction_ssim=info.reconstruction_ssim,
        size_bytes=info.size_bytes,
    )


def reference_profile(model_dir: Path, picture_codecs: Sequence[str] = ()) -> Profile:
    """The reference profile of a built model, with these codecs if it has pictures with labels.  That takes a few seconds.

    Raises UnknownModel if the folder is damaged.
    """
    engine = Engine(model_dir)
    profile = manifest_profile(engine.manifest)
    if not all(has_labels(model_dir, split) for split in SPLITS):
        return profile
    examples = {split: load_sample(model_dir, split) for split in SPLITS}
    variants = {name: _with_results(info, engine.manifest, model_dir, name) for name, info in profile.variants.items()}
    if profile.files is None:
        return replace(profile, variants=variants)
    tested = _test_codecs(engine, examples[SPLITS[0]], picture_codecs)
    variants = {
        name: replace(info, codecs={codec: one.on(info, max(1, len(profile.models))) for codec, one in tested.items()})
        for name, info in variants.items()
    }
    sizes = {split: _input_bytes(part) for split, part in examples.items()}
    return replace(profile, variants=variants, files=replace(profile.files, num_bytes=sizes))


def _with_results(info: VariantProfile, manifest: Manifest, model_dir: Path, variant: str) -> VariantProfile:
    results = {split: load_sample_results(model_dir, split, variant) for split in SPLITS}
    return replace(
        info,
        accuracy={split: tuple(each.correct.mean(axis=1).tolist()) for split, each in results.items()},
        correct={split: write_bits(each.correct) for split, each in results.items()},
        exit_taken=exits_taken(results, manifest.variants[variant].exit_thresholds),
    )


def exits_taken(results: Mapping[str, ExitResults], thresholds: Sequence[float]) -> dict[str, str]:
    """`VariantProfile.exit_taken` from the results on each split."""
    return {split: "".join(map(str, take_exits(each.entropies, thresholds))) for split, each in results.items() if thresholds}


def _input_bytes(examples: Examples) -> tuple[int, ...]:
    sizes = examples.file_bytes()
    return tuple(sizes.tolist()) if sizes is not None else (examples.inputs(0)[0].nbytes,) * len(examples.labels)


# ---------------------------------------------------------------- codecs for pictures


class _TestedCodec(NamedTuple):
    """A codec on the inputs of the full model.  Times are reference times."""

    num_bytes: int
    encode_s: float
    decode_s: float
    loss: float
    """Share of the right answers that it makes wrong."""

    def on(self, info: VariantProfile, num_cuts: int) -> CodecProfile:
        """The profile for a variant, if each of its exits loses the same share.  The first `num_cuts` cuts have the input."""
        rest = (0.0,) * (len(info.cut_bytes) - num_cuts)
        return CodecProfile(
            cut_bytes=(self.num_bytes,) * num_cuts + info.cut_bytes[num_cuts:],
            encode_s=dict.fromkeys(TIERS, (self.encode_s,) * num_cuts + rest),
            decode_s=dict.fromkeys(TIERS, (self.decode_s,) * num_cuts + rest),
            correct={split: (self._with_loss(exits),) * num_cuts + (exits,) * len(rest) for split, exits in info.correct.items()},
        )

    def _with_loss(self, exits: tuple[str, ...]) -> tuple[str, ...]:
        correct = np.array([read_bits(bits) for bits in exits])
        for row in correct:
            right = np.flatnonzero(row)
            row[right[sample_indices(len(right), math.ceil(self.loss * len(right)))]] = False
        return write_bits(correct)


def _test_codecs(engine: Engine, examples: Examples, codecs: Sequence[str]) -> dict[str, _TestedCodec]:
    """Run the full model on some examples with and without each codec.

    Few examples cannot show that a codec is harmless.  So each codec counts as losing one answer more (Laplace's rule of succession).
    """
    if not codecs:
        return {}
    manifest = engine.manifest
    variant = manifest.full_variant
    kind = kind_of(manifest)
    affordable = int(CODECS_S / (len(codecs) + 1) / max(manifest.full_reference_s, 1e-6))
    chosen = sample_indices(len(examples.labels), min(max(affordable, FEWEST_TESTED), MOST_TESTED)).tolist()
    inputs = [examples.inputs(index) for index in chosen]
    took_s = []

    def num_right(every: Sequence[Sequence[np.ndarray]]) -> int:
        answers = []
        for tensors in every:
            began_s = time.perf_counter()
            answers.append(engine.run(variant, 0, manifest.num_stages, len(manifest.exit_ends) - 1, tensors))
            took_s.append(time.perf_counter() - began_s)
        return sum(kind.is_right(answer, examples.labels[index]) for answer, index in zip(answers, chosen, strict=True))

    plain = num_right(inputs)
    to_reference = manifest.full_reference_s / statistics.median(took_s)
    tested = {}
    for codec in codecs:
        num_lost = max(0, plain - num_right([unpack(pack(tensors, codec)).tensors for tensors in inputs]))
        encode_s, decode_s = (to_reference * time_codec(codec, inputs[:NUM_TIMED])).tolist()
        num_bytes = round(statistics.fmean(work_bytes(manifest, variant, 0, tensors, codec) for tensors in inputs))
        tested[codec] = _TestedCodec(num_bytes, encode_s, decode_s, (num_lost + 1) / (plain + 2))
    return tested
