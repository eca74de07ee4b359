"""Measurement with requests finds the speeds of made-up hosts and links."""

from __future__ import annotations

import pytest

from drlctl.envs.make import shipped_profile
from drlctl.runtime.messages import TIERS, Breakdown, Decision, Outcome
from drlctl.runtime.profiling.profile import tier_stages
from drlctl.runtime.profiling.requests import RequestSender, rate_of, typical, with_real_times
from drlctl.runtime.progress import silent

PROFILE = shipped_profile("grocery")
END = PROFILE.num_stages
STAGE_S = (0.04, 0.002, 0.001)
FILE_S = (0.02, 0.003, 0.004)
CODEC_S = (0.03, 0.005, 0.006)
RATES_BYTES_PER_S = (2e5, 3e6)


class KnownHosts(RequestSender):
    """Answers with the times above, and 20 ms more on each link. In each series one computation stalls."""

    def __init__(self) -> None:
        self.longest_transfer_s = 0.0

    def send(self, decision: Decision, index: int = 0) -> Outcome:
        stages = [stop - start for _, start, stop in tier_stages(decision.cuts, END)]
        sizes = (round(PROFILE.input_bytes), *PROFILE.variants[decision.variant].cut_bytes[1:END], 0)
        sent = tuple(sizes[cut] for cut in decision.cuts)
        steps = Breakdown(
            compute_s=tuple(number * one_s + (index == 3) for number, one_s in zip(stages, STAGE_S, strict=True)),
            codec_s=FILE_S if decision.codec == "identity" else (FILE_S[0] + CODEC_S[0], *CODEC_S[1:]),
            transfer_s=tuple(0.02 + size / rate for size, rate in zip(sent, RATES_BYTES_PER_S, strict=True)),
        )
        self.longest_transfer_s = max(self.longest_transfer_s, *steps.transfer_s)
        return Outcome(request_id=index, status="ok", breakdown=steps, link_bytes=sent)


def test_stages_codecs_and_links_get_the_times_of_requests() -> None:
    """Each has its own factor, as on a host whose GPU speeds up only the stages. No large cut blocks the slow link."""
    hosts = KnownHosts()
    found = with_real_times(PROFILE, hosts, silent)
    for info in found.variants.values():
        assert [info.whole_s(tier) / END for tier in TIERS] == pytest.approx(STAGE_S)
    webp = found.variants["fp32"].codecs["webp30"]
    assert (webp.encode_s["device"][0], webp.decode_s["edge"][0], webp.decode_s["cloud"][0]) == pytest.approx(CODEC_S)
    assert found.files is not None
    assert [fixed + per_byte * found.input_bytes for fixed, per_byte in found.files.decode_s.values()] == pytest.approx(FILE_S, rel=0.2)
    assert (found.uplink.rate_bytes_per_s, found.wan.rate_bytes_per_s) == pytest.approx(RATES_BYTES_PER_S)
    assert hosts.longest_transfer_s < 1 < max(PROFILE.variants["fp32"].cut_bytes) / RATES_BYTES_PER_S[0]


def test_a_link_too_fast_for_the_messages_gets_a_lower_bound() -> None:
    """Noise can make the larger message the faster one, or faster than a heartbeat."""
    assert rate_of([(1e3, 0.022), (1e4, 0.021)], delay_s=0.01) == pytest.approx(1e7)
    assert rate_of([(1e4, 0.01)], delay_s=0.01) == pytest.approx(1e6)


def test_frequent_pauses_count() -> None:
    """A quota of processor time stops every third request."""
    assert typical([1, 1, 9] * 4) == 3
