"""Runs the Python clients of the benchmarks, with the jobs and the output of `clients/go/internal/fleet`."""

import argparse
import itertools
import json
import os
import random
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


def prepare_call(client: conclave.Client, name: str, size: int) -> Callable[[], object]:
    """Return a call that fails or returns False if its result is wrong."""
    own = f"python-{os.getpid()}"
    values = (f"{turn:0200}".encode() for turn in itertools.count())

    def follow() -> bool:
        with conclave.watch_prefix(client, "bench/") as states:
            return len(next(states)) == size

    def register() -> None:
        conclave.Registration(client, DEPLOYED_SERVICE, conclave.Instance("new.test:80"), drain=0).close()

    def put_and_see(watch: conclave.Watch[bytes | None], value: bytes) -> bool:
        conclave.put(client, own, value)
        return next(watch) == value

    match name:
        case "watch":
            watch = conclave.watch(client, own)
            next(watch)
            return lambda: put_and_see(watch, next(values))
        case "lock" | "early-lock":
            lock = conclave.Lock(conclave.Session(client, early_release=name == "early-lock"), own)
            return lambda: lock.acquire().release()
        case "guarded-put":
            guard = conclave.Lock(conclave.Session(client), own).acquire()
            return lambda: guard.put("guarded", next(values))
    calls: dict[str, Callable[[], object]] = {
        "get": lambda: conclave.get(client, f"bench/{random.randrange(size):08}") is not None,
        "put": lambda: conclave.put(client, own, next(values)),
        "follow": follow,
        "session": lambda: conclave.Session(client).close(),
        "register": register,
        "instances": lambda: len(conclave.instances(client, DEPLOYED_SERVICE)) == size,
    }
    return calls[name]


def call_on_request(call: Callable[[], object]) -> None:
    """Make as many calls as each line of input says."""
    report()
    for line in sys.stdin:
        if any(call() is False for _ in range(int(line))):
            sys.exit("a call had a wrong result")
        report()


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--job", choices=["applications", "instances", "changes", "list", "calls"], required=True)
    parser.add_argument("--call", default="get")
    parser.add_argument("--endpoints", required=True)
    parser.add_argument("--size", type=int, default=INSTANCES_PER_SERVICE)
    for file in "--cacert", "--cert", "--key":
        parser.add_argument(file)
    args = parser.parse_args()

    if args.job == "applications":
        run_applications(args)
        return
    client = conclave.Client(args.endpoints)
    if args.job == "calls":
        call_on_request(prepare_call(client, args.call, args.size))
        return
    if args.job == "list":
        answer(lambda: record_update(len(conclave.instances(client, DEPLOYED_SERVICE))))
        return
    follow = follow_instances if args.job == "instances" else follow_changes
    threading.Thread(target=follow, args=(client, DEPLOYED_SERVICE), daemon=True).start()
    answer()


if __name__ == "__main__":
    main()
