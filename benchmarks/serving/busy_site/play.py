"""Plays a situation.

It sends each request at its time without waiting for responses, changes the link, and causes the
faults.
"""

from __future__ import annotations

import asyncio
import json
import math
import signal
from collections.abc import Callable, Iterator, Sequence
from functools import partial
from typing import Any

import aiohttp
import msgspec
import numpy as np
import psutil

from benchmarks.serving.busy_site.machines import Machines
from benchmarks.serving.busy_site.rival import ResponseBody, measure_overlap
from benchmarks.serving.busy_site.situations import DEADLINE_S, STEP_S, Arrival, Situation
from benchmarks.serving.busy_site.systems import System, make_url
from drlctl.runtime.host.steal import StealMeter

BUFFER_BYTES = 300_000
MIN_IOU = 0.5
Change = tuple[float, Callable[[], object]]


class Reply(msgspec.Struct):
    """The end of a request.

    Its latency counts from the planned arrival. Both times are the situation's, without the
    stretch.
    """

    at_s: float
    latency_s: float
    is_on_time: bool
    is_same: bool
    """Whether it has the untouched model's response."""
    details: Any
    is_urgent: bool = True
    score: float = 0.0
    full_score: float = 0.0
    """The scores of the response, and of the untouched model's (`score_prediction`)."""


class Played(msgspec.Struct):
    """The replies of one run, and the kernel's counts."""

    replies: list[Reply]
    up_bytes: int
    down_bytes: int
    steal: float
    device_cpu_s: float = 0.0
    """Real CPU time of all processes on the devices, including their inference."""


def is_same(response: ResponseBody, expected: ResponseBody) -> bool:
    """Whether the classes are equal, and all boxes are within a pixel.

    An encoder's outputs may differ by rounding.
    """
    if "outputs" in expected:
        return "outputs" in response and np.allclose(
            response["outputs"][0]["data"], expected["outputs"][0]["data"], rtol=0, atol=1e-5
        )

    found, wanted = (
        sorted([one["number"], *one["corners"]] for one in each.get("objects", ()))
        for each in (response, expected)
    )
    if response.get("prediction") != expected["prediction"] or [row[0] for row in found] != [
        row[0] for row in wanted
    ]:
        return False
    return np.allclose(found, wanted, rtol=0, atol=1)


def score_prediction(response: ResponseBody, expected: ResponseBody) -> float:
    """1 for the true label, or without one for the untouched model's response.

    Objects get their F1 score against that model's.
    """
    if expected.get("label") is not None:
        return float(response.get("prediction") == expected["label"])
    if not expected.get("objects"):
        return float(is_same(response, expected))

    found = response.get("objects", ())
    unmatched = list(expected["objects"])
    for one in found:
        overlaps = [
            (one["number"] == other["number"])
            * measure_overlap(*np.array([one["corners"], other["corners"]]))
            for other in unmatched
        ]
        if max(overlaps, default=0) >= MIN_IOU:
            del unmatched[np.argmax(overlaps)]
    return 2 * (len(expected["objects"]) - len(unmatched)) / (len(found) + len(expected["objects"]))


def play(
    machines: Machines,
    system: System,
    situation: Situation,
    arrivals: Sequence[Arrival],
    rates_mbit: Sequence[float],
) -> Played:
    """Deploy the system, let it meet the link with four requests for each device, and measure."""
    network = machines.network
    network.set_link(1000, 0.001)
    system.deploy(situation)
    stretch = machines.stretch
    # `tc` gets whole kbit/s, and refuses 0.
    rates_mbit = [max(0.001, mbit / stretch) for mbit in rates_mbit]
    network.set_link(rates_mbit[0], situation.round_trip_s * stretch)
    network.set_rate(rates_mbit[0], BUFFER_BYTES)
    down_mbit = max(20, situation.uplink_mbit or 0) / stretch
    burst_bytes = max(1600, down_mbit * 80)
    network.shell(
        "modem",
        f"tc qdisc replace dev near root tbf rate {down_mbit:.3f}mbit burst {burst_bytes:.0f}"
        f" limit {BUFFER_BYTES}",
    )
    responses = json.loads((machines.work / f"{situation.model}.json").read_text())
    first = [
        Arrival(0.6 * index, device, arrivals[0].file)
        for index in range(4)
        for device in range(situation.num_devices)
    ]
    asyncio.run(send_all(system, situation, first, [], responses, stretch=stretch))

    changes = list(plan_changes(machines, system, situation, rates_mbit))
    meter = StealMeter()
    before = psutil.net_io_counters(pernic=True)["far"]
    cpu_before_s = machines.read_cpu_s(*situation.devices)
    replies = asyncio.run(
        send_all(system, situation, arrivals, changes, responses, stretch=stretch)
    )
    cpu_s = machines.read_cpu_s(*situation.devices) - cpu_before_s
    after = psutil.net_io_counters(pernic=True)["far"]
    network.shell("modem", "tc qdisc del dev near root")
    return Played(
        replies,
        after.bytes_sent - before.bytes_sent,
        after.bytes_recv - before.bytes_recv,
        meter.fraction() or 0.0,
        cpu_s,
    )


