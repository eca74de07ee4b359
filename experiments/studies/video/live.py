"""Analysis of frames by running nodes: this process crops and scales a frame, then sends it as a request.

There is one request at a time, so latencies include no waiting for other frames.
"""

from __future__ import annotations

import logging
import statistics
import time
import timeit
from pathlib import Path

import msgspec
import numpy as np
from PIL import Image

from drlctl.experiments.studies.video.geometry import Region, cut_out, place
from drlctl.experiments.studies.video.knobs import GOLDEN, FrameView, RegionName
from drlctl.experiments.studies.video.measure import Analysis
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.messages import Decision, Tier
from drlctl.runtime.topology import Topology
from drlctl.runtime.transport.session import Session

log = logging.getLogger(__name__)

DEADLINE_S = 10.0
PREPARE_REPEATS = 15
"""Timings of the crop and scaling; the median counts."""


class Application(msgspec.Struct, frozen=True, kw_only=True):
    """The networks for one camera."""

    grid: tuple[int, int]
    """(rows, columns) of the whole frame."""
    regions: dict[RegionName, Region]
    model_dirs: dict[FrameView, Path]
    """The golden one first, because it sets the speed of emulated tiers."""


class LiveCamera:
    """Sends frames as requests, `camera(view, frame)`, to the device of a topology.  Every network runs as a whole on `tier`."""

    def __init__(self, session: Session, frames: np.ndarray, application: Application, tier: Tier, topology: Topology) -> None:
        manifests = {view: load_manifest(folder) for view, folder in application.model_dirs.items()}
        self._session = session
        self._application = application
        self._frames = [Image.fromarray(frame) for frame in frames]
        self._decisions = {view: _at_tier(manifest, tier) for view, manifest in manifests.items()}
        self._power = topology.compute_power
        slowdown = topology.device.slowdown_for(manifests[GOLDEN.view].full_reference_s)
        self._prepare_s = {view: slowdown * _cut_out_s(self._frames[0], application.regions[view.region], view.scale) for view in manifests}

    def __call__(self, view: FrameView, frame: int) -> Analysis:
        """Analyse one frame.  A failed request has no answer, and its cost counts.  Raises PeerLost."""
        region = self._application.regions[view.region]
        prepare_s = self._prepare_s[view]
        picture = cut_out(self._frames[frame], region, view.scale)
        asked_s = time.perf_counter()
        outcome, outputs = self._session.infer_tensors(view.name, [picture], DEADLINE_S, self._decisions[view])
        waited_s = time.perf_counter() - asked_s
        if not outputs:
            waited_s = max(waited_s, DEADLINE_S)  # as in all results, so that a refusal is not fast
            log.warning("%s at frame %d: %s: %s", view.name, frame, outcome.status, outcome.message)
        return Analysis(
            occupied=place(_occupied(outputs[0], region), region, self._application.grid) if outputs else None,
            energy_joules=outcome.energy_joules + self._power.above_idle_joules(prepare_s),
            uplink_bytes=outcome.link_bytes[0],
            compute_s=prepare_s + sum(outcome.breakdown.compute_s),
            latency_s=prepare_s + waited_s,
        )


def _cut_out_s(frame: Image.Image, region: Region, scale: int) -> float:
    """Time of this host to crop and scale a picture, seconds.  It is measured once for all frames, to leave out the noise of the host."""
    return statistics.median(timeit.repeat(lambda: cut_out(frame, region, scale), number=1, repeat=PREPARE_REPEATS))


def _occupied(scores: np.ndarray, region: Region) -> np.ndarray:
    """Logits of free and occupied, [1, 2, rows, columns] -> bool [rows, columns]; the device has checked their number."""
    free, occupied = scores.reshape(2, region.rows, region.columns)
    return np.asarray(occupied > free)


def _at_tier(manifest: Manifest, tier: Tier) -> Decision:
    end = manifest.num_stages
    cuts = {"device": (end, end), "edge": (0, end), "cloud": (0, 0)}[tier]
    return Decision(model=manifest.model, variant=next(iter(manifest.variants)), cuts=cuts, exit=0)
