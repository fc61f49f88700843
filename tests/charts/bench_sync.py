"""Measures the sync between a real API server and one member, and fails if it misses a goal.

`make sync` runs this. Watches on both sides observe the results, so no figure relies on the sync's own metrics.
"""

import argparse
import base64
import ipaddress
import json
import math
import re
import ssl
import sys
import threading
import time
import unittest
from collections.abc import Callable, Iterable, Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import closing, suppress
from http.client import HTTPConnection, HTTPSConnection
from itertools import islice
from pathlib import Path

from control_plane import TOKEN
from pods import TIMEOUT_SECONDS, Manifest
from synced import (
    EXPORT,
    IMPORT,
    PASSWORD,
    PORT,
    Sync,
    Synced,
    endpoint,
    ready_addresses,
    record,
)

CHANGES_PER_SECOND = 20
ENDPOINTS_PER_SERVICE = 10
BATCH = 100
PREFIX = "bench-"

parser = argparse.ArgumentParser(description=__doc__)
parser.add_argument("--imports", type=int, default=500, help="imported Services, with ten endpoints each")
parser.add_argument("--exports", type=int, default=500, help="exported Services, with ten endpoints each")
parser.add_argument("--samples", type=int, default=1000, help="samples of latency in each direction")
parser.add_argument(
    "--instances", type=int, default=1000, help="size of a service that is compared with ten times that"
)
parser.add_argument("--changes", type=int, default=200, help="changes whose CPU time is measured, for each size")
parser.add_argument("--rest-seconds", type=int, default=20, help="time for which writes at rest are counted")
options, unittest_arguments = parser.parse_known_args()


def encode(text: str) -> str:
    return base64.b64encode(text.encode()).decode()


def batches(hosts: list[str]) -> Iterator[list[str]]:
    return (hosts[start : start + BATCH] for start in range(0, len(hosts), BATCH))


def cpu_seconds(sync: Sync) -> float:
    assert sync.process
    # Linux's ID for the CPU clock of a process, which is finer than the ticks in /proc.
    return time.clock_gettime(~sync.process.pid << 3 | 2)


def peak_megabytes(sync: Sync) -> float:
    assert sync.process
    [kibibytes] = re.findall(r"VmHWM:\s*(\d+)", Path(f"/proc/{sync.process.pid}/status").read_text())
    return int(kibibytes) * 1024 / 1e6


class Observer:
    """Follows the addresses that the sync writes to one side. Each update names an object and its new addresses."""

    def __init__(self, updates: Iterable[tuple[str, set[str]]]) -> None:
        self.arrivals: dict[str, float] = {}
        self.update_count = 0
        self._changed = threading.Condition()
        threading.Thread(target=self._follow, args=(updates,), daemon=True).start()

    def _follow(self, updates: Iterable[tuple[str, set[str]]]) -> None:
        objects: dict[str, set[str]] = {}
        # The stream breaks when the servers stop. If it breaks earlier, `wait` fails.
        with suppress(OSError, ValueError):
            for name, addresses in updates:
                with self._changed:
                    previous = objects.get(name, set())
                    for address in previous - addresses:
                        self.arrivals.pop(address, None)
                    self.arrivals.update(dict.fromkeys(addresses - previous, time.monotonic()))
                    objects[name] = addresses
                    self.update_count += 1
                    self._changed.notify_all()

    def wait(self, count: int) -> None:
        with self._changed:
            is_reached = self._changed.wait_for(lambda: len(self.arrivals) == count, TIMEOUT_SECONDS)
        assert is_reached, f"the sync wrote {len(self.arrivals)} addresses, and not {count}"