def plan_changes(
    machines: Machines, system: System, situation: Situation, rates_mbit: Sequence[float]
) -> Iterator[Change]:
    # Each change lets one more packet pass.
    for step in (np.flatnonzero(np.diff(rates_mbit)) + 1).tolist():
        yield step * STEP_S, partial(machines.network.set_rate, rates_mbit[step], BUFFER_BYTES)
    for fault in situation.faults:
        if fault.kind == "frozen":
            yield fault.start_s, partial(machines.signal, "first", signal.SIGSTOP)
            yield fault.end_s, partial(machines.signal, "first", signal.SIGCONT)
        elif fault.kind == "killed":
            yield fault.start_s, partial(machines.signal, "first", signal.SIGKILL)
            yield fault.end_s, partial(system.start_server, "first", situation)

        lasts_s = (fault.end_s - fault.start_s) * machines.stretch
        for _ in range(fault.num_neighbours):
            yield (
                fault.start_s,
                partial(
                    machines.start, "first", "timeout", lasts_s, "sh", "-c", "while :; do :; done"
                ),
            )


async def send_all(
    system: System,
    situation: Situation,
    arrivals: Sequence[Arrival],
    changes: Sequence[Change],
    responses: dict[str, ResponseBody],
    *,
    stretch: float,
) -> list[Reply]:
    clock = asyncio.get_running_loop().time
    zero_s = clock() + 0.05

    async def change(at_s: float, act: Callable[[], object]) -> None:
        await asyncio.sleep(zero_s + at_s * stretch - clock())
        await asyncio.to_thread(act)

    async def send(arrival: Arrival) -> Reply:
        await asyncio.sleep(zero_s + arrival.at_s * stretch - clock())
        url = make_url(
            system.ports[situation.devices[arrival.device]], system.name_model(situation)
        )
        deadline_s = arrival.deadline_s * stretch
        is_urgent = arrival.deadline_s == DEADLINE_S
        headers = {"Urgent": "1"} if is_urgent else {}  # for HAProxy
        timeout = aiohttp.ClientTimeout(1.3 * deadline_s, ceil_threshold=math.inf)
        options = {"deadline_s": str(deadline_s)} | (
            {"decision": arrival.decision} if arrival.decision else {}
        )
        body = arrival.file.read_bytes()
        try:
            async with session.post(
                url, params=options, data=body, headers=headers, timeout=timeout
            ) as response:
                result = await response.json()
        except (aiohttp.ClientError, TimeoutError) as error:
            result = {"error": type(error).__name__}

        latency_s = (clock() - zero_s) / stretch - arrival.at_s
        is_on_time = "parameters" in result and latency_s <= arrival.deadline_s
        expected = responses[f"{situation.inputs}/{arrival.file.name}"]
        details = result.get("parameters") or result.get("error")
        scores = score_prediction(result, expected), score_prediction(expected, expected)
        return Reply(
            arrival.at_s,
            latency_s,
            is_on_time,
            is_same(result, expected),
            details,
            is_urgent,
            *scores,
        )

    connector = aiohttp.TCPConnector(limit=0, keepalive_timeout=3)
    async with aiohttp.ClientSession(connector=connector) as session:
        replies, _ = await asyncio.gather(
            asyncio.gather(*map(send, arrivals)), asyncio.gather(*(change(*one) for one in changes))
        )
    return replies
