"""Tests of the codec `compact` on the request path, in virtual time."""

from __future__ import annotations

import io
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.core import compact_inputs
from drlctl.runtime.core.events import Computed, Run, Send
from drlctl.runtime.messages import Decision, Observation, TensorSpec, Work
from drlctl.runtime.transport.codecs.payload import Payload, pack, unpack
from tests.support.core.exact_site import IN_CLOUD, ON_EDGE, ExactSite
from tests.support.core.video_site import make_image_manifest
from tests.support.faults.machines import Worker
from tests.support.faults.network import CLOUD, DEVICE, EDGE
from tests.support.models.photos import make_photo
from tests.support.models.segmenters import make_segmenter_manifest

MANIFEST = make_image_manifest((1, 3, 96, 96))
COMPACT = replace(ON_EDGE, codec="compact")
NOISE = np.random.default_rng(0).integers(0, 256, (1, 3, 96, 96), np.uint8)


def save(width: int, height: int, kind: str) -> np.ndarray:
    make_photo(width, height).save(file := io.BytesIO(), kind)
    return np.frombuffer(file.getvalue(), np.uint8)


LARGE_FILE, SMALL_FILE = save(400, 300, "PNG"), save(96, 96, "JPEG")


def read_pixels(payload: Payload) -> np.ndarray:
    (tensor,) = unpack(payload).tensors
    return MANIFEST.decode(tensor) if tensor.ndim == 1 else tensor


class EncodingWorker(Worker):
    """A worker that really encodes the input in a job without stages."""

    def _computed(self, run: Run, at_s: float) -> Computed:
        computed = super()._computed(run, at_s)
        if run.stop:
            return computed
        encoded = replace(pack([read_pixels(run.payload)], run.codec), encode_s=0.004)
        return replace(computed, payload=encoded)


class CompactSite(ExactSite):
    """`older` names the tiers that lack the codec."""

    def __init__(self, policy: Any, older: tuple[str, ...] = ()) -> None:
        self.works: list[Send] = []
        specs = {name: {"has_compact": name not in older} for name in self.names}
        super().__init__(policy, manifest=MANIFEST, **specs)

    def start(self, name: str) -> None:
        super().start(name)
        self.processes[name]._worker = EncodingWorker(name, self.rng, MANIFEST)

    def time_message(self, send: Send) -> float:
        if isinstance(send.message, Work):
            self.works.append(send)
        return super().time_message(send)

    def infer(self, tensor: np.ndarray, given: Decision | None = None) -> str:
        """Send a request, and return the codec in its outcome."""
        self.request(tensor=tensor, given=given)
        outcome = self.finish()[-1]
        assert (outcome.status, outcome.losses) == ("ok", "")
        return outcome.decision.codec


def take_any_offer(observation: Observation) -> Decision:
    return COMPACT if observation.offers else ON_EDGE


@pytest.mark.parametrize("plain", [ON_EDGE, IN_CLOUD], ids=["edge", "cloud"])
def test_a_server_gets_the_pixels_that_it_would_have_decoded(plain: Decision) -> None:
    site = CompactSite(replace(plain, codec="compact"))
    assert site.infer(LARGE_FILE) == "compact"
    assert len(site.works) == (1 if plain == ON_EDGE else 2)
    for work in site.works:
        assert work.num_bytes < LARGE_FILE.size / 5
        np.testing.assert_array_equal(read_pixels(work.payload), MANIFEST.decode(LARGE_FILE))


def test_an_offer_has_the_last_size_and_time() -> None:
    site = CompactSite(take_any_offer)
    assert [site.infer(LARGE_FILE) for _ in range(2)] == ["compact"] * 2
    to_edge, to_cloud = site.seen[1].offers
    assert (to_edge.tier, to_cloud.tier) == ("edge", "cloud")
    assert to_edge.num_bytes == pytest.approx(site.works[1].num_bytes, rel=0.02)
    assert to_edge.worker_s == pytest.approx(0.004 * site.device.node.spec.slowdown)


def test_a_small_file_gets_no_offer() -> None:
    assert CompactSite(take_any_offer).infer(SMALL_FILE) == "identity"


def test_after_noise_it_is_offered_again_later() -> None:
    site = CompactSite(take_any_offer)
    assert [site.infer(NOISE) for _ in range(2)] == ["compact", "identity"]
    assert site.infer(LARGE_FILE) == "compact", "files are another kind of input"
    site.wait(compact_inputs.FORGET_S)
    assert site.infer(NOISE) == "compact"


@pytest.mark.parametrize(("older", "offered"), [(EDGE, []), (CLOUD, ["edge"])])
def test_an_older_server_is_never_sent_the_codec(older: str, offered: list[str]) -> None:
    in_cloud = replace(IN_CLOUD, codec="compact")
    site = CompactSite(in_cloud, older=(older,))
    assert site.infer(LARGE_FILE) == site.infer(LARGE_FILE, in_cloud) == "identity"
    assert [offer.tier for offer in site.seen[0].offers] == offered
    assert {(one.payload.codec, one.message.decision.codec) for one in site.works} == {
        ("identity", "identity")
    }


def test_an_edge_forwards_it_to_no_cloud_that_has_become_an_older_one() -> None:
    site = CompactSite(IN_CLOUD)
    cloud = site.processes[EDGE].machine.node.peers.up
    cloud.servers["cloud"] = replace(cloud.servers["cloud"], has_compact=False)
    site.request(tensor=LARGE_FILE, given=replace(IN_CLOUD, codec="compact"))
    (outcome,) = site.finish()
    assert outcome.status == "peer_lost"
    assert "without the codec compact" in outcome.message
    assert len(site.works) == 1
    assert site.started[DEVICE]


@pytest.mark.parametrize(("older", "bytes_per_pixel"), [((), 1), ((EDGE,), 84)])
def test_a_device_expects_logits_from_an_older_server(
    older: tuple[str, ...], bytes_per_pixel: int
) -> None:
    manifest = make_segmenter_manifest(TensorSpec(shape=(1, 21, 32, 64), dtype="float32"))
    specs = {name: {"has_compact": name not in older} for name in ExactSite.names}
    site = ExactSite(ON_EDGE, manifest=manifest, **specs)
    site.processes[EDGE]._worker = Worker(EDGE, site.rng, manifest)  # it sends logits
    site.request(tensor=SMALL_FILE, wants_map=True)

    assert [outcome.status for outcome in site.finish()] == ["ok"]
    assert site.seen[0].response_bytes == pytest.approx(bytes_per_pixel * 32 * 64, abs=300)
    (work,) = site.list_messages(Work)
    assert (work.wants_map, work.wants_objects) == (True, False)
