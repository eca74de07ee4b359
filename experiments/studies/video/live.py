"""Analysis of frames by running nodes: this process crops and scales a frame, then sends it as a request.

There is one request at a time, so latencies include no waiting for other frames.
"""

from __future__ import annotations

import logging
import statistics
import time
from collections.abc import Callable, Mapping
from pathlib import Path

import msgspec
import numpy as np
from PIL import Image

from drlctl.experiments.studies.video.geometry import Region, cut_out, place
from drlctl.experiments.studies.video.knobs import RegionName, View
from drlctl.experiments.studies.video.measure import Analysis
from drlctl.runtime.artifacts.manifest import Manifest, load_manifest
from drlctl.runtime.energy.model import ComputePower
from drlctl.runtime.errors import SystemFailure
from drlctl.runtime.messages import TIERS, Decision, Tier
from drlctl.runtime.transport.session import Session

log = logging.getLogger(__name__)

DEADLINE_S = 10.0
READY_S = 10.0
PAUSE_S = 0.02
PREPARE_REPEATS = 15
"""Timings of the crop and scaling; the median counts."""


class Application(msgspec.Struct, frozen=True, kw_only=True):
    """The networks for one camera."""

    grid: tuple[int, int]
    """(rows, columns) of the whole frame."""
    regions: dict[RegionName, Region]
    model_dirs: dict[View, Path]
    """The golden one first, because it sets the speed of emulated tiers."""


Decide = Callable[[str], Decision | None]
"""Model -> decision; None leaves the decision to the device's controller."""


class LiveCamera:
    """Sends frames as requests: `camera(view, frame)`.

    `prepare_slowdown`: time of the emulated device to crop and scale a picture, relative to this host.
    """

    def __init__(
        self,
        session: Session,
        frames: np.ndarray,
        application: Application,
        decide: Decide,
        *,
        prepare_slowdown: float = 1.0,
        compute_power: ComputePower | None = None,
    ) -> None:
        self._session, self._regions, self._grid, self._decide = session, application.regions, application.grid, decide
        self._frames = [Image.fromarray(frame) for frame in frames]
        self._slowdown, self._power = prepare_slowdown, compute_power or ComputePower()
        self._prepared_s: dict[View, float] = {}

    def __call__(self, view: View, frame: int) -> Analysis:
        """Analyse one frame.  A failed request has no answer, and its cost counts.  Raises PeerLost."""
        region = self._regions[view.region]
        prepare_s = self._prepare_s(view, region)
        picture = cut_out(self._frames[frame], region, view.scale)
        asked_s = time.perf_counter()
        outcome, scores = self._session.infer_output(view.name, picture, DEADLINE_S, self._decide(view.name))
        if scores is None:
            log.warning("%s at frame %d: %s: %s", view.name, frame, outcome.status, outcome.message)
        return Analysis(
            occupied=None if scores is None else place(_occupied(scores, region), region, self._grid),
            energy_joules=outcome.energy_joules + self._power.above_idle_joules(prepare_s),
            uplink_bytes=outcome.link_bytes[0],
            compute_s=prepare_s + sum(outcome.breakdown.compute_s),
            latency_s=prepare_s + time.perf_counter() - asked_s,
        )

    def _prepare_s(self, view: View, region: Region) -> float:
        """Time of the device to crop and scale a picture, seconds.  It is measured once, to leave out the noise of the host."""
        if view not in self._prepared_s:
            times_s = []
            for _ in range(PREPARE_REPEATS):
                start_s = time.perf_counter()
                cut_out(self._frames[0], region, view.scale)
                times_s.append(time.perf_counter() - start_s)
            self._prepared_s[view] = statistics.median(times_s) * self._slowdown
        return self._prepared_s[view]


def _occupied(scores: np.ndarray, region: Region) -> np.ndarray:
    """Logits of free and occupied, [1, 2, rows, columns] -> bool [rows, columns]; the device has checked their number."""
    free, occupied = scores.reshape(2, region.rows, region.columns)
    return np.asarray(occupied > free)


def at_tier(model_dirs: Mapping[View, Path], tier: Tier) -> Decide:
    """Run every network as a whole on one tier."""
    decisions = {view.name: _at_tier(load_manifest(folder), tier) for view, folder in model_dirs.items()}
    return decisions.__getitem__


def await_tiers(session: Session) -> None:
    """Wait until the device has telemetry of all tiers.  Raises SystemFailure after READY_S."""
    until_s = time.perf_counter() + READY_S
    while len(session.status().telemetry) < len(TIERS):
        if time.perf_counter() > until_s:
            raise SystemFailure(f"the device did not receive telemetry of all {len(TIERS)} tiers within {READY_S:g} s")
        session.receive(PAUSE_S)


def _at_tier(manifest: Manifest, tier: Tier) -> Decision:
    end = manifest.num_stages
    cuts = {"device": (end, end), "edge": (0, end), "cloud": (0, 0)}[tier]
    return Decision(model=manifest.model, variant=next(iter(manifest.variants)), cuts=cuts, exit=0)