class Benchmark(Synced):
    def setUp(self) -> None:
        super().setUp()
        self.start_member()
        self.add_user("east")
        self.member.ctl("role", "grant-permission", "east", "--prefix", "readwrite", PREFIX)
        self.headers: dict[str, str] = {}
        self.headers["Authorization"] = self.post("auth/authenticate", {"name": "root", "password": PASSWORD})["token"]
        self.unused_hosts = map(str, ipaddress.ip_network("10.128.0.0/9").hosts())
        self.slices = Observer(self.watch_slices())
        self.catalog = Observer(self.watch_keys(f"{PREFIX}export"))
        self.markers = Observer(self.watch_keys("conclave-sync/east/exports"))

    def post(self, path: str, body: Manifest) -> Manifest:
        with closing(HTTPConnection(self.member.address, 2379, timeout=TIMEOUT_SECONDS)) as connection:
            connection.request("POST", f"/v3/{path}", json.dumps(body), self.headers)
            response = connection.getresponse()
            reply = dict(json.load(response))
        self.assertEqual(response.status, 200, reply)
        return reply

    def put_instances(self, service: str, hosts: list[str]) -> None:
        for batch in batches(hosts):
            puts = [{"key": encode(f"{service}/{host}:{PORT}"), "value": encode(record(host))} for host in batch]
            self.post("kv/txn", {"success": [{"request_put": put} for put in puts]})

    def get_from_kubernetes(self, path: str) -> Iterable[bytes]:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(self.kubernetes.authority)
        with closing(HTTPSConnection(self.kubernetes.host, 6443, context=tls)) as connection:
            connection.request("GET", path, headers={"Authorization": f"Bearer {TOKEN}"})
            yield from connection.getresponse()

    def watch_slices(self) -> Iterator[tuple[str, set[str]]]:
        query = "watch=true&labelSelector=endpointslice.kubernetes.io/managed-by=sync.conclave.dev"
        for event in map(json.loads, self.get_from_kubernetes(f"{self.kubernetes.slices_path}?{query}")):
            addresses = [] if event["type"] == "DELETED" else ready_addresses(event["object"])
            yield event["object"]["metadata"]["name"], set(addresses)

    def watch_keys(self, prefix: str) -> Iterator[tuple[str, set[str]]]:
        request = {"key": encode(prefix), "range_end": encode(f"{prefix}~"), "start_revision": 1}
        with closing(HTTPConnection(self.member.address, 2379)) as connection:
            connection.request("POST", "/v3/watch", json.dumps({"create_request": request}), self.headers)
            for reply in map(json.loads, connection.getresponse()):
                for event in reply.get("result", {}).get("events", []):
                    key = base64.b64decode(event["kv"]["key"]).decode()
                    host = key.split("/east-")[-1].removesuffix(f":{PORT}")
                    yield key, set() if event.get("type") == "DELETE" else {host}

    def slice_writes(self) -> int:
        """Counts requests, including those that changed nothing and so reach no watch."""
        pattern = rb'apiserver_request_total\{.*resource="endpointslices".*verb="(POST|PUT|PATCH|APPLY|DELETE)"'
        return sum(int(line.split()[-1]) for line in self.get_from_kubernetes("/metrics") if re.match(pattern, line))

    def writes(self) -> int:
        return self.slice_writes() + self.catalog.update_count + self.markers.update_count

    def new_hosts(self, count: int) -> list[str]:
        return list(islice(self.unused_hosts, count))

    def report(self, name: str, value: float, goal: float = math.inf) -> None:
        print(f"{name}: {value:.4g}" + (f" (goal: at most {goal})" if goal < math.inf else ""), flush=True)
        with self.subTest(name):
            self.assertLessEqual(value, goal)

    def test_many_services(self) -> None:
        imports = [f"{PREFIX}import-{number}" for number in range(options.imports)]
        exports = {
            f"{PREFIX}export-{number}": self.new_hosts(ENDPOINTS_PER_SERVICE) for number in range(options.exports)
        }
        for name in imports:
            self.put_instances(name, self.new_hosts(ENDPOINTS_PER_SERVICE))
            self.kubernetes.create_service(name, {IMPORT: name})
        for name, hosts in exports.items():
            self.kubernetes.export(name, *hosts)

        sync = Sync(self, "sync", self.kubernetes, self.values())
        started = time.monotonic()
        sync.start()
        self.slices.wait(len(imports) * ENDPOINTS_PER_SERVICE)
        self.catalog.wait(len(exports) * ENDPOINTS_PER_SERVICE)
        self.report("First pass, s", time.monotonic() - started, goal=30)

        def add_pod(name: str, host: str) -> None:
            exports[name].append(host)
            self.kubernetes.set_endpoints(name, *map(endpoint, exports[name]))

        directions = [
            ("Import", imports, lambda name, host: self.put_instances(name, [host]), self.slices),
            ("Export", list(exports), add_pod, self.catalog),
        ]
        with ThreadPoolExecutor() as pool:
            runs = {
                direction: pool.submit(self.sample_latencies, names, self.new_hosts(options.samples), add, observer)
                for direction, names, add, observer in directions
                if names
            }
        for direction, run in runs.items():
            latencies = run.result()
            self.report(f"{direction} latency, p50, ms", latencies[len(latencies) // 2] * 1000)
            self.report(f"{direction} latency, p99, ms", latencies[math.ceil(len(latencies) * 0.99) - 1] * 1000, 1000)

        self.report("Writes at rest", self.count_writes_while_resting(self.writes()), goal=0)
        self.report("Peak memory, MB", peak_megabytes(sync), goal=100)

        before = self.writes()
        sync.stop()
        sync.start()
        self.until("the sync leads again", sync.leads)
        self.report("Writes after a restart", self.count_writes_while_resting(before), goal=0)
        self.report("Peak memory after a restart, MB", peak_megabytes(sync), goal=100)

    def sample_latencies(
        self, services: list[str], hosts: list[str], add: Callable[[str, str], None], observer: Observer
    ) -> list[float]:
        """Adds the hosts at a fixed rate. A latency counts from the time when its change was due."""
        expected_count = len(observer.arrivals) + len(hosts)
        started = time.monotonic()
        due = {host: started + number / CHANGES_PER_SECOND for number, host in enumerate(hosts)}
        for number, host in enumerate(hosts):
            time.sleep(max(0, due[host] - time.monotonic()))
            add(services[number % len(services)], host)

        observer.wait(expected_count)
        return sorted(observer.arrivals[host] - due[host] for host in hosts)

    def count_writes_while_resting(self, before: int) -> int:
        time.sleep(options.rest_seconds)
        return self.writes() - before

    def test_one_large_import(self) -> None:
        name = f"{PREFIX}import"
        self.kubernetes.create_service(name, {IMPORT: name})

        def toggle(batch: list[str], is_present: bool) -> None:
            if is_present:
                self.put_instances(name, batch[:1])
            else:
                self.post("kv/deleterange", {"key": encode(f"{name}/{batch[0]}:{PORT}")})

        self.compare_sizes(
            "Import", lambda batch: self.put_instances(name, batch), toggle, self.slices, self.slice_writes
        )

    def test_one_large_export(self) -> None:
        name = f"{PREFIX}export"
        self.kubernetes.create_service(name, {EXPORT: name}, selector={"app": name})

        def add(batch: list[str]) -> None:
            self.kubernetes.create_pods_slice(f"pods-{batch[0]}", name, *batch)

        def toggle(batch: list[str], is_present: bool) -> None:
            self.kubernetes.set_endpoints(f"pods-{batch[0]}", *map(endpoint, batch if is_present else batch[1:]))

        self.compare_sizes("Export", add, toggle, self.catalog, lambda: self.catalog.update_count)

    def compare_sizes(
        self,
        direction: str,
        add: Callable[[list[str]], None],
        toggle: Callable[[list[str], bool], None],
        observer: Observer,
        count_writes: Callable[[], int],
    ) -> None:
        """Grows one service to each size. Each change removes an instance or puts it back, and awaits its result."""
        sync = self.start_sync()
        added: list[list[str]] = []
        costs = []
        for size in [options.instances, options.instances * 10]:
            for batch in batches(self.new_hosts(size - len(observer.arrivals))):
                add(batch)
                added.append(batch)
            observer.wait(size)
            # The last writes of the growth must not count.
            time.sleep(1)

            writes_before = count_writes()
            cpu_before = cpu_seconds(sync)
            for number in range(options.changes // 2):
                batch = added[number % len(added)]
                toggle(batch, False)
                observer.wait(size - 1)
                toggle(batch, True)
                observer.wait(size)

            costs.append((cpu_seconds(sync) - cpu_before) / options.changes)
            self.report(f"{direction} of {size}, CPU ms per change", costs[-1] * 1000)
            self.report(
                f"{direction} of {size}, writes per change", (count_writes() - writes_before) / options.changes, 1
            )
        self.report(f"{direction}, ratio of CPU times", costs[1] / costs[0], goal=2)


if __name__ == "__main__":
    unittest.main(argv=[sys.argv[0], "--quiet", *unittest_arguments])
