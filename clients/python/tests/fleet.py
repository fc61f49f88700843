"""Runs the Python clients of the benchmarks, with the jobs and the output of `clients/go/internal/fleet`."""

import argparse
import json
import os
import sys
import threading
import time
from collections.abc import Callable

import conclave

DEPLOYED_SERVICE = "web"
INSTANCES_PER_SERVICE = 10
# Sessions that began together would also be renewed together, which is cheaper.
START_SECONDS = 20 / 3

counters: dict[str, float] = {"instances": 0, "updates": 0}
locks: list[conclave.Lock] = []


def answer(prepare: Callable[[], None] = lambda: None) -> None:
    """Report now, and after `prepare` for each line of input."""
    report()
    for _ in sys.stdin:
        prepare()
        report()


def report() -> None:
    lost = sum(lock.lost.is_set() for lock in locks)
    print(json.dumps(counters | {"lost": lost, "cpu_us": time.process_time() * 1e6}), flush=True)


def record_update(instances: int) -> None:
    counters.update(instances=instances, updates=counters["updates"] + 1)


def follow_instances(client: conclave.Client, service: str) -> None:
    for instances in conclave.watch_instances(client, service):
        record_update(len(instances))


def follow_changes(client: conclave.Client, service: str) -> None:
    known: dict[str, conclave.Instance] = {}
    for changes in conclave.watch_service_changes(client, service):
        known.update(changes.updated)
        for name in changes.removed:
            del known[name]
        record_update(len(known))


def run_applications(args: argparse.Namespace) -> None:
    members = args.endpoints.split(",")
    registrations: list[conclave.Registration] = []
    started = time.monotonic()
    for number in range(args.size):
        time.sleep(max(0, started + START_SECONDS * number / args.size - time.monotonic()))
        member = members[number % len(members)]
        client = conclave.Client(member, ca_file=args.cacert, cert_file=args.cert, key_file=args.key)
        # Several processes share a cluster.
        service = f"service-{os.getpid()}-{number // INSTANCES_PER_SERVICE}"
        address = f"app-{os.getpid()}-{number}.test:80"

        registrations.append(conclave.Registration(client, service, conclave.Instance(address)))
        locks.append(conclave.Lock(conclave.Session(client), f"locks/{address}").acquire())
        threading.Thread(target=follow_instances, args=(client, service), daemon=True).start()
    answer()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--job", choices=["applications", "instances", "changes", "list"], required=True)
    parser.add_argument("--endpoints", required=True)
    parser.add_argument("--size", type=int, default=INSTANCES_PER_SERVICE)
    for file in "--cacert", "--cert", "--key":
        parser.add_argument(file)
    args = parser.parse_args()

    if args.job == "applications":
        run_applications(args)
        return
    client = conclave.Client(args.endpoints)
    if args.job == "list":
        answer(lambda: record_update(len(conclave.instances(client, DEPLOYED_SERVICE))))
        return
    follow = follow_instances if args.job == "instances" else follow_changes
    threading.Thread(target=follow, args=(client, DEPLOYED_SERVICE), daemon=True).start()
    answer()


if __name__ == "__main__":
    main()
