"""Tests of the video codecs, from a reader's frames to the input of a server's model."""

from __future__ import annotations

import random
from fractions import Fraction
from pathlib import Path
from typing import Any

import numpy as np
import pytest
from msgspec.structs import replace

from drlctl.runtime.core import streams
from drlctl.runtime.core.packet_sizes import share_start
from drlctl.runtime.media import video_image, video_packets
from drlctl.runtime.media.video import VideoFrame, read_frames
from drlctl.runtime.messages import Cancel, Decision, Observation
from drlctl.runtime.node.workers import video_coder
from drlctl.runtime.node.workers.video_coder import VideoCoder
from drlctl.site.site_config import read_limits
from tests.support.core.exact_site import IN_CLOUD, ON_DEVICE, ON_EDGE
from tests.support.core.video_site import VideoSite, make_image_manifest, write_clip
from tests.support.faults.network import CLOUD, DEVICE, EDGE

CAMERA = replace(ON_EDGE, codec="camera")
H264 = replace(ON_EDGE, codec="h264-24")
LOSS = {CAMERA: 0.0, H264: 6.5}
"""The most levels by which each codec changes the generated clips, on average.

The next frame differs by about 14.
"""
each_codec = pytest.mark.parametrize("decision", [CAMERA, H264], ids=["camera", "h264"])


@pytest.fixture(scope="module")
def frames(tmp_path_factory: pytest.TempPathFactory) -> list[VideoFrame]:
    """24 frames with a key frame in every 8, and no B-frames."""
    path = tmp_path_factory.mktemp("video") / "gate.mp4"
    return list(read_frames(write_clip(path, g="8", bf="0", sc_threshold="0")))


def use_camera_if_offered(observation: Observation) -> Decision:
    return CAMERA if any(offer.codec == "camera" for offer in observation.offers) else ON_EDGE


def list_codecs(site: VideoSite) -> list[str]:
    outcomes = site.finish()
    assert [outcome.status for outcome in outcomes] == ["ok"] * len(site.sent)
    return [outcome.decision.codec for outcome in outcomes]


CLIPS: dict[str, tuple[str, dict[str, Any]]] = {
    "b-frames.mp4": ("libx264", {"g": "10", "bf": "3", "b_strategy": "0"}),
    "open-gop.ts": ("libx264", {"x264-params": "keyint=10:bframes=3:b-adapt=0:open-gop=1"}),
    "one-gop.mkv": ("libx264", {"g": "1000"}),
    "raw.h264": ("libx264", {"g": "10"}),
    "h265.mp4": ("libx265", {"x265-params": "keyint=10:log-level=none:pools=none"}),
    "mpeg4.avi": ("mpeg4", {"g": "10", "bf": "2"}),
    "divx3.avi": ("msmpeg4", {}),
    "mjpeg.avi": ("mjpeg", {"settings": {"pix_fmt": "yuvj420p"}}),
    "vp9.webm": ("libvpx-vp9", {"deadline": "realtime"}),
    "turned.mp4": ("libx264", {"rotation": 90}),
    "stretched.mp4": ("libx264", {"settings": {"sample_aspect_ratio": Fraction(4, 3)}}),
    "full-range.mkv": ("mpeg4", {"settings": {"color_range": 2, "colorspace": 1}}),
}


@pytest.mark.parametrize("name", CLIPS)
def test_a_server_gets_the_very_input_from_the_sources_packets(name: str, tmp_path: Path) -> None:
    encoder, options = CLIPS[name]
    clip = list(read_frames(write_clip(tmp_path / name, encoder, **options)))
    site = VideoSite(CAMERA)
    site.play(clip)

    assert list_codecs(site) == ["camera"] * 24
    assert site.find_largest_error() == 0
    assert site.list_starts() == [0]
    sent_bytes = sum(len(send.payload.frames[0]) for send in site.works)
    assert sent_bytes <= (tmp_path / name).stat().st_size
    assert [outcome.losses for outcome in site.finish()] == [""] * 24


@pytest.mark.parametrize("name", ["b-frames.mp4", "open-gop.ts", "h265.mp4", "mpeg4.avi"])
def test_frames_may_be_skipped_and_overtake_each_other(name: str, tmp_path: Path) -> None:
    encoder, options = CLIPS[name]
    clip = list(read_frames(write_clip(tmp_path / name, encoder, count=48, **options)))
    rng = random.Random(1)
    chosen = sorted(rng.sample(clip, 30), key=lambda frame: frame.number + rng.uniform(0, 9))
    site = VideoSite(CAMERA)
    for frame in chosen:
        site.send_frame(frame)

    assert list_codecs(site) == ["camera"] * 30
    assert site.find_largest_error() == 0


