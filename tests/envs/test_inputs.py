"""Tests of the simulated inputs: their choice, repetition and perturbation."""

from __future__ import annotations

import hashlib
from typing import get_args

import numpy as np
import pytest
from hypothesis import given
from hypothesis import strategies as st

from drlctl.envs.inputs import (
    BRIGHTNESS_LEVELS,
    NOISE_LEVELS,
    SHIFT_PIXELS,
    InputsConfig,
    PerturbationName,
    draw_examples,
    draw_perturbed,
    perturb,
    perturb_image,
)
from drlctl.envs.workload import WorkloadConfig, draw_requests
from drlctl.runtime.errors import InvalidTensor

IMAGE = np.random.default_rng(0).integers(40, 216, (1, 1, 16, 16)).astype(np.uint8)


@pytest.mark.parametrize(
    ("seed", "digest"),
    [(1, "d8e6eeb1eb3c423e"), (7, "1e6905775f59f150"), (1001, "c11c703e1f8d286b")],
)
def test_the_default_draws_what_it_always_drew(seed: int, digest: str) -> None:
    """The default configuration draws the same episodes in all versions."""
    requests = draw_requests(WorkloadConfig(), seed, 360)
    assert (
        hashlib.sha256(requests.arrival_s.tobytes() + requests.example.tobytes()).hexdigest()[:16]
        == digest
    )
    assert not requests.perturbed.any()


@given(
    st.sampled_from([None, 0.0, 0.8, 3.0]),
    st.sampled_from([1.0, 2.5]),
    st.sampled_from(get_args(PerturbationName)),
    st.integers(0, 2**40),
    st.integers(1, 50),
)
def test_inputs_never_change_the_arrivals(
    exponent: float | None,
    frames: float,
    perturbation: PerturbationName,
    seed: int,
    num_examples: int,
) -> None:
    """The choice of inputs is reproducible and does not change arrival times."""
    inputs = InputsConfig(
        zipf_exponent=exponent,
        frames_per_image=frames,
        perturbation=perturbation,
        perturbed_fraction=0.5,
    )
    config = WorkloadConfig(num_requests=40, inputs=inputs)
    requests, again = (
        draw_requests(config, seed, num_examples),
        draw_requests(config, seed, num_examples),
    )
    np.testing.assert_array_equal(
        requests.arrival_s,
        draw_requests(WorkloadConfig(num_requests=40), seed, num_examples).arrival_s,
    )
    np.testing.assert_array_equal(requests.example, again.example)
    np.testing.assert_array_equal(requests.perturbed, again.perturbed)
    assert requests.example.min() >= 0
    assert requests.example.max() < num_examples


def test_popularity_follows_zipfs_law() -> None:
    """Examples are drawn by Zipf's law, and the seed decides which are popular."""
    config, num_examples, count = InputsConfig(zipf_exponent=0.8), 20, 200_000
    favourites = set()
    for seed in range(5):
        examples = draw_examples(config, np.random.default_rng(seed), count, num_examples)
        shares = np.sort(np.bincount(examples, minlength=num_examples))[::-1] / count
        weights = np.arange(1, num_examples + 1) ** -0.8
        np.testing.assert_allclose(shares, weights / weights.sum(), atol=0.004)
        favourites.add(int(np.bincount(examples).argmax()))
    assert len(favourites) > 1


def test_an_exponent_of_zero_is_uniform() -> None:
    """With exponent 0, all examples are equally likely."""
    examples = draw_examples(InputsConfig(zipf_exponent=0.0), np.random.default_rng(1), 100_000, 10)
    np.testing.assert_allclose(np.bincount(examples) / 100_000, 0.1, atol=0.005)


def test_a_scene_lasts_as_many_requests_as_said() -> None:
    """The mean number of consecutive requests with the same image is as configured."""
    examples = draw_examples(
        InputsConfig(frames_per_image=5.0), np.random.default_rng(2), 100_000, 10_000
    )
    assert 100_000 / (1 + np.count_nonzero(np.diff(examples))) == pytest.approx(5.0, rel=0.03)


def test_the_share_of_perturbed_requests_is_as_said() -> None:
    """The share of perturbed requests is as configured, 0 without a perturbation, and 1 by default
    with one.
    """
    assert draw_perturbed(
        InputsConfig(perturbation="noise", perturbed_fraction=0.3), 1, 100_000
    ).mean() == pytest.approx(0.3, abs=0.01)
    assert draw_perturbed(InputsConfig(perturbation="noise"), 1, 100).all()
    assert not draw_perturbed(InputsConfig(), 1, 100).any()


@pytest.mark.parametrize("name", get_args(PerturbationName))
def test_a_perturbation_keeps_the_kind_of_image(name: PerturbationName) -> None:
    """A perturbation is reproducible, keeps shape and dtype, and does not change its input."""
    before = IMAGE.copy()
    config = InputsConfig(perturbation=name)
    one, same, other = (perturb_image(config, 3, index, IMAGE) for index in (5, 5, 6))
    assert (one.shape, one.dtype) == (IMAGE.shape, IMAGE.dtype)
    np.testing.assert_array_equal(IMAGE, before)
    np.testing.assert_array_equal(one, same)
    assert (one == other).all() == (name == "none")


def test_perturbations_are_as_small_as_they_say() -> None:
    """Each perturbation changes images by as much as its constant allows."""
    rng = np.random.default_rng(4)
    steps = perturb("brightness", IMAGE, rng).astype(int) - IMAGE
    assert np.ptp(steps) <= 1
    assert np.abs(steps).max() <= BRIGHTNESS_LEVELS + 0.5
    levels = perturb("noise", np.full((1, 1, 100, 100), 128, np.uint8), rng).astype(float)
    assert levels.std() == pytest.approx(NOISE_LEVELS, rel=0.05)
    moved = {perturb("shift", IMAGE, rng).tobytes() for _ in range(200)}
    assert IMAGE.tobytes() in moved
    assert len(moved) == (2 * SHIFT_PIXELS + 1) ** 2


def test_what_is_no_image_is_refused() -> None:
    """A tensor that is no uint8 image cannot be perturbed."""
    with pytest.raises(InvalidTensor, match="uint8 images"):
        perturb("noise", np.zeros((1, 8), dtype=np.float32), np.random.default_rng(0))
