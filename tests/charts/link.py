"""A network path that a test can stall."""

import socket
import threading
from contextlib import suppress


class Link:
    """Forwards connections to a server. While it is not `open`, it forwards nothing and closes nothing."""

    def __init__(self, host: str, port: int) -> None:
        self.server = (host, port)
        self.open = threading.Event()
        self.open.set()
        self.listener = socket.create_server((host, 0))
        self.address = f"{host}:{self.listener.getsockname()[1]}"
        threading.Thread(target=self._accept, daemon=True).start()

    def close(self) -> None:
        self.open.set()
        self.listener.shutdown(socket.SHUT_RDWR)
        self.listener.close()

    def _accept(self) -> None:
        with suppress(OSError):
            while True:
                threading.Thread(target=self._join, args=[self.listener.accept()[0]], daemon=True).start()

    def _join(self, near: socket.socket) -> None:
        with suppress(OSError), near, socket.create_connection(self.server) as far:
            threading.Thread(target=self._forward, args=[far, near], daemon=True).start()
            self._forward(near, far)

    def _forward(self, source: socket.socket, target: socket.socket) -> None:
        with suppress(OSError):
            while data := source.recv(65536):
                self.open.wait()
                target.sendall(data)
            target.shutdown(socket.SHUT_RDWR)
