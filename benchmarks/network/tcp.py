"""The model of TCP in runtime/transport/tcp_model.py against Linux.

Needs Linux, and takes three minutes.

    python -m benchmarks.network.tcp

Plain sockets send payloads with random pauses over the uplink of namespaces.py, with or without ten
heartbeats a second. Each line has the mean time until a payload's response: on Linux, in the model,
and as round trip plus bytes over rate.
"""

from __future__ import annotations

import random
import socket
import statistics
import subprocess
import sys
import time
from contextlib import ExitStack

from benchmarks.network.namespaces import FRAME_BYTES, PLACES, Network, become_device
from drlctl.runtime.transport.emulated_link import EmulatedLink
from drlctl.runtime.transport.link_rates import ConstantRate
from drlctl.runtime.transport.tcp_model import PACKET_BYTES, Line

PORT = 7009
SERVER = f"""import socket
server = socket.create_server(("", {PORT}))
print(flush=True)
while True:
    connection = server.accept()[0]
    connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
    stream = connection.makefile("rb")
    while size := int.from_bytes(stream.read(4)):
        if len(stream.read(size)) > 100: connection.send(b"!")"""
CASES = [(20, 0.03, 0.0, True), (20, 0.1, 0.0, True), (20, 0.1, 0.0, False), (5, 0.03, 0.02, True)]
"""Mbit/s, round trip, loss, and whether there are heartbeats."""
NUM_FIRST = 3
"""Payloads of a new connection that do not count."""
SIZES = (18_000, 150_000)
PERIOD_S, MEAN_PAUSE_S, NUM_PAYLOADS = 0.1, 0.5, 30


def on_linux(
    host: str, num_bytes: int, pauses_s: list[float], *, has_heartbeats: bool
) -> list[float]:
    times_s = []
    with socket.create_connection((host, PORT)) as connection:
        connection.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        connection.settimeout(PERIOD_S)
        for pause_s in pauses_s:
            for _ in range(int(pause_s / PERIOD_S)):
                time.sleep(PERIOD_S)
                if has_heartbeats:
                    send(connection, 50)
            time.sleep(pause_s % PERIOD_S)
            began_s = time.monotonic()
            send(connection, num_bytes)
            while not is_answered(connection):
                if has_heartbeats:
                    send(connection, 50)
            times_s.append(time.monotonic() - began_s)
    return times_s[NUM_FIRST:]


def send(connection: socket.socket, num_bytes: int) -> None:
    connection.settimeout(None)
    connection.sendall(num_bytes.to_bytes(4) + bytes(num_bytes))
    connection.settimeout(PERIOD_S)


def is_answered(connection: socket.socket) -> bool:
    try:
        return bool(connection.recv(1))
    except TimeoutError:
        return False


def in_model(
    bytes_per_s: float,
    round_trip_s: float,
    loss: float,
    num_bytes: int,
    pauses_s: list[float],
    *,
    has_heartbeats: bool,
) -> list[float]:
    rate = ConstantRate(bytes_per_s=bytes_per_s)
    up, down = (
        EmulatedLink(rate, Line(round_trip_s / 2, 0.0, loss), "uplink", way, PERIOD_S)
        for way in ("up", "down")
    )
    now_s = 0.0
    times_s = []
    for number, pause_s in enumerate(pauses_s[NUM_FIRST:] * 50):
        for beat in range(int(pause_s / PERIOD_S) * has_heartbeats):
            up.send_control(now_s + (1 + beat) * PERIOD_S)
        began_s = now_s + pause_s
        now_s = down.send_payload(number, 1, up.send_payload(number, num_bytes, began_s))
        times_s.append(now_s - began_s)
    return times_s


def main() -> None:
    become_device()
    rng = random.Random(0)
    pauses_s = [rng.expovariate(1 / MEAN_PAUSE_S) for _ in range(NUM_PAYLOADS)]
    with ExitStack() as stack:
        network = Network(stack)
        server = network.spawn("edge", sys.executable, "-c", SERVER, stdout=subprocess.PIPE)
        assert server.stdout is not None
        server.stdout.readline()
        for mbit, round_trip_s, loss, has_heartbeats in CASES:
            network.set_link(mbit, round_trip_s, loss=loss)
            bytes_per_s = mbit * 125_000 * PACKET_BYTES / FRAME_BYTES
            for num_bytes in SIZES:
                host = network.ip(*PLACES["edge"])
                real_s = statistics.fmean(
                    on_linux(host, num_bytes, pauses_s, has_heartbeats=has_heartbeats)
                )
                modelled_s = in_model(
                    bytes_per_s,
                    round_trip_s,
                    loss,
                    num_bytes,
                    pauses_s,
                    has_heartbeats=has_heartbeats,
                )
                model_s = statistics.fmean(modelled_s)
                case = (
                    f"{mbit} Mbit/s, round trip {round_trip_s * 1e3:g} ms, loss {loss:.0%},"
                    f" {num_bytes / 1e3:g} kB"
                )
                case += "" if has_heartbeats else ", no heartbeats"
                plain_s = round_trip_s + num_bytes / bytes_per_s
                print(
                    f"{case}: Linux {real_s * 1e3:.0f} ms, model {model_s * 1e3:.0f} ms, without"
                    f" TCP {plain_s * 1e3:.0f} ms"
                )


if __name__ == "__main__":
    main()
