"""Uses the JSON gateway through etcd3gw, whose watch parses each HTTP chunk as one response."""

import queue
import sys
from typing import Any

from etcd3gw.client import Etcd3Client
from etcd3gw.watch import Watcher

TIMEOUT_S = 30


def main(host: str, port: str) -> None:
    client = Etcd3Client(host=host, port=int(port), api_path="/v3/", timeout=TIMEOUT_S)
    events: queue.Queue[Any] = queue.Queue()

    def report(step: str, count: int) -> None:
        received = [events.get(timeout=TIMEOUT_S) for _ in range(count)]
        kinds = {event.get("type", "PUT") for event in received}
        print(step, *kinds, sum(len(event["kv"].get("value", b"")) for event in received))

    for number in range(20):
        client.put(f"ports/{number:02000}", "v" * 400)
    watcher = Watcher(client, "ports/", events.put, range_end="ports0", start_revision=1)
    try:
        report("replay", 20)
        client.put("ports/large", "v" * 1_000_000)
        report("large", 1)
        client.delete_prefix("ports/")
        report("prefix", 21)
    finally:
        watcher.stop()


if __name__ == "__main__":
    main(*sys.argv[1:])
