"""Benchmark of encryption: round trips with and without keys, for requests of 1 kB, 64 kB and 1 MB.

Two processes answer each request with 100 bytes, one with keys and one without. The rounds
alternate between them. With keys, all bytes are encrypted and authenticated, and the key of each
message is looked up.
"""

from __future__ import annotations

import statistics
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import ExitStack, closing, contextmanager
from pathlib import Path

from benchmarks.performance.echo import dealer_times_s
from drlctl.runtime.keys.keyring import make_keys
from drlctl.runtime.transport.sockets import Context, Dealer, Poller

SIZES = {"1 kB": 1000, "64 kB": 64_000, "1 MB": 1_000_000}
ROUNDS, REPEATS = 20, 50
ANSWER = bytes(100)


def round_trips_s(dealer: Dealer, num_bytes: int) -> float:
    """Median time of a request and its response."""
    return statistics.median(dealer_times_s(dealer, [ANSWER, bytes(num_bytes)], REPEATS))


@contextmanager
def server(keys: str) -> Iterator[str]:
    """A process that answers, and its address."""
    command = [sys.executable, "-m", "benchmarks.performance.keys", keys]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            yield process.stdout.readline().strip()
        finally:
            process.terminate()


def serve(keys: str) -> None:
    with Context(keys) as context, closing(context.open_router()) as router:
        print(router.address, flush=True)
        poller = Poller([router])
        while True:
            poller.wait(None)
            while (received := router.recv()) is not None:
                router.send(received[0], [ANSWER])


def main() -> None:
    print("Median round trip with a request of this size, in a loop on loopback")
    print(f"{'request':<10}{'without keys':>15}{'with keys':>15}{'difference':>15}{'ratio':>8}")
    with tempfile.TemporaryDirectory() as folder, ExitStack() as stack:
        keys = Path(folder) / "keys"
        make_keys(keys)
        context = stack.enter_context(Context(str(keys)))
        dealers = [
            stack.enter_context(closing(context.open_dealer(stack.enter_context(server(each)))))
            for each in ("", str(keys))
        ]
        for name, num_bytes in SIZES.items():
            rounds = [
                [round_trips_s(dealer, num_bytes) for dealer in dealers] for _ in range(ROUNDS)
            ]
            plain, secured = (statistics.median(times) * 1e6 for times in zip(*rounds, strict=True))
            ratio = statistics.median(times[1] / times[0] for times in rounds)
            print(
                f"{name:<10}{plain:>12.0f} us{secured:>12.0f} us{secured - plain:>12.0f}"
                f" us{ratio:>8.2f}",
                flush=True,
            )


if __name__ == "__main__":
    if len(sys.argv) > 1:
        serve(sys.argv[1])
    else:
        main()
