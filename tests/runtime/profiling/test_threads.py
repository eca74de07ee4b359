"""Tests of the profile of nodes that have several threads for a request."""

from __future__ import annotations

import pytest

from drlctl.runtime.profiling.profile import Cores, Profile
from drlctl.runtime.profiling.profiler import with_threads
from tests.envs.profiles import make_rich_profile, with_cores, with_files


def test_threads_shorten_the_stages_but_not_the_decoding() -> None:
    """The edge has four cores, and its threads make the stages twice as fast.  On the device they are slower than one."""
    single = with_cores(with_files(make_rich_profile()), Cores(4))
    threaded = with_threads(single, {"device": 0.8, "edge": 2.0})

    def request_s(profile: Profile) -> tuple[float, float]:
        fixed_s, per_byte_s = profile.files.decode_s["edge"]
        return fixed_s + per_byte_s * profile.input_bytes, profile.variants["fp32"].whole_s("edge")

    decode_s, stages_s = request_s(single)
    assert sum(request_s(threaded)) == pytest.approx(decode_s + stages_s / 2)
    assert sum(request_s(threaded)) * threaded.machines["edge"].cores.speedup == pytest.approx(decode_s + stages_s)
    assert threaded.machines["device"] == single.machines["device"]
