"""A TCP forwarder that a test can interrupt."""

from __future__ import annotations

import contextlib
import socket
import threading

from drlctl.runtime.transport.sockets import Dealer, Poller, Router
from tests.support.live.waiting import wait_until


class Forwarder:
    """A TCP proxy with a limited rate that can drop its connections silently."""

    def __init__(self, address: str, bytes_per_s: float = 0.0) -> None:
        self._port, self._bytes_per_s = int(address.rpartition(":")[2]), bytes_per_s
        self._listener = socket.create_server(("127.0.0.1", 0))
        self.address = f"tcp://127.0.0.1:{self._listener.getsockname()[1]}"
        self.num_connections = 0
        self._forgotten = 0
        self._closed = threading.Event()
        self._sockets: list[socket.socket] = [self._listener]
        self._threads = [threading.Thread(target=self._accept)]
        self._threads[0].start()

    def forget(self) -> None:
        """Accept data on the present connections, but no longer deliver it."""
        self._forgotten = self.num_connections

    def close(self) -> None:
        """Close all connections."""
        self._closed.set()
        for one in self._sockets:
            with contextlib.suppress(OSError):
                one.shutdown(socket.SHUT_RDWR)
            one.close()
        for thread in self._threads:
            thread.join()

    def _accept(self) -> None:
        with contextlib.suppress(OSError):
            while True:
                near = self._listener.accept()[0]
                far = socket.create_connection(("127.0.0.1", self._port))
                self.num_connections += 1
                self._sockets += near, far
                for source, sink in ((near, far), (far, near)):
                    self._threads.append(
                        threading.Thread(
                            target=self._pump, args=(source, sink, self.num_connections)
                        )
                    )
                    self._threads[-1].start()

    def _pump(self, source: socket.socket, sink: socket.socket, number: int) -> None:
        with contextlib.suppress(OSError):
            while data := source.recv(16384):
                if number > self._forgotten:
                    sink.sendall(data)
                if self._bytes_per_s:
                    self._closed.wait(len(data) / self._bytes_per_s)
            sink.shutdown(socket.SHUT_WR)


def delivered(dealer: Dealer, router: Router, frames: list[bytes]) -> tuple[bytes, list[bytes]]:
    """Send a message once there is a connection, and return the router's (peer, frames)."""
    wait_until(lambda: dealer.send(frames), "a connection")
    assert Poller([router]).wait(30.0)
    received = router.recv()
    assert received is not None
    return received[0], [bytes(frame) for frame in received[1]]
