"""Tests of the attack that reconstructs inputs from activations."""

from __future__ import annotations

from pathlib import Path

import numpy as np
import pytest

from drlctl.runtime.errors import InvalidConfig, InvalidInput
from drlctl.runtime.inference.engine import Engine
from drlctl.runtime.models.datasets.digits import load_splits
from drlctl.runtime.models.privacy.leakage import downsample, measure_privacy
from drlctl.runtime.models.privacy.reconstruction import Attacker, AttackSpec
from drlctl.runtime.models.privacy.similarity import nmse

QUICK = AttackSpec(epochs=4, max_images=256, width=8)
EAGER = AttackSpec(epochs=15, learning_rate=1e-2)


@pytest.fixture(scope="module")
def images() -> tuple[np.ndarray, np.ndarray]:
    """The attacker's digits and the attacked ones, 16 x 16, uint8 [N, 1, 16, 16]."""
    splits = load_splits(seed=1)
    own, unseen = (splits[name].images[:, 0, :, ::4, ::4] for name in ("train", "test"))
    return own[:512], unseen[:100]


def attack(
    own: np.ndarray,
    unseen: np.ndarray,
    crossing: list[np.ndarray],
    victims: list[np.ndarray],
    spec: AttackSpec = EAGER,
) -> float:
    """Error (NMSE) on the attacked images."""
    guesses = Attacker(crossing, own / 255, spec).guess(victims)
    assert guesses.shape == unseen.shape
    assert 0 <= guesses.min() <= guesses.max() <= 1
    return nmse(unseen / 255, guesses, (own / 255).mean(axis=0))


@pytest.mark.long
def test_images_are_reconstructed_and_noise_is_not(images: tuple[np.ndarray, np.ndarray]) -> None:
    """The image itself is reconstructed well, and noise no better than by the mean image."""
    own, unseen = images
    rng = np.random.default_rng(0)
    noise = [rng.normal(size=(len(part), 4, 8, 8)).astype(np.float32) for part in (own, unseen)]
    everything = attack(own, unseen, [own], [unseen])
    nothing = attack(own, unseen, noise[:1], noise[1:])
    assert everything < 0.2
    assert nothing > 0.9


@pytest.mark.slow
def test_any_shapes_of_tensors_are_taken(images: tuple[np.ndarray, np.ndarray]) -> None:
    """Activations can have several tensors of any shape and dtype."""
    own, unseen = (part[..., :13, :15] for part in images)
    flat = [part.reshape(len(part), -1).astype(np.float32) for part in (own, unseen)]
    assert (
        attack(own, unseen, [flat[0], own[:, :, ::2, ::2]], [flat[1], unseen[:, :, ::2, ::2]]) < 0.5
    )


@pytest.mark.slow
def test_the_same_seed_gives_the_same_guesses(images: tuple[np.ndarray, np.ndarray]) -> None:
    """The same seed gives the same reconstructions."""
    own, unseen = (part[:64] for part in images)
    one, same = (
        Attacker([own], own / 255, AttackSpec(epochs=1, width=4, seed=3)).guess([unseen])
        for _ in range(2)
    )
    np.testing.assert_array_equal(one, same)


@pytest.mark.slow
def test_a_linear_code_is_inverted_linearly(images: tuple[np.ndarray, np.ndarray]) -> None:
    """A linear mixture of pixels is inverted by ridge regression, also if one of its values is
    constant.
    """
    own, unseen = images
    mixing = np.random.default_rng(0).normal(size=(256, 256))
    mixing[:, 0] = 0
    mixed = [(part.reshape(len(part), -1) @ mixing).astype(np.float32) for part in (own, unseen)]
    attacker = Attacker(mixed[:1], own / 255, AttackSpec(epochs=1, width=4))
    assert attacker.method == "linear"
    assert nmse(unseen / 255, attacker.guess(mixed[1:]), (own / 255).mean(axis=0)) < 0.1


def test_a_convolution_is_inverted_locally(images: tuple[np.ndarray, np.ndarray]) -> None:
    """Feature maps that mix the pixels of each 2x2 block are inverted from few images."""
    own, unseen = (part[:60] for part in images)
    mixing = np.random.default_rng(0).normal(size=(4, 4))
    blocks = (
        part.reshape(-1, 8, 2, 8, 2).transpose(0, 2, 4, 1, 3).reshape(-1, 4, 8, 8)
        for part in (own / 255, unseen / 255)
    )
    mixed = [np.einsum("ij,njhw->nihw", mixing, part).astype(np.float32) for part in blocks]
    attacker = Attacker(mixed[:1], own / 255, AttackSpec(epochs=1, width=4))
    assert attacker.method == "local"
    assert nmse(unseen / 255, attacker.guess(mixed[1:]), (own / 255).mean(axis=0)) < 1e-3


def test_impossible_attacks_are_refused(images: tuple[np.ndarray, np.ndarray]) -> None:
    """Fewer images than a batch are refused."""
    with pytest.raises(InvalidConfig, match="one batch"):
        Attacker([images[0][:5]], images[0][:5] / 255, QUICK)


@pytest.mark.long
@pytest.mark.parametrize("variant", ["fp32", "int8"])
def test_every_cut_is_judged(tiny_cache: Path, variant: str) -> None:
    """Every cut has figures, and those of cut 0 are for the image itself."""
    (directory,) = (path for path in (tiny_cache / "models").iterdir() if path.is_dir())
    splits = load_splits(seed=1)
    own, unseen = splits["train"].images[:256], splits["test"].images[:40]
    cuts = measure_privacy(Engine(directory), variant, own, unseen, QUICK)
    assert [cut.cut for cut in cuts] == [0, 1, 2]
    assert (cuts[0].leakage, cuts[0].nmse, cuts[0].ssim) == (1.0, 0.0, 1.0)
    for cut in cuts[1:]:
        assert 0 < cut.leakage < 1
        assert 0 < cut.nmse < 1.2
        assert -1 <= cut.ssim < 1
        assert cut.guesses.shape == (40, 1, 64, 64)


def test_only_images_are_attacked(tiny_cache: Path) -> None:
    """Inputs that are no images are refused."""
    (directory,) = (path for path in (tiny_cache / "models").iterdir() if path.is_dir())
    images = load_splits(seed=1)["train"].images[:32]
    with pytest.raises(InvalidInput, match="needs a model of images"):
        measure_privacy(Engine(directory), "fp32", np.zeros((8, 1, 100), np.float32), images, QUICK)


def test_large_maps_are_averaged_in_blocks() -> None:
    """Of a photograph, the attack rebuilds a thumbnail. Vectors and small maps stay as they are."""
    photograph = np.arange(2 * 3 * 130 * 129, dtype=np.float32).reshape(2, 3, 130, 129)
    thumbnail = downsample(photograph)
    assert thumbnail.shape == (2, 3, 43, 43)
    assert thumbnail[1, 2, 5, 7] == pytest.approx(photograph[1, 2, 15:18, 21:24].mean())
    assert downsample(np.ones((1, 224, 224, 3))).shape == (1, 224, 56, 3)
    for small in (photograph[:, :, :64, :64], photograph[:, 0, 0]):
        assert downsample(small) is small
