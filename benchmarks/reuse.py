"""Time of result-cache look-ups, and error rate of answers that are reused for similar inputs.

The inputs are images of the digits test split, followed by the same images with SYNTHETIC noise, shifts or changes of brightness.
"""

from __future__ import annotations

import time
from collections.abc import Callable, Sequence
from functools import partial
from pathlib import Path

import numpy as np
from scipy.stats import binomtest

from drlctl.runtime.artifacts.examples import load_examples
from drlctl.runtime.inference.cache import CacheConfig, Fingerprint, Question, ResultCache, Sketcher
from drlctl.runtime.inference.cache.fingerprint import payload_digest
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.build import ensure_model
from drlctl.runtime.transport.codecs.payload import pack

BOUNDS = (4, 8, 16, 24, 32, 48, 64)
ASKED = Question(tenant="bench", model="digits-cnn", version="0" * 64, variant="fp32", exit=2)


def main() -> None:
    model = ensure_model("digits-cnn")
    engine = Engine(model)
    sketcher = Sketcher([engine.manifest.input])
    images = load_examples(model, "test").array
    print_look_ups()
    for name, work in (
        ("digest", lambda image: payload_digest(pack([image]))),
        ("digest and sketch", lambda image: fingerprint(image, sketcher)),
        ("full model", lambda image: engine.run("fp32", 0, engine.manifest.num_stages, 2, [image])),
    ):
        print(f"{name:20} {1e6 * median_s(work, list(images)):7.0f} us per image")
    print_errors(engine, sketcher, images, model)


def fingerprint(image: np.ndarray, sketcher: Sketcher) -> Fingerprint:
    return Fingerprint(digest=payload_digest(pack([image])), sketch=sketcher.sketch([image]))


def print_look_ups() -> None:
    rng = np.random.default_rng(0)
    for num_entries in (1_000, 10_000):
        cache = ResultCache(CacheConfig(max_bytes=1 << 30, max_distance=16))
        known, unknown = ([Fingerprint(digest=rng.bytes(32), sketch=rng.bytes(32)) for _ in range(num_entries)] for _ in range(2))
        for key in known:
            cache.store(ASKED, key, [np.zeros((1, 10), dtype=np.float32)], 0.0)
        look_up = partial(look_up_in, cache)
        exact_s, scan_s = median_s(look_up, known[:1000]), median_s(look_up, unknown[:1000])
        print(f"{num_entries:6} entries: exact hit {1e6 * exact_s:5.1f} us, miss after a full scan {1e6 * scan_s:6.1f} us")


def look_up_in(cache: ResultCache, key: Fingerprint) -> None:
    cache.lookup(ASKED, key, 0.0)


def print_errors(engine: Engine, sketcher: Sketcher, images: np.ndarray, model: Path) -> None:
    """Print the error rate of reused answers for each perturbation and each bound on the distance of sketches."""
    print(f"\nfull fp32 model, {len(images)} test images of {model.name}, then the same perturbed; `bits` of 256 may differ")
    print(f"{'perturbation':18}{'bits':>5}{'reused':>9}{'wrong':>7}{'error':>8}{'95 % upper':>12}")
    for name, perturb in PERTURBATIONS.items():
        stream = [*images, *(perturb(image, np.random.default_rng((7, index))) for index, image in enumerate(images))]
        answers = np.array([engine.run("fp32", 0, engine.manifest.num_stages, 2, [image])[0].argmax() for image in stream])
        keys = [fingerprint(image, sketcher) for image in stream]
        for bound in BOUNDS:
            correct = similar_hits(keys, answers, bound)
            num_wrong = correct.count(False)
            error = num_wrong / max(1, len(correct))
            upper = binomtest(num_wrong, len(correct), alternative="less").proportion_ci().high if len(correct) else 1.0
            print(f"{name:18}{bound:5}{len(correct):9}{num_wrong:7}{error:8.3f}{upper:12.3f}")


def similar_hits(keys: Sequence[Fingerprint], answers: np.ndarray, bound: int) -> list[bool]:
    """Look up all inputs in a cache, and store those not found.  Returns for each similar hit whether its answer is the model's."""
    cache, correct = ResultCache(CacheConfig(max_bytes=1 << 30, max_distance=bound)), []
    for key, answer in zip(keys, answers, strict=True):
        hit = cache.lookup(ASKED, key, 0.0)
        if hit is None:
            cache.store(ASKED, key, [answer], 0.0)
        elif hit.kind == "similar":
            correct.append(bool(hit.tensors[0] == answer))
    return correct


def noise(image: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    return np.clip(image + rng.normal(0, 12, image.shape), 0, 255).astype(np.uint8)


def shift(image: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    return np.roll(image, tuple(rng.integers(-2, 3, 2)), axis=(-2, -1))


def brighten(image: np.ndarray, rng: np.random.Generator) -> np.ndarray:
    return np.clip(image * 0.8 + rng.uniform(0, 40), 0, 255).astype(np.uint8)


PERTURBATIONS: dict[str, Callable[[np.ndarray, np.random.Generator], np.ndarray]] = {
    "brightness": brighten,
    "noise, 12 levels": noise,
    "shift, 2 pixels": shift,
}


def median_s(work: Callable[..., object], items: Sequence[object]) -> float:
    seconds = []
    for item in items:
        start_s = time.perf_counter()
        work(item)
        seconds.append(time.perf_counter() - start_s)
    return float(np.median(seconds))


if __name__ == "__main__":
    main()
