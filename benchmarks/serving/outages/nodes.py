"""drlctl in a situation: the nodes of a generated site, with the model of a ladder."""

from __future__ import annotations

import random
from functools import cache
from statistics import fmean

import numpy as np
from msgspec.structs import replace

from benchmarks.serving.outages import ladder as ladders
from benchmarks.serving.outages.ladder import FILE, FULL, Ladder, Option, find_decoding_time
from benchmarks.serving.outages.physics import OutagePhysics
from benchmarks.serving.outages.situations import MODEL, Situation
from benchmarks.serving.sites.nodes import SimulatedHost, SiteNodes, load_site_scenario
from benchmarks.serving.sites.spec import ModelSpec
from drlctl.agents.device.model_policy import ModelPolicy
from drlctl.agents.device.pretrained import make_general_policy
from drlctl.runtime.artifacts.losses import Evidence
from drlctl.runtime.artifacts.manifest import (
    ImageInput,
    Manifest,
    SegmentFile,
    VariantInfo,
    name_segment,
)
from drlctl.runtime.core import events
from drlctl.runtime.inference.speed import Timing
from drlctl.runtime.messages import TIERS, Speed, TensorSpec
from drlctl.runtime.profiling.profile import CodecProfile
from drlctl.runtime.profiling.reference import build_manifest_profile
from drlctl.runtime.transport.codecs.payload import Payload, pack
from drlctl.runtime.transport.frames import HEADER_BYTES
from drlctl.runtime.transport.tcp_model import PACKET_BYTES

NUM_CLASSES = 1000
NUM_EXAMPLES = 500
MAX_CHANGED = 2 * NUM_EXAMPLES // 3
"""A build has kept each option, so a site may use it even if it agrees less on other images."""
SPLITS = ("validation", "test")
PIXELS = TensorSpec(shape=(1, 3, 224, 224), dtype="uint8")
DISAGREEING, AGREEING = (pack([row[None]]) for row in np.eye(2, NUM_CLASSES, dtype=np.float32))
IMAGES = ImageInput(
    decode_s=MODEL.reference_s * ladders.DECODING_TIME,
    decode_s_per_byte=MODEL.reference_s * ladders.DECODING_TIME_PER_BYTE,
)


class Image(Payload, frozen=True, kw_only=True):
    """A file or an encoded image."""

    index: int
    """Its place in the ladder's lists."""


@cache
def build_manifest(ladder: Ladder) -> Manifest:
    """A model with one stage. It has no files."""
    file = SegmentFile(path="", sha256="0" * 64, num_bytes=0)
    variants = {
        option.name: VariantInfo(
            cuts=((PIXELS,), (TensorSpec(shape=(1, 512), dtype="float32"),)),
            segments={name_segment(0, 1, 0): file},
            outputs=(AGREEING.specs,),
            stage_reference_s=(option.time * MODEL.reference_s,),
            head_reference_s=(0.0,),
            accuracy=dict.fromkeys(SPLITS, (option.agreement,)),
            size_bytes=10**7,
        )
        for option in (ladder.find(FULL), *ladder.variants)
    }
    evidence = {
        option.name: Evidence(
            techniques=(option.name,),
            num_examples=NUM_EXAMPLES,
            num_changed=min(round(NUM_EXAMPLES * (1 - option.agreement)), MAX_CHANGED),
            saved_time=0.0,
            saved_traffic=0.0,
        )
        for option in (*ladder.variants, *ladder.codecs)
    }
    return Manifest(
        model=MODEL.name,
        classes=tuple(map(str, range(NUM_CLASSES))),
        num_stages=1,
        exit_ends=(1,),
        variants=variants,
        images=IMAGES,
        evidence=evidence,
        dataset="",
        built_on="",
    )


