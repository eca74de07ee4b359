"""Measurement of codecs on a model's activations: bytes, time on each tier, and accuracy.

Codecs are timed in this process. Their time on a tier is multiplied by the ratio between the model's stage times there
(`VariantProfile.stage_s`) and the manifest's reference times. On emulated tiers this is exact.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from pathlib import Path

import numpy as np

from drlctl.runtime.artifacts.examples import SPLITS, Examples, load_sample
from drlctl.runtime.artifacts.manifest import Manifest
from drlctl.runtime.host.threads import map_in_threads
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.inference.quality import kind_of
from drlctl.runtime.messages import TIERS, Decision, Result, Span, TensorSpec, Work
from drlctl.runtime.profiling.profile import CodecProfile, VariantProfile, write_bits
from drlctl.runtime.transport.codecs import is_for_pictures, is_lossless
from drlctl.runtime.transport.codecs.payload import IDENTITY, pack, unpack
from drlctl.runtime.transport.frames import num_bytes, seal, to_frames

TIMED_EXAMPLES = 40
"""Number of examples for measurements of bytes and times, if their tensors need at most TIMED_BYTES."""
TIMED_BYTES = 256 << 20
REPEATS = 3

Tensors = list[np.ndarray]


def profile_codecs(
    engine: Engine, model_dir: Path, variant: str, measured: VariantProfile, codecs: Sequence[str]
) -> dict[str, CodecProfile]:
    """Codec -> its measurements at every cut of a variant."""
    examples = {split: load_sample(model_dir, split) for split in SPLITS}
    files = examples[SPLITS[0]].file_bytes() is not None
    every = range(1 if engine.manifest.models else engine.manifest.num_stages + 1)  # the cuts of a task are all alike
    cuts = {codec: [cut for cut in every if _applies(codec, cut, files=files)] for codec in codecs}
    correct = {split: _correct(engine, variant, cuts, part, measured.correct[split]) for split, part in examples.items()}
    num_bytes = sum(sum(tensor.nbytes for tensor in tensors) for tensors in engine.tensors_at_cuts(variant, examples[SPLITS[0]].inputs(0)))
    num_timed = min(TIMED_EXAMPLES, len(examples[SPLITS[0]].labels), max(1, TIMED_BYTES // num_bytes))
    timed = [engine.tensors_at_cuts(variant, examples[SPLITS[0]].inputs(index)) for index in range(num_timed)]
    slower = slower_than_reference(engine, variant, measured)
    inputs = slice(max(1, len(engine.manifest.models)))
    profiles = {}
    for codec in codecs:
        sizes = np.array(measured.cut_bytes)
        seconds = np.zeros((2, len(measured.cut_bytes)))
        for cut in cuts[codec]:
            samples = [activations[cut] for activations in timed]
            sizes[cut] = round(float(np.mean([work_bytes(engine.manifest, variant, cut, sample, codec) for sample in samples])))
            seconds[:, cut] = time_codec(codec, samples)
        sizes[inputs] = sizes[0]
        seconds[:, inputs] = seconds[:, :1]
        profiles[codec] = CodecProfile(
            cut_bytes=tuple(sizes.tolist()),
            encode_s={tier: tuple((slower[tier] * seconds[0]).tolist()) for tier in TIERS},
            decode_s={tier: tuple((slower[tier] * seconds[1]).tolist()) for tier in TIERS},
            correct={split: found[codec] for split, found in correct.items() if codec in found},
        )
    return profiles


def time_codec(codec: str, samples: Sequence[Tensors]) -> np.ndarray:
    """Seconds to encode and to decode the tensors of one request, float64 [2]: medians over the samples of each one's fastest run."""
    seconds = np.empty((REPEATS, len(samples), 2))
    for repeat in range(REPEATS):
        for index, sample in enumerate(samples):
            payload = pack(sample, codec)
            seconds[repeat, index] = payload.encode_s, unpack(payload).decode_s
    return np.asarray(np.median(seconds.min(axis=0), axis=0))


def _applies(codec: str, cut: int, *, files: bool) -> bool:
    """Whether the codec changes what is sent at the cut.  `files`: inputs are picture files, which only codecs for pictures encode anew."""
    return cut == 0 if is_for_pictures(codec) else cut > 0 or not files


def slower_than_reference(engine: Engine, variant: str, measured: VariantProfile) -> dict[str, float]:
    """Tier -> duration of the variant's stages there, relative to the host that built the model."""
    reference_s = sum(engine.manifest.variants[variant].stage_reference_s)
    return {tier: sum(measured.stage_s[tier]) / reference_s for tier in TIERS}


def work_bytes(manifest: Manifest, variant: str, cut: int, tensors: Tensors, codec: str = IDENTITY) -> int:
    """Size of a Work message with the tensors of this cut, header included."""
    exit = len(manifest.exit_ends) - 1
    decision = Decision(model=manifest.model, variant=variant, cuts=(cut, manifest.num_stages), exit=exit, codec=codec)
    work = Work(request_id=1 << 30, decision=decision, stage=cut, budget_s=0.1, version=manifest.version)
    return num_bytes(seal(work, pack(tensors, codec)))


def plain_bytes(manifest: Manifest, variant: str) -> tuple[int, ...]:
    """Size of a Work message without a codec at each cut."""
    return tuple(work_bytes(manifest, variant, cut, _zeros(specs)) for cut, specs in enumerate(manifest.variants[variant].cuts))


def result_bytes(manifest: Manifest) -> int:
    """Size of a Result message."""
    answer = _zeros(next(iter(manifest.variants.values())).outputs[-1])
    return num_bytes(to_frames(Result(request_id=1 << 30, exit=0, spans=(Span(queue_s=0.1),) * 2), answer))


def _zeros(specs: Sequence[TensorSpec]) -> Tensors:
    return [np.zeros(spec.shape, dtype=spec.dtype) for spec in specs]


def _correct(
    engine: Engine, variant: str, cuts: Mapping[str, Sequence[int]], examples: Examples, plain: tuple[str, ...]
) -> dict[str, tuple[tuple[str, ...], ...]]:
    """Lossy codec -> cut -> exit: which examples are right if the tensors of the cut are sent with this codec."""
    ends = engine.manifest.exit_ends
    kind = kind_of(engine.manifest)
    lossy = [codec for codec in cuts if not is_lossless(codec)]
    right = {codec: np.array([[[bit == "1" for bit in line] for line in plain]] * (ends[-1] + 1)) for codec in lossy}
    last = max((cut for codec in lossy for cut in cuts[codec]), default=0)

    def answer_example(index: int) -> None:
        activations = engine.tensors_at_cuts(variant, examples.inputs(index), last)
        for codec in lossy:
            for cut in cuts[codec]:
                decoded = unpack(pack(activations[cut], codec)).tensors
                if all((one == other).all() for one, other in zip(decoded, activations[cut], strict=True)):
                    continue  # the codec left them unchanged, for example integers
                for exit, end in enumerate(ends):
                    if cut < end:
                        right[codec][cut, exit, index] = kind.is_right(engine.run(variant, cut, end, exit, decoded), examples.labels[index])

    map_in_threads(answer_example, range(len(examples.labels) if lossy else 0))
    for found in right.values():
        found[: len(engine.manifest.models)] = found[0]
    return {codec: tuple(write_bits(lines) for lines in found) for codec, found in right.items()}
