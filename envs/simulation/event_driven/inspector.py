"""Simulated input inspectors, which compute fingerprints and thumbnails.

A node inspects an input to find out whether it can reuse an earlier prediction. The fingerprint is
the key of its cache: a digest for equal inputs, and optionally a sketch for similar ones. The frame
filter compares thumbnails. Durations come from the profile. Sketches and thumbnails come from the
real images, whereas a digest hashes only the input's identity.
"""

from __future__ import annotations

import hashlib

import numpy as np

from drlctl.envs.inputs import perturb_image
from drlctl.envs.simulation.event_driven.constants import SimulationConstants
from drlctl.envs.simulation.event_driven.payload import SimulatedInput, SimulatedPayload
from drlctl.runtime.core.events import Inspect, Inspected
from drlctl.runtime.inference.fingerprint import DIGEST_BYTES, Fingerprint
from drlctl.runtime.inference.thumbnails import make_thumbnail
from drlctl.runtime.messages import Tier
from drlctl.runtime.transport.frames import HEADER_BYTES


class SimulatedInspector:
    """The input inspector of one tier in one episode. Inspections do not wait for each other."""

    def __init__(self, constants: SimulationConstants, tier: Tier, seed: int) -> None:
        self._constants = constants
        self._tier = tier
        self._seed = seed

    def inspect(self, job: Inspect, started_at_s: float) -> Inspected:
        """The result of an inspection that starts at `started_at_s`."""
        payload = job.payload
        assert isinstance(payload, SimulatedPayload), (
            "the inspector got a payload that is not simulated"
        )
        end_s = started_at_s + job.slowdown * self._estimate_s(job, payload)
        needs_image = job.sketcher is not None or job.thumbnail_side
        image = self._make_image(payload.simulated_input) if needs_image else None

        fingerprint = None
        if job.digest:
            sketch = None
            if job.sketcher is not None and image is not None:
                sketch = job.sketcher.sketch([image])
            fingerprint = Fingerprint(digest=_hash_payload(payload), sketch=sketch)

        thumbnail = None
        if job.thumbnail_side and image is not None:
            thumbnail = make_thumbnail(image, job.thumbnail_side)

        return Inspected(
            request_id=job.request_id,
            payload=payload,
            started_at_s=started_at_s,
            finished_at_s=end_s,
            at_s=end_s,
            fingerprint=fingerprint,
            thumbnail=thumbnail,
        )

    def _make_image(self, simulated_input: SimulatedInput) -> np.ndarray:
        """The image of a request, with its perturbation if it has one."""
        assert self._constants.examples is not None, (
            "SimulationConstants loads the examples if inspectors need images"
        )
        image: np.ndarray = self._constants.examples.images[simulated_input.example]
        # `image` is the example's index, or for a perturbed image -1 minus the request's index.
        if simulated_input.image >= 0:
            return image
        request_index = -1 - simulated_input.image
        inputs = self._constants.scenario.workload.inputs
        return perturb_image(inputs, self._seed, request_index, image)

    def _estimate_s(self, job: Inspect, payload: SimulatedPayload) -> float:
        """The profiled duration of an inspection.

        On the device it depends on the type of inspection, and on a server on the payload's size.
        Profiles have no durations for the cloud, so those of the edge are used.
        """
        profile = self._constants.profile
        if self._tier != "device":
            num_bytes = sum(len(frame) for frame in payload.frames) + HEADER_BYTES
            return profile.edge_lookup_s + profile.edge_lookup_s_per_byte * num_bytes

        lookup_s = profile.lookup_s if job.digest else 0.0
        thumbnail_s = profile.thumbnail_s if job.thumbnail_side > 0 else 0.0
        return lookup_s + thumbnail_s


def _hash_payload(payload: SimulatedPayload) -> bytes:
    """A digest that is equal for equal tensors in the same codec.

    Raw inputs are the same for every variant.
    """
    variant = payload.variant if payload.cut else ""
    content = f"{payload.simulated_input.image} {variant} {payload.cut} {payload.codec}"
    return hashlib.blake2b(content.encode(), digest_size=DIGEST_BYTES).digest()
