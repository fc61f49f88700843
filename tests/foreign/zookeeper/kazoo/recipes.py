"""Runs kazoo's recipes. Prints "ready", keeps working until the test creates /restarted, and prints "passed"."""

import sys
import threading
from concurrent.futures import ThreadPoolExecutor

from kazoo.client import KazooClient
from kazoo.exceptions import NodeExistsError, RolledBackError
from kazoo.retry import KazooRetry

WORKERS = 3


def connect() -> KazooClient:
    retry = KazooRetry(max_tries=1000, max_delay=0.2)
    client = KazooClient(sys.argv[1] + "/chroot", timeout=40, connection_retry=retry, command_retry=retry.copy())
    client.start(timeout=60)
    return client


def increment(client: KazooClient, started: threading.Barrier, stop: threading.Event) -> int:
    """Increments a counter that only the lock protects, and returns how often."""
    count = 0
    lock = client.Lock("/lock")
    while count == 0 or not stop.wait(0.02):
        client.retry(lock.acquire)
        value, _ = client.retry(client.get, "/counter")
        client.retry(client.set, "/counter", b"%d" % (int(value) + 1))
        client.retry(lock.release)
        count += 1
        if count == 1:
            started.wait()
    return count


def check_recipes(client: KazooClient) -> None:
    transaction = client.transaction()
    transaction.create("/undone")
    transaction.create("/counter")
    assert [type(result) for result in transaction.commit()] == [RolledBackError, NodeExistsError]
    queue = client.LockingQueue("/queue")
    queue.put_all([b"first", b"second"])
    assert (queue.get(), queue.consume(), queue.get()) == (b"first", True, b"second")
    election = client.Election("/election", "me")
    contenders: list[str] = []
    election.run(lambda: contenders.extend(election.contenders()))
    assert contenders == ["me"]
    assert client.server_version()[:2] == (3, 9)


def main() -> None:
    clients = [connect() for _ in range(WORKERS)]
    sessions = [client.client_id for client in clients]
    clients[0].create("/counter", b"0", makepath=True)
    check_recipes(clients[0])
    started, restarted = threading.Barrier(WORKERS + 1), threading.Event()
    observer = KazooClient(sys.argv[1], timeout=40, connection_retry=KazooRetry(max_tries=1000, max_delay=0.2))
    observer.start(timeout=60)
    observer.DataWatch("/restarted", lambda _data, stat: restarted.set() if stat else None)
    with ThreadPoolExecutor(WORKERS) as pool:
        counts = [pool.submit(increment, client, started, restarted) for client in clients]
        started.wait()
        print("ready", flush=True)
        total = sum(count.result() for count in counts)
    clients[0].retry(clients[0].sync, "/")
    assert int(clients[0].retry(clients[0].get, "/counter")[0]) == total
    for client, session in zip(clients, sessions, strict=True):
        client.retry(client.exists, "/")
        assert client.client_id == session
    print("passed", flush=True)


if __name__ == "__main__":
    main()