@pytest.mark.parametrize("shape", [(1, 3, 47, 65), (1, 1, 32, 32)], ids=["odd", "grey"])
@each_codec
def test_any_input_size_works(
    decision: Decision, shape: tuple[int, ...], frames: list[VideoFrame]
) -> None:
    site = VideoSite(decision, manifest=make_image_manifest(shape))
    site.play(frames[:3])

    assert list_codecs(site) == [decision.codec] * 3
    assert site.find_largest_error() <= LOSS[decision]


def test_h264_encodes_only_what_is_sent_and_says_that_it_is_lossy(frames: list[VideoFrame]) -> None:
    site = VideoSite(ON_DEVICE)
    for frame in frames[:12]:
        site.play([frame], decision=H264 if frame.number % 3 == 0 else ON_DEVICE)

    headers = [send.payload.headers[0].parameters for send in site.works]
    assert [header.first for header in headers] == [0, 1, 2, 3]
    assert site.list_starts() == [0]
    assert 0 < site.find_largest_error() <= LOSS[H264]
    assert site.finish()[0].losses == "h264-24"


@each_codec
def test_streams_do_not_mix(decision: Decision, frames: list[VideoFrame]) -> None:
    site = VideoSite(decision)
    for one, other in zip(frames[:6], frames[16:], strict=False):
        site.send_frame(one, "gate")
        site.send_frame(other, "yard")

    assert list_codecs(site) == [decision.codec] * 12
    assert site.list_starts() == [0, 1]
    assert site.find_largest_error() <= LOSS[decision]


@each_codec
def test_a_lost_packet_is_noticed_and_loses_no_other_request(
    decision: Decision, frames: list[VideoFrame]
) -> None:
    site = VideoSite(decision)
    site.play(frames[:2])
    site.cut = {frozenset({DEVICE, EDGE})}
    lost = site.send_frame(frames[2])
    site.wait(0.01)
    site.cut = set()
    site.tell(Cancel(request_id=lost))
    del site.inputs[lost], site.sent[lost]
    site.sent[-1] = site.sent[0]  # so that the id is not used again
    for frame in frames[3:7]:
        site.send_frame(frame)

    assert [outcome.status for outcome in site.finish()] == ["ok"] * 6
    assert site.device.node.counters["video_gap"] >= 1
    assert site.list_starts() == [0, 3]
    assert site.find_largest_error() <= LOSS[decision]


@pytest.mark.parametrize("tier", [DEVICE, EDGE])
@each_codec
def test_a_new_worker_process_costs_one_key_frame(
    decision: Decision, tier: str, frames: list[VideoFrame]
) -> None:
    site = VideoSite(decision)
    site.play(frames[:3])
    site.workers[tier].coder = VideoCoder()
    site.play(frames[3:6])

    assert list_codecs(site) == [decision.codec] * 6
    assert site.list_starts() == ([0] if (decision, tier) == (CAMERA, DEVICE) else [0, 3])
    assert site.find_largest_error() <= LOSS[decision]


@each_codec
def test_a_server_that_was_lost_gets_a_key_frame_at_once(
    decision: Decision, frames: list[VideoFrame]
) -> None:
    site = VideoSite(decision)
    site.play(frames[:3])
    site.kill(EDGE)
    site.wait(2.0)
    site.start(EDGE)
    site.wait(2.0)
    site.play(frames[3:6])

    assert list_codecs(site) == [decision.codec] * 6
    assert site.list_starts() == [0, 3]
    assert not site.device.node.counters["video_gap"]


@each_codec
def test_a_cancelled_request_is_decoded_all_the_same(
    decision: Decision, frames: list[VideoFrame]
) -> None:
    site = VideoSite(decision)
    site.play(frames[:1])
    cancelled = site.send_frame(frames[1])
    site.clock.run(site.clock.now_s + (0.0011 if decision == H264 else 0.0))
    site.tell(Cancel(request_id=cancelled))
    site.play(frames[2:4])

    assert len(site.works) == 4
    assert site.list_starts() == [0]


