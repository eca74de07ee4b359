"""The video codecs of the compiled simulator, as in runtime/core/video and runtime/core/streams.py.

Each device has one camera, and each of its requests is one packet. A hop keeps the chains to its
two tiers. Unlike a node, a device learns at once that an edge has not passed a packet on to the
cloud, so no request is sent twice.
"""

from __future__ import annotations

import math
from collections.abc import MutableSequence

from drlctl.envs.simulation.compiled import hops
from drlctl.envs.simulation.compiled.state import (
    CHAINS_PER_TIER,
    CLOUD,
    EDGE,
    NONE,
    DeviceState,
    Hop,
    SimState,
    SimulatedAttempt,
    SimulatedRequest,
)
from drlctl.runtime.core import packet_sizes as sizes
from drlctl.runtime.media.video_packets import KEPT_FRAMES
from drlctl.runtime.transport.codecs.video import QUANTISERS, VIDEO_CODECS
from drlctl.runtime.transport.frames import HEADER_BYTES

CAMERA = 0
NUM_CODECS = len(VIDEO_CODECS)
"""Codecs are indices into VIDEO_CODECS. The chain after theirs is for overtaken frames."""
_QUANTISERS = (0, *QUANTISERS.values())


def note_frame(sim: SimState, request: SimulatedRequest) -> None:
    """Follow the size of the camera's packets."""
    device = sim.devices[request.node]
    num_bytes = _count_camera_bytes(sim, request.number, request.number)
    if request.number:
        device.camera_bytes = sizes.smooth(device.camera_bytes, num_bytes)
    else:
        device.camera_bytes = num_bytes / sizes.KEY_FACTOR


def write_offers(
    sim: SimState,
    request: SimulatedRequest,
    link_bytes: tuple[float, float],
    offers: MutableSequence[float],
    first_row: int,
) -> None:
    """Write the offered bytes into the rows VIDEO_ROW, counted from `first_row`.

    `link_bytes` are the sendable and the sustainable bytes of `share_start`.
    """
    hop = sim.hops[request.hop]
    device = sim.devices[request.node]
    for place in range(1 if hop.leads_to_cloud else 2):
        tier = CLOUD if hop.leads_to_cloud else EDGE + place
        is_change = device.video_hop == request.hop and device.video_tier != tier
        for codec in range(NUM_CODECS * hops.has_server(hop, tier)):
            num_bytes = sizes.share_start(
                _predict_bytes(sim, request, hop, tier, codec) + HEADER_BYTES,
                _predict_usual_bytes(sim, device, codec) + HEADER_BYTES,
                0.0 if is_change else link_bytes[0],
                link_bytes[1],
            )
            if num_bytes < sim.env.constants.input_bytes:
                offers[first_row + place * NUM_CODECS + codec] = num_bytes


def estimate_bytes(sim: SimState, attempt: SimulatedAttempt) -> int:
    """The size that a device expects of an attempt's Work. An unknown server gets pixels."""
    demand = sim.demands[attempt.path]
    hop = sim.hops[attempt.hop]
    if not hops.has_server(hop, demand.top):
        return sim.env.constants.input_bytes + HEADER_BYTES
    request = sim.requests[attempt.request]
    return round(_predict_bytes(sim, request, hop, demand.top, demand.video_codec) + HEADER_BYTES)


def estimate_usual_bytes(sim: SimState, attempt: SimulatedAttempt) -> int:
    """The size of such an attempt's Work without regard to its chain. An edge knows it."""
    if attempt.tier == EDGE:
        return attempt.video_bytes
    device = sim.devices[attempt.node]
    is_camera = sim.demands[attempt.path].video_codec == CAMERA
    return round(device.camera_bytes if is_camera else device.frame_bytes) + HEADER_BYTES


def advance(sim: SimState, attempt: SimulatedAttempt) -> int:
    """Make an attempt the next message of its chain, and return the true size of its Work."""
    constants = sim.env.constants
    demand = sim.demands[attempt.path]
    hop = sim.hops[attempt.hop]
    if not hops.has_server(hop, demand.top):
        return constants.input_bytes + HEADER_BYTES

    number = sim.requests[attempt.request].number
    chain, restarts = _find_step(sim, number, hop, demand.top, demand.video_codec)
    device = sim.devices[attempt.node]
    if chain % CHAINS_PER_TIER < NUM_CODECS:
        device.video_hop = attempt.hop
        device.video_tier = demand.top

    if demand.video_codec == CAMERA:
        if restarts:
            hop.chain_first[chain] = hop.chain_end[chain] = number - number % constants.key_every
        num_bytes = _count_camera_bytes(sim, hop.chain_end[chain], number)
        hop.chain_end[chain] = max(hop.chain_end[chain], number + 1)
    else:
        gap = 0 if restarts else max(1, number + 1 - hop.chain_end[chain])
        num_bytes = _encode(sim, device, _QUANTISERS[demand.video_codec], gap)
        hop.chain_end[chain] = number + 1

    hop.chain_used_at_s[chain] = sim.env.now_s
    attempt.chain = chain
    return num_bytes + HEADER_BYTES


