"""Measurement of codecs on a model's activations: bytes, time in this process, and accuracy.

`build_reference_profile` (reference.py) calls `profile_codecs` for each variant.
"""

from __future__ import annotations

from collections.abc import Iterator, Mapping, Sequence

import numpy as np

from drlctl.runtime.artifacts.examples import SPLITS, Examples
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.quality import make_prediction_kind
from drlctl.runtime.messages import TIERS, Decision, TensorSpec, Work
from drlctl.runtime.profiling.profile import (
    CodecProfile,
    VariantProfile,
    mark_wrong,
    read_bits,
    write_bits,
)
from drlctl.runtime.transport.codecs import is_for_images, is_for_video, is_lossless
from drlctl.runtime.transport.codecs.payload import IDENTITY, pack, unpack
from drlctl.runtime.transport.frames import count_frame_bytes, seal

TIMED_EXAMPLES = 40
"""Most examples on which bytes and times are measured.

Fewer are used if their tensors would exceed TIMED_BYTES.
"""
TIMED_BYTES = 256 << 20
REPEATS = 3

Tensors = list[np.ndarray]


def profile_codecs(
    engine: Engine,
    examples: Mapping[str, Examples],
    variant: str,
    measured: VariantProfile,
    codecs: Sequence[str],
    *,
    losses: Mapping[str, float],
    of_input: dict[str, tuple[int, np.ndarray]],
) -> dict[str, CodecProfile]:
    """Measure each codec at every cut of a variant. All tiers get the times of this host.

    Args:
        engine: The model's engine.
        examples: The examples of each split.
        variant: The name of the variant.
        measured: The variant's profile without codecs.
        codecs: The codecs to measure.
        losses: For some codecs, the share of the correct predictions that they make wrong. The
            other lossy codecs are tested on every example, at every cut.
        of_input: For each codec, the bytes that it adds at cut 0, and its seconds there. All
            variants share these, and the first fills them in.
    """
    has_files = examples[SPLITS[0]].count_file_bytes() is not None
    measured_cuts = range(engine.manifest.num_stages + 1)
    # Codec -> the cuts at which it is measured. Its other cuts keep their plain size, and take no
    # time.
    cuts = {
        codec: [cut for cut in measured_cuts if _applies(codec, cut, files=has_files)]
        for codec in codecs
    }
    correct = {
        split: _grade_predictions(
            engine, variant, cuts, part, plain=measured.correct[split], losses=losses
        )
        for split, part in examples.items()
    }
    num_timed = min(
        TIMED_EXAMPLES,
        len(examples[SPLITS[0]].labels),
        max(1, TIMED_BYTES // sum(measured.cut_bytes)),
    )
    last = max((cut for found in cuts.values() for cut in found), default=0)

    # timed[example][cut] is the list of that cut's tensors.
    timed = [
        engine.run_to_cuts(variant, examples[SPLITS[0]].inputs(index), last)
        for index in range(num_timed)
    ]
    profiles = {}
    for codec in codecs:
        sizes = np.array(measured.cut_bytes)
        seconds = np.zeros((2, len(measured.cut_bytes)))  # [encode or decode, cut]
        for cut in cuts[codec]:
            known = of_input if cut == 0 else {}
            if codec not in known:
                samples = [activations[cut] for activations in timed]
                mean_bytes = np.mean(
                    [
                        count_work_bytes(engine.manifest, variant, cut, sample, codec)
                        for sample in samples
                    ]
                )
                known[codec] = round(float(mean_bytes)) - sizes[cut], time_codec(codec, samples)
            added_bytes, seconds[:, cut] = known[codec]
            sizes[cut] += added_bytes

        profiles[codec] = CodecProfile(
            cut_bytes=tuple(sizes.tolist()),
            encode_s=dict.fromkeys(TIERS, tuple(seconds[0].tolist())),
            decode_s=dict.fromkeys(TIERS, tuple(seconds[1].tolist())),
            correct={split: found[codec] for split, found in correct.items() if codec in found},
        )
    return profiles


def time_codec(codec: str, samples: Sequence[Tensors]) -> np.ndarray:
    """The seconds to encode and to decode the tensors of one request, float64 [2].

    They are the medians over the samples of each sample's fastest run.
    """
    seconds = np.empty((REPEATS, len(samples), 2))
    for repeat in range(REPEATS):
        for index, sample in enumerate(samples):
            payload = pack(sample, codec)
            seconds[repeat, index] = payload.encode_s, unpack(payload).decode_s
    return np.asarray(np.median(seconds.min(axis=0), axis=0))


def _applies(codec: str, cut: int, *, files: bool) -> bool:
    """Whether the codec changes what is sent at the cut.

    `files`: inputs are image files, which only codecs for images encode anew.
    """
    if is_for_images(codec) or is_for_video(codec):
        return cut == 0
    return cut > 0 or not files


def count_work_bytes(
    manifest: Manifest, variant: str, cut: int, tensors: Tensors, codec: str = IDENTITY
) -> int:
    """Size of a Work message with the tensors of this cut, header included."""
    exit = len(manifest.exit_ends) - 1
    decision = Decision(
        model=manifest.model,
        variant=variant,
        cuts=(cut, manifest.num_stages),
        exit=exit,
        codec=codec,
    )
    work = Work(
        request_id=1 << 30, decision=decision, stage=cut, budget_s=0.1, version=manifest.version
    )
    return count_frame_bytes(seal(work, pack(tensors, codec)))


def count_plain_bytes(manifest: Manifest, variant: str) -> tuple[int, ...]:
    """Size of a Work message without a codec at each cut."""
    return tuple(
        count_work_bytes(manifest, variant, cut, _make_zeros(specs))
        for cut, specs in enumerate(manifest.variants[variant].cuts)
    )


def _make_zeros(specs: Sequence[TensorSpec]) -> Tensors:
    return [np.zeros(spec.shape, dtype=spec.dtype) for spec in specs]


def _grade_predictions(
    engine: Engine,
    variant: str,
    cuts: Mapping[str, Sequence[int]],
    examples: Examples,
    *,
    plain: tuple[str, ...],
    losses: Mapping[str, float],
) -> dict[str, tuple[tuple[str, ...], ...]]:
    """Find which examples are predicted correctly if a cut is sent with a lossy codec.

    The result is indexed by codec, cut and exit. `plain` has the correct predictions without a
    codec. A codec in `losses` is not run: that share of the correct predictions is marked wrong.
    """
    ends = engine.manifest.exit_ends
    kind = make_prediction_kind(engine.manifest)
    lossy = [codec for codec in cuts if not is_lossless(codec)]

    # For each codec, bool [cut, exit, example]. Every cut starts as it is without a codec.
    without_codec = [read_bits(line) for line in plain]
    correct = {codec: np.array([without_codec] * (ends[-1] + 1)) for codec in lossy}
    for codec, loss in losses.items():
        for cut in cuts[codec]:
            mark_wrong(correct[codec][cut], loss)

    tested = [codec for codec in lossy if codec not in losses]
    trials = [(codec, cut) for codec in tested for cut in cuts[codec]]
    last = max((cut for _, cut in trials), default=0)

    def grade_example(index: int) -> None:
        activations = engine.run_to_cuts(variant, examples.inputs(index), last)
        label = examples.labels[index]
        for codec, cut in trials:
            for exit, outputs in _run_with_codec(engine, variant, cut, activations[cut], codec):
                correct[codec][cut, exit, index] = kind.is_correct(outputs, label)

    map_in_threads(grade_example, range(len(examples.labels) if tested else 0))
    return {codec: tuple(map(write_bits, found)) for codec, found in correct.items()}


def _run_with_codec(
    engine: Engine, variant: str, cut: int, tensors: Tensors, codec: str
) -> Iterator[tuple[int, Tensors]]:
    """Pass a cut's tensors through a codec, and yield each later exit with its outputs.

    Nothing is yielded if the codec leaves the tensors unchanged, as it may for integers.
    """
    decoded = unpack(pack(tensors, codec)).tensors
    if all((one == other).all() for one, other in zip(decoded, tensors, strict=True)):
        return

    for exit, end in enumerate(engine.manifest.exit_ends):
        if cut < end:
            yield exit, engine.run(variant, cut, end, exit, decoded)