@each_codec
def test_an_edge_without_pyav_passes_packets_on_to_its_cloud(
    decision: Decision, frames: list[VideoFrame]
) -> None:
    site = VideoSite(replace(IN_CLOUD, codec=decision.codec), without=(EDGE,))
    site.play(frames[:3])
    site.workers[CLOUD].coder = VideoCoder()
    site.play(frames[3:6])

    assert list_codecs(site) == [decision.codec] * 6
    assert site.find_largest_error() <= LOSS[decision]
    assert {offer.tier for offer in site.seen[-1].offers} == {"cloud"}
    assert site.finish()[-1].link_bytes[1] < site.inputs[0].nbytes / 4


@each_codec
def test_servers_without_pyav_get_plain_inputs(
    decision: Decision, frames: list[VideoFrame]
) -> None:
    site = VideoSite(decision, without=(EDGE, CLOUD))
    site.play(frames[:2])

    assert list_codecs(site) == ["identity"] * 2
    assert not site.seen[-1].offers


def test_a_new_resolution_begins_a_new_chain(tmp_path: Path) -> None:
    sizes = [(96, 64), (160, 96)]
    parts = [write_clip(tmp_path / f"{size[0]}.h264", count=5, size=size, bf="0") for size in sizes]
    (tmp_path / "both.h264").write_bytes(b"".join(Path(part).read_bytes() for part in parts))
    site = VideoSite(CAMERA)
    site.play(list(read_frames(str(tmp_path / "both.h264"))))

    assert list_codecs(site) == ["camera"] * 10
    assert site.list_starts() == [0, 5]
    assert site.find_largest_error() == 0