def end_chain(sim: SimState, attempt: SimulatedAttempt) -> None:
    """The packet of a device's attempt will not reach its decoder."""
    if attempt.chain != NONE:
        sim.hops[attempt.hop].chain_used_at_s[attempt.chain] = -math.inf


def end_chains(hop: Hop) -> None:
    """The server of a hop is lost."""
    for chain in range(2 * CHAINS_PER_TIER):
        hop.chain_used_at_s[chain] = -math.inf


def _encode(sim: SimState, device: DeviceState, qp: int, gap: int) -> int:
    """The true size of a packet, which the device learns. `gap` is 0 for a key frame."""
    constants = sim.env.constants
    true_bytes = sizes.estimate_encoded_bytes(
        constants.encoded_key_bytes, constants.encoded_frame_bytes, qp, gap
    )
    num_bytes = int(true_bytes + 1)

    device.key_bytes, device.frame_bytes = _get_encoded_bytes(sim, device)
    device.encoded_at_s = sim.env.now_s
    scaled_bytes = num_bytes / sizes.scale_to_quantiser(qp)
    if gap:
        usual_bytes = scaled_bytes / sizes.scale_to_gap(gap)
        device.frame_bytes = sizes.smooth(device.frame_bytes, usual_bytes)
    else:
        device.key_bytes = scaled_bytes
    return num_bytes


def _predict_bytes(
    sim: SimState, request: SimulatedRequest, hop: Hop, tier: int, codec: int
) -> float:
    number = request.number
    chain, restarts = _find_step(sim, number, hop, tier, codec)
    if codec == CAMERA:
        key = number - number % sim.env.constants.key_every
        return _count_camera_bytes(sim, key if restarts else hop.chain_end[chain], number)

    key_bytes, frame_bytes = _get_encoded_bytes(sim, sim.devices[request.node])
    gap = 0 if restarts else max(1, number + 1 - hop.chain_end[chain])
    return sizes.estimate_encoded_bytes(key_bytes, frame_bytes, _QUANTISERS[codec], gap)


def _predict_usual_bytes(sim: SimState, device: DeviceState, codec: int) -> float:
    if codec == CAMERA:
        return device.camera_bytes
    return _get_encoded_bytes(sim, device)[1] * sizes.scale_to_quantiser(_QUANTISERS[codec])


def _get_encoded_bytes(sim: SimState, device: DeviceState) -> tuple[float, float]:
    if sim.env.now_s - device.encoded_at_s < sizes.IDLE_S:
        return device.key_bytes, device.frame_bytes
    key_bytes = sizes.KEY_BYTES_PER_PIXEL * (sim.env.constants.input_bytes // 3)
    return key_bytes, key_bytes / sizes.KEY_FACTOR


def _find_step(sim: SimState, number: int, hop: Hop, tier: int, codec: int) -> tuple[int, bool]:
    """The chain of the frame with this number, and whether it begins anew."""
    chain = (tier - EDGE) * CHAINS_PER_TIER + codec
    if codec != CAMERA:
        return chain, not _is_open(sim, hop, chain)

    key = number - number % sim.env.constants.key_every
    for candidate in (chain, chain + NUM_CODECS):
        if not _is_open(sim, hop, candidate) or hop.chain_end[candidate] < key:
            return candidate, True
        num_newer = hop.chain_end[candidate] - number - 1
        if hop.chain_first[candidate] <= key and num_newer < KEPT_FRAMES:
            return candidate, False
    return chain + NUM_CODECS, True


def _is_open(sim: SimState, hop: Hop, chain: int) -> bool:
    return sim.env.now_s - hop.chain_used_at_s[chain] < sizes.IDLE_S


def _count_camera_bytes(sim: SimState, first: int, last: int) -> int:
    """The size of the packets from `first` to `last`, of which only the first may be a key."""
    constants = sim.env.constants
    if first > last:
        return 0
    first_bytes = constants.frame_bytes if first % constants.key_every else constants.key_bytes
    return first_bytes + (last - first) * constants.frame_bytes
