"""A wire between two TUN interfaces that delays and loses IP packets, for kernels without netem.

See namespaces.py.

    python -m benchmarks.network.wire NEAR FAR

It prints an empty line when the interfaces exist. Each line on its input sets the delay of each way
and the loss: `0.015 0.02`.
"""

from __future__ import annotations

import fcntl
import os
import random
import select
import struct
import sys
import time
from collections import deque

TUNSETIFF, IFF_TUN, IFF_NO_PI = 0x400454CA, 0x0001, 0x1000
"""Source: Linux, if_tun.h."""
LARGEST_PACKET_BYTES = 65536


def open_tun(name: str) -> int:
    tun = os.open("/dev/net/tun", os.O_RDWR)
    fcntl.ioctl(tun, TUNSETIFF, struct.pack("16sH22x", name.encode(), IFF_TUN | IFF_NO_PI))
    return tun


def deliver_due_packets(ways: dict[int, deque[tuple[float, bytes]]]) -> None:
    """Write each packet whose delay has passed to its interface."""
    for target, way in ways.items():
        while way and way[0][0] <= time.monotonic():
            os.write(target, way.popleft()[1])


def main() -> None:
    near, far = map(open_tun, sys.argv[1:])
    print(flush=True)
    ways: dict[int, deque[tuple[float, bytes]]] = {near: deque(), far: deque()}
    other_end = {near: far, far: near}
    delay_s = 0.0
    loss = 1.0  # until both interfaces are up
    rng = random.Random(0)
    while True:
        due_s = min((way[0][0] for way in ways.values() if way), default=time.monotonic() + 1)
        for source in select.select([0, near, far], [], [], max(0.0, due_s - time.monotonic()))[0]:
            data = os.read(source, LARGEST_PACKET_BYTES)
            if source == 0 and not data:  # the input has ended
                return
            if source == 0:
                delay_s, loss = map(float, data.splitlines()[-1].split())
            elif rng.random() >= loss:
                ways[other_end[source]].append((time.monotonic() + delay_s, data))

        deliver_due_packets(ways)


if __name__ == "__main__":
    main()
