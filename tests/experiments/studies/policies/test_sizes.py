"""Tests of the figure of accuracy against bytes."""

from __future__ import annotations

import pytest

from drlctl.experiments.studies.policies.figures.sizes import inner_cuts, picture_formats
from tests.envs.profiles import DEVICE_STAGE_S, make_profile, with_files


def test_formats_have_bytes_and_the_devices_time() -> None:
    """The device decodes a picture before it encodes it again, and sends the file as it is without any work."""
    profile = with_files(make_profile())
    files = profile.files
    assert files is not None
    encoded, file = picture_formats(profile, "fp32")
    assert (encoded.name, file.name) == ("webp30", "file")
    assert file.num_bytes == files.mean_bytes("test")
    assert file.device_s == 0
    fixed_s, per_byte_s = files.decode_s["device"]
    assert encoded.device_s == pytest.approx(fixed_s + per_byte_s * file.num_bytes + 0.003)


def test_inner_cuts_cost_the_stages_before_them() -> None:
    """Cut 2 takes the time of stages 0 and 1 on the device."""
    profile = make_profile()
    cuts = inner_cuts(profile, "fp32")
    assert [one.name for one in cuts] == [f"cut {cut}" for cut in range(1, 7)]
    assert cuts[1].device_s == pytest.approx(sum(DEVICE_STAGE_S[:2]))