@cache
def build_policy(ladder: Ladder) -> ModelPolicy:
    """The pretrained policy, with a profile that has the ladder's codecs."""
    profile = build_manifest_profile(build_manifest(ladder))
    variants = {
        name: replace(
            info, codecs={each.name: _profile(each, info.cut_bytes[1]) for each in ladder.codecs}
        )
        for name, info in profile.variants.items()
    }
    scenario = load_site_scenario(degrades=True)
    return make_general_policy(replace(profile, variants=variants), scenario)


def _profile(codec: Option, last_bytes: int) -> CodecProfile:
    agrees = ("1" * round(100 * codec.agreement)).ljust(100, "0")
    return CodecProfile(
        cut_bytes=(round(fmean(codec.sizes_bytes)) + HEADER_BYTES, last_bytes),
        encode_s=dict.fromkeys(TIERS, (codec.time * MODEL.reference_s, 0.0)),
        decode_s=dict.fromkeys(TIERS, (IMAGES.decode_s, 0.0)),
        correct=dict.fromkeys(SPLITS, ((agrees,), (agrees,))),
    )


class OutageHost(SimulatedHost):
    """A node that decodes and encodes images, and whose predictions agree as the ladder says."""

    _physics: OutagePhysics

    def _handle_now(self, event: events.Event) -> None:
        # The kernel tells a device that its slow upload makes progress.
        silence_s = self._nodes.scenario.topology.silence_s
        is_device_tick = isinstance(event, events.Tick) and self._name == self._physics.device
        if is_device_tick and self._physics.uplink.is_sending(PACKET_BYTES / silence_s):
            moving = events.ConnectionChanged(source="up", peer=b"edge", change="moving", at_s=0.0)
            super()._handle_now(moving)
        super()._handle_now(event)

    def _measure(self, manifest: Manifest) -> Speed:
        speed = super()._measure(manifest)
        return replace(speed, decoding=speed.slowdown)

    def _find_decoding_time(self, run: events.Run) -> float:
        is_file = run.payload.codec == FILE
        return find_decoding_time(len(run.payload.frames[0]) if is_file else 0)

    def _find_codec_s(self, run: events.Run) -> float:
        situation = self._physics.situation
        encoding_time = situation.ladder.find(run.codec).time if run.exit is None else 0.0
        time = self._find_decoding_time(run) + encoding_time
        return self._processor.draw_s(time * MODEL.reference_s)

    def _time_decoding(self, run: events.Run, took_s: float) -> Timing:
        return Timing(took_s, self._find_decoding_time(run) * MODEL.reference_s)

    def _make_result(self, run: events.Run) -> Payload:
        ladder = self._physics.situation.ladder
        image = run.payload
        assert isinstance(image, Image)
        if run.exit is None:
            content = bytes(ladder.find(run.codec).sizes_bytes[image.index])
            return Image(specs=(PIXELS,), codec=run.codec, frames=(content,), index=image.index)

        # Only audits look at the prediction.
        agreement = ladder.find(run.variant).agreement * ladder.find(image.codec).agreement
        return AGREEING if random.Random(image.index).random() < agreement else DISAGREEING


class OutageNodes(SiteNodes):
    """The device and the edge of a situation."""

    host_class = OutageHost
    physics: OutagePhysics

    def build_manifest(self, model: ModelSpec) -> Manifest:
        return build_manifest(self.physics.situation.ladder)

    def build_policy(self, model: ModelSpec) -> ModelPolicy:
        return build_policy(self.physics.situation.ladder)

    def make_input(self, index: int) -> Payload:
        image = self.physics.images[index]
        num_bytes = self.physics.situation.ladder.file_bytes[image]
        spec = TensorSpec(shape=(num_bytes,), dtype="uint8")
        return Image(specs=(spec,), frames=(bytes(num_bytes),), index=image)


def play_drlctl(situation: Situation, seed: int) -> OutagePhysics:
    physics = OutagePhysics(situation, seed)
    nodes = OutageNodes(physics)
    physics.run(nodes.submit)
    for outcome in nodes.outcomes:
        physics.options[outcome.request_id] = outcome.losses or FILE
    return physics
