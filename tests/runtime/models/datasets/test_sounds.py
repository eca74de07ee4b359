"""Tests of sound files: reading them, and adding a network for them."""

from __future__ import annotations

import io
import os
import struct
import uuid
from pathlib import Path

import numpy as np
import pytest
import torch
from scipy.io import wavfile
from torch import nn

from drlctl.runtime.artifacts.manifest import load_manifest
from drlctl.runtime.errors import InvalidConfig, InvalidDataset, OutOfMemory
from drlctl.runtime.models.added.spec import add_spec
from drlctl.runtime.models.build import build_spec
from drlctl.runtime.models.datasets.sounds import fit_samples, read_samples
from drlctl.runtime.models.spec.options import ModelOptions
from drlctl.runtime.models.spec.settings import Settings
from tests.support.models.sounds import RATE_HZ, save_sound

FACTORY = f"{__name__}:Loudness"


def read_sound(
    file: Path, shape: tuple[int, ...], rate_hz: int, *, standardise: bool = False
) -> np.ndarray:
    return fit_samples(read_samples(file, rate_hz), shape, standardise=standardise)


class Loudness(nn.Module):
    """Classes loud and quiet, from the mean magnitude of the samples."""

    def __init__(self) -> None:
        super().__init__()
        self.last = nn.Linear(1, 2)
        self.last.weight.data = torch.tensor([[1.0], [-1.0]])
        self.last.bias.data = torch.tensor([-0.2, 0.2])

    def forward(self, sound: torch.Tensor) -> torch.Tensor:
        """float32 [N, 1, T] -> logits [N, 2]"""
        logits: torch.Tensor = self.last(torch.relu(torch.abs(sound)).mean(2))
        return logits


def test_channels_are_averaged_and_the_length_fits(tmp_path: Path) -> None:
    """Short sounds are followed by zeros, and long ones are cut."""
    path = save_sound(tmp_path / "a.wav", np.array([[0, 16384], [-32768, -32768], [8192, 8192]]))
    np.testing.assert_array_equal(read_sound(path, (1, 1, 5), RATE_HZ), [[[0.25, -1, 0.25, 0, 0]]])
    np.testing.assert_array_equal(read_sound(path, (1, 2), RATE_HZ), [[0.25, -1]])


@pytest.mark.parametrize(
    "values",
    [np.uint8([128, 192, 0]), np.int32([0, 1 << 30, -(1 << 31)]), np.float32([0, 0.5, -1])],
    ids=str,
)
def test_samples_of_every_size_are_read(values: np.ndarray, tmp_path: Path) -> None:
    """Integers of 8 and 32 bits and floats are all in -1..1."""
    wavfile.write(tmp_path / "a.wav", RATE_HZ, values)
    np.testing.assert_array_equal(read_sound(tmp_path / "a.wav", (3,), RATE_HZ), [0, 0.5, -1])


def test_the_extensible_header_is_read(tmp_path: Path) -> None:
    """Microphone arrays write it.

    Source of its layout: WAVEFORMATEXTENSIBLE in Microsoft's documentation.
    """
    pcm = uuid.UUID("00000001-0000-0010-8000-00aa00389b71").bytes_le
    layout = struct.pack("<HHIIHHHHI", 0xFFFE, 2, RATE_HZ, 4 * RATE_HZ, 4, 16, 22, 16, 3) + pcm
    chunks = b"".join(
        name + struct.pack("<I", len(data)) + data
        for name, data in ((b"fmt ", layout), (b"data", b"\x00\x40" * 4))
    )
    (tmp_path / "a.wav").write_bytes(
        b"RIFF" + struct.pack("<I", 4 + len(chunks)) + b"WAVE" + chunks
    )
    np.testing.assert_array_equal(read_sound(tmp_path / "a.wav", (2,), RATE_HZ), [0.5, 0.5])


def test_a_sound_is_standardised_before_it_is_padded(tmp_path: Path) -> None:
    """The zeros do not count for mean and variance."""
    path = save_sound(tmp_path / "a.wav", np.array([[0], [16384]]))
    np.testing.assert_allclose(
        read_sound(path, (3,), RATE_HZ, standardise=True), [-1, 1, 0], atol=1e-5
    )