def test_a_chain_outlasts_a_key_frame_that_is_too_long_ago(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(video_packets, "MAX_PACKETS", 6)
    clip = list(read_frames(write_clip(tmp_path / "long.mp4", count=14, g="1000", bf="0")))
    site = VideoSite(use_camera_if_offered)
    site.play(clip[:12])
    site.play(clip[12:], stream="late")

    assert list_codecs(site) == ["camera"] * 12 + ["identity"] * 2
    assert site.find_largest_error() == 0


def test_damaged_frames_go_as_pixels_until_the_next_key_frame(tmp_path: Path) -> None:
    path = Path(write_clip(tmp_path / "a.h264", g="8", bf="0", sc_threshold="0", crf="10"))
    whole = list(read_frames(str(path)))
    damaged = whole[10].coded.packets[-1]
    path.write_bytes(path.read_bytes().replace(damaged, damaged[: len(damaged) // 2]))
    site = VideoSite(use_camera_if_offered)
    site.play(list(read_frames(str(path))))

    assert list_codecs(site) == ["camera"] * 10 + ["identity"] * 6 + ["camera"] * 8
    assert site.find_largest_error() == 0


def test_a_server_that_arrives_at_other_pixels_gets_plain_inputs_and_rare_trials(
    frames: list[VideoFrame], monkeypatch: pytest.MonkeyPatch
) -> None:
    fit_pixels = video_coder.fit_pixels
    monkeypatch.setattr(video_coder, "fit_pixels", lambda *args: fit_pixels(*args) ^ np.uint8(1))
    site = VideoSite(use_camera_if_offered)
    for frame in frames:
        site.play([frame])
        site.wait(0.2)

    assert list_codecs(site) == ["identity"] * 24
    assert site.find_largest_error() == 0
    assert site.device.node.counters["video_unusable"] == 3  # after 0, 1 and 3 s


def test_a_server_repeats_the_conversion_of_another_architecture(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    with monkeypatch.context() as patch:
        patch.setattr(video_image, "IS_PORTABLE", not video_image.IS_PORTABLE)
        clip = list(read_frames(write_clip(tmp_path / "arm.mp4", count=3)))
    site = VideoSite(CAMERA)
    site.play(clip)

    assert list_codecs(site) == ["camera"] * 3
    assert site.find_largest_error() == 0


def test_the_packets_of_a_private_frame_never_leave_with_a_later_one(
    frames: list[VideoFrame],
) -> None:
    site = VideoSite(use_camera_if_offered)
    site.play(frames[:2])
    site.play(frames[2:3], max_similarity=0.9, decision=ON_DEVICE)
    site.play(frames[3:6])
    site.play(frames[6:10], decision=CAMERA)

    assert list_codecs(site) == ["camera"] * 2 + ["identity"] * 6 + ["camera"] * 2
    private = frames[2].coded.packets[-1]
    assert not any(private in bytes(send.payload.frames[0]) for send in site.works)


@each_codec
def test_a_privacy_limit_forbids_both_codecs(decision: Decision, frames: list[VideoFrame]) -> None:
    site = VideoSite(decision)
    site.play(frames[:1], max_similarity=0.99)
    site.play(frames[1:2], max_similarity=0.99, decision=decision)

    assert [outcome.status for outcome in site.finish()] == ["ok", "bad_input"]
    assert not site.works


@pytest.mark.parametrize(
    ("codecs", "used"), [('["jpeg75"]', "identity"), ('["jpeg75", "camera"]', "camera")]
)
def test_a_list_of_codecs_without_camera_forbids_it(
    codecs: str, used: str, frames: list[VideoFrame]
) -> None:
    site = VideoSite(use_camera_if_offered)
    site.device.node.limits = read_limits(f"codecs = {codecs}")
    site.play(frames[:2])
    site.play(frames[2:3], decision=CAMERA)

    assert list_codecs(site) == [used] * 3


@pytest.mark.parametrize(
    "change",
    [{"decoder": "libdav1d"}, {"width": 1 << 14, "height": 1 << 14}, {"width": 0, "height": 0}],
    ids=["another decoder", "too many pixels", "more pixels than declared"],
)
def test_a_server_refuses_a_track(change: dict[str, Any], tmp_path: Path) -> None:
    (frame,) = read_frames(write_clip(tmp_path / "a.mp4", count=1, size=(320, 240)))
    coded = frame.coded._replace(track=replace(frame.coded.track, **change))
    site = VideoSite(CAMERA)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("drlctl.runtime.core.video.sender.MAX_CATCH_UP_S", 100.0)
        site.play([frame._replace(coded=coded)])

    assert list_codecs(site) == ["identity"]
    assert site.processes[EDGE].machine.node.counters["video_unusable"] == 1


def test_running_chains_keep_their_decoders_and_idle_ones_are_freed(
    frames: list[VideoFrame], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(video_coder, "MAX_CHAINS", 2)
    monkeypatch.setattr(video_coder, "SPARE_AFTER_S", 1e6)
    site = VideoSite(CAMERA)
    for stream in "abcab":
        site.play(frames[:1], stream=stream)
    site.workers[EDGE].coder.free_idle(np.inf)
    site.wait(2.0)
    site.play(frames[:1], stream="c")

    assert list_codecs(site) == ["camera", "camera", "identity", "camera", "camera", "camera"]


def test_a_device_that_has_dropped_a_stream_goes_on_at_its_next_key_frame(
    frames: list[VideoFrame], monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr(streams, "MAX_STREAMS", 1)
    site = VideoSite(use_camera_if_offered)
    site.play(frames[:1])
    site.play(frames[:1], stream="yard")
    site.play(frames[6:10])

    assert list_codecs(site) == ["camera"] * 2 + ["identity"] * 2 + ["camera"] * 2
    assert site.find_largest_error() == 0


def test_a_video_codec_needs_a_stream_and_one_server(frames: list[VideoFrame]) -> None:
    site = VideoSite(ON_DEVICE)
    site.play([frames[0]._replace(coded=None)], stream="", decision=H264)
    site.play(frames[:1], decision=replace(CAMERA, cuts=(0, 2)))

    no_stream, partitioned = site.finish()
    assert "is for the frames of a video" in no_stream.message
    assert "must be d0-e3 or d0-e0" in partitioned.message


def test_offers_follow_the_last_packets(frames: list[VideoFrame]) -> None:
    site = VideoSite(H264)
    site.play(frames[:20])

    (offer,) = [
        one for one in site.seen[-1].offers if (one.codec, one.tier) == (H264.codec, "edge")
    ]
    assert offer.num_bytes == pytest.approx(site.finish()[-1].link_bytes[0], rel=0.4)


def test_a_start_is_shared_only_if_it_is_on_time_and_the_link_keeps_up() -> None:
    assert share_start(11_000, 1_000, 50_000, 5_000) == 2_000
    assert share_start(11_000, 1_000, 10_000, 5_000) == 11_000
    assert share_start(11_000, 1_000, 50_000, 900) == 11_000
    assert share_start(500, 1_000, 50_000, 5_000) == 500
    assert share_start(500, 1_000, 50_000, 900) == 1_000
