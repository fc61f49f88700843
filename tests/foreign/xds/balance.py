"""Runs two gRPC backends and a client that finds them through `xds:///web`.

Prints the backends' ports. Then reads commands, and responds to each with a line of JSON:

    call COUNT      the number of calls that each backend received, and the number of errors
    fail NAME       make the backend's health service report NOT_SERVING
    recover NAME    undo that
"""

import json
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor

import grpc

BATCH = 80
SERVING, NOT_SERVING = b"\x08\x01", b"\x08\x02"


class Backend:
    def __init__(self, name: str) -> None:
        self.health = SERVING
        check = grpc.unary_unary_rpc_method_handler(lambda _request, _context: self.health)
        identify = grpc.unary_unary_rpc_method_handler(lambda _request, _context: name.encode())
        handlers = [
            grpc.method_handlers_generic_handler("grpc.health.v1.Health", {"Check": check}),
            grpc.method_handlers_generic_handler("test.Web", {"Name": identify}),
        ]
        self.server = grpc.server(ThreadPoolExecutor(2), handlers)
        self.port = self.server.add_insecure_port("127.0.0.1:0")
        self.server.start()


def call(channel: grpc.Channel, count: int) -> Counter[str]:
    """Makes the calls in concurrent batches, because each round trip is slow on a busy machine."""
    method = channel.unary_unary("/test.Web/Name")
    counts: Counter[str] = Counter()
    for done in range(0, count, BATCH):
        calls = [method.future(b"", timeout=60) for _ in range(min(BATCH, count - done))]
        counts.update("errors" if one.exception() else one.result().decode() for one in calls)
    return counts


def main() -> None:
    backends = {name: Backend(name) for name in "ab"}
    print(json.dumps({name: backend.port for name, backend in backends.items()}), flush=True)
    with grpc.insecure_channel("xds:///web") as channel:
        for line in sys.stdin:
            command, argument = line.split()
            counts: Counter[str] = Counter()
            if command == "call":
                counts = call(channel, int(argument))
            else:
                backends[argument].health = {"fail": NOT_SERVING, "recover": SERVING}[command]
            print(json.dumps(counts), flush=True)


if __name__ == "__main__":
    main()