@pytest.mark.parametrize("rate_hz", [4000, 11_025, 44_100, 48_000])
def test_another_rate_is_resampled(tmp_path: Path, rate_hz: int) -> None:
    """A tone of 440 Hz stays. One of 5 kHz, which 8 kHz cannot carry, leaves no alias."""
    times_s = np.arange(rate_hz) / rate_hz
    high = 0.3 * np.sin(2 * np.pi * 5000 * times_s) * (rate_hz > 10_000)
    wavfile.write(tmp_path / "a.wav", rate_hz, 0.5 * np.sin(2 * np.pi * 440 * times_s) + high)
    samples = read_samples(tmp_path / "a.wav", 8000)
    expected = 0.5 * np.sin(2 * np.pi * 440 * np.arange(8000) / 8000)
    np.testing.assert_allclose(samples[100:-100], expected[100:-100], atol=0.005)


def test_other_files_are_refused(tmp_path: Path) -> None:
    with pytest.raises(InvalidDataset, match="has 1 samples per second, expected 1000 to 768000"):
        read_sound(save_sound(tmp_path / "a.wav", np.zeros((4, 1)), 1), (1, 4), RATE_HZ)
    (tmp_path / "c.wav").write_bytes(b"RIFF")
    with pytest.raises(InvalidDataset, match=r"c\.wav is not a readable audio file"):
        read_sound(tmp_path / "c.wav", (1, 4), RATE_HZ)


@pytest.mark.slow
def test_a_network_for_sounds_is_added(tmp_path: Path) -> None:
    """Classes are folders, as for images."""
    rng = np.random.default_rng(0)
    for name, level in {"loud": 20000, "quiet": 2000}.items():
        for number in range(12):
            save_sound(
                tmp_path / "sounds" / name / f"{number}.wav",
                rng.integers(-level, level, (300 + number, 1)),
            )

    data = str(tmp_path / "sounds")
    with pytest.raises(InvalidConfig, match=r"not know the sampling rate .* 0.wav has 8kHz"):
        add_spec(FACTORY, ModelOptions(data=data, shape=(1, 1, 256)))

    rate = Settings(preprocess="8kHz")
    manifest = load_manifest(
        build_spec(
            add_spec(FACTORY, ModelOptions(data=data, shape=(1, 1, 256), settings=rate)), tmp_path
        )
    )
    assert (manifest.classes, manifest.sampling_rate_hz) == (("loud", "quiet"), RATE_HZ)
    assert manifest.variants["fp32"].accuracy["test"] == (1.0,)
    unlabelled = load_manifest(
        build_spec(
            add_spec(FACTORY, ModelOptions(samples=data, shape=(1, 1, 256), settings=rate)),
            tmp_path,
        )
    )
    assert unlabelled.variants["fp32"].accuracy["test"] == (1.0,)
    with pytest.raises(InvalidConfig, match="or 1x16000 for sounds"):
        add_spec(FACTORY, ModelOptions(data=data))

    with pytest.raises(InvalidConfig, match=r"one input of float32, like \[1, T\], got int64"):
        add_spec(FACTORY, ModelOptions(data=data, shape=(1, 256), dtype="int64"))
    with pytest.raises(InvalidConfig, match=r"got float32\[1, 80, 300\]; give others as arrays"):
        add_spec(FACTORY, ModelOptions(data=data, shape=(1, 80, 300)))


def test_a_small_machine_refuses_a_long_sound(monkeypatch: pytest.MonkeyPatch) -> None:
    wavfile.write(file := io.BytesIO(), 8000, np.zeros(3_000_000, np.uint8))
    monkeypatch.setattr("drlctl.runtime.host.limits.read_free_memory_bytes", lambda: 50e6)
    with pytest.raises(OutOfMemory, match="needs 48 MB"):
        read_samples(file.getvalue(), 8000)


def test_too_large_a_file_is_refused_unread(tmp_path: Path) -> None:
    wavfile.write(path := tmp_path / "day.wav", 8000, np.zeros(8, np.int16))
    os.truncate(path, 257 << 20)
    with pytest.raises(InvalidDataset, match=r"day\.wav.*more than 256 MiB"):
        read_samples(path, 8000)
