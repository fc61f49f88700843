"""Calls `xds:///web` until it is killed. tests/tools/src/bin/site/traffic/callers.rs describes the output."""

import os
import time
from functools import partial

import grpc

INTERVAL_SECONDS = 0.02
TIMEOUT_SECONDS = 2


def report(sent_at_ms: int, call: grpc.Future) -> None:
    outcome = f"failed {call.code()} {call.details()!r}" if call.exception() else call.result().decode()
    os.write(1, f"{sent_at_ms} {outcome}\n".encode())


def main() -> None:
    method = grpc.insecure_channel("xds:///web").unary_unary("/test.Web/Address")
    while True:
        sent_at_ms = time.time_ns() // 1_000_000
        method.future(b"", timeout=TIMEOUT_SECONDS).add_done_callback(partial(report, sent_at_ms))
        time.sleep(INTERVAL_SECONDS - time.monotonic() % INTERVAL_SECONDS)


main()
