"""Python's two APIs and `conclavectl lock` under the lock conformance suite.

The first argument names one of the classes below. tests/tests/cluster/lock_conformance/driver.rs has the protocol.
"""

import asyncio
import os
import subprocess
import sys
import threading
from collections.abc import Callable, Coroutine
from concurrent.futures import Future, ThreadPoolExecutor, wait
from contextlib import suppress
from pathlib import Path

from conclave import Client, Guard, HeldError, Lock, LostError, Session, UnavailableError, aio

KIND, ENDPOINTS, USER, PASSWORD, NAMESPACE, TTL = sys.argv[1:]
WORKERS = 8
DEADLINES_MS = (0, 1, 4, 16, 64)
pool = ThreadPoolExecutor(2 * WORKERS)


def connect() -> Client:
    return Client(ENDPOINTS, user=USER, password=PASSWORD, namespace=NAMESPACE, timeout=60)


def record(path: str, line: str) -> None:
    with open(path, "a") as journal:
        journal.write(f"{line}\n")


def describe(grant: Future[Guard] | Future[aio.Guard]) -> str:
    if not grant.done():
        return "waiting"
    if grant.exception() or not grant.result().protected:
        return f"lost {grant.exception()}"
    return f"held {grant.result().token}"


def in_child(lock: Lock | aio.Lock, uses: list[Callable[[], object]], close: Callable[[], object]) -> str:
    if pid := os.fork():
        return f"the child ended with status {status}" if (status := os.waitpid(pid, 0)[1]) else "ok"
    refused = 0
    for use in uses:
        try:
            use()
        except RuntimeError as error:
            refused += "after the fork" in str(error)
    is_protected = lock.protected
    close()
    os._exit(refused != len(uses) or is_protected)


class Threads:
    def __init__(self) -> None:
        self.session = Session(connect(), ttl=int(TTL))

    def acquire(self, name: str) -> None:
        self.lock = Lock(self.session, name)
        self.grant = pool.submit(self.lock.acquire)

    def state(self) -> str:
        return describe(self.grant)

    def release(self) -> None:
        # The thread may not have called `acquire` yet.
        while wait([self.grant], 0.001).not_done:
            self.lock.cancel()
        self.lock.cancel()

    def write(self, key: str) -> None:
        self.grant.result().put(key, "")

    def contend(self, name: str, path: str) -> None:
        lock = Lock(self.session, name)

        def take_turn() -> None:
            record(path, f"enter {lock.token}")
            lock.put("locks/turn", "")
            record(path, f"leave {lock.token}")

        def work(worker: int) -> None:
            for deadline in DEADLINES_MS:
                with suppress(HeldError, UnavailableError), lock.acquire((deadline + worker) / 1000):
                    take_turn()
            with lock:
                take_turn()

        list(pool.map(work, range(WORKERS)))

    def fork(self) -> str:
        uses = [self.lock.acquire, self.lock.release, lambda: self.write("late")]
        return in_child(self.lock, uses, lambda: (self.lock.__exit__(), self.session.close()))


class Asyncio:
    def __init__(self) -> None:
        self.loop = asyncio.new_event_loop()
        threading.Thread(target=self.loop.run_forever, daemon=True).start()
        self.session = self.start(aio.Session(connect(), ttl=int(TTL)).__aenter__()).result()

    def start[T](self, coroutine: Coroutine[object, None, T]) -> Future[T]:
        return asyncio.run_coroutine_threadsafe(coroutine, self.loop)

    def acquire(self, name: str) -> None:
        async def hold(lock: aio.Lock, grant: Future[aio.Guard]) -> None:
            try:
                async with await lock.acquire() as guard:
                    grant.set_result(guard)
                    await asyncio.Event().wait()
            except LostError as error:
                grant.set_exception(error)

        self.lock = aio.Lock(self.session, name)
        self.grant: Future[aio.Guard] = Future()
        self.task = self.start(hold(self.lock, self.grant))

    def state(self) -> str:
        return describe(self.grant)

    def release(self) -> None:
        self.task.cancel()

    def write(self, key: str) -> None:
        self.start(self.grant.result().put(key, "")).result()

    def contend(self, name: str, path: str) -> None:
        lock = aio.Lock(self.session, name)

        async def work(worker: int) -> None:
            for deadline in *((deadline + worker) / 1000 for deadline in DEADLINES_MS), None:
                with suppress(TimeoutError):
                    async with await asyncio.wait_for(lock.acquire(), deadline):
                        record(path, f"enter {lock.token}")
                        await lock.put("locks/turn", "")
                        record(path, f"leave {lock.token}")

        for task in [self.start(work(worker)) for worker in range(WORKERS)]:
            task.result()

    def fork(self) -> str:
        async def close() -> None:
            await self.lock.__aexit__(None)
            await self.session.close()

        uses = [lambda: asyncio.run(self.lock.acquire()), lambda: asyncio.run(self.lock.release())]
        return in_child(self.lock, uses, lambda: asyncio.run(close()))


class Shell:
    """A holder counts as protected while its program runs."""

    def __init__(self) -> None:
        self.ctl = [
            os.environ["CONCLAVECTL"],
            f"--endpoints={ENDPOINTS}",
            "--dial-timeout=30s",
            "--command-timeout=30s",
        ]
        self.ctl += [f"--user={USER}:{PASSWORD}"] if USER else []

    def run(self, name: str, *script: str) -> subprocess.Popen[str]:
        command = [*self.ctl, "lock", f"--ttl={TTL}", name, "--", "sh", "-c", *script]
        return subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=subprocess.PIPE, text=True)

    def acquire(self, name: str) -> None:
        self.process = self.run(name, "echo $$ $CONCLAVE_LOCK_TOKEN $ETCD_LOCK_KEY; exec sleep 600")
        self.grant = pool.submit(self.process.stdout.readline)

    def state(self) -> str:
        if not self.grant.done():
            return "waiting"
        with suppress(ValueError, OSError):
            pid, token, _ = self.grant.result().split()
            if ") Z " not in Path(f"/proc/{pid}/stat").read_text():
                return f"held {token}"
        return f"lost {self.process.poll()}"

    def release(self) -> None:
        self.process.terminate()

    def write(self, key: str) -> str:
        _, token, lock_key = self.grant.result().split()
        transaction = f'create("{lock_key}") = "{token}"\n\nput {key} x\n\n\n'
        outcome = subprocess.check_output([*self.ctl, "txn"], input=transaction, text=True)
        return "ok" if outcome.startswith("SUCCESS") else "fenced"

    def contend(self, name: str, path: str) -> None:
        turn = 'trap "" TERM; for step in enter leave; do echo $step $CONCLAVE_LOCK_TOKEN >>"$0"; sleep 0.01; done'

        def work(_: int) -> None:
            for deadline in *(deadline / 250 for deadline in DEADLINES_MS), None:
                with self.run(name, turn, path) as process:
                    try:
                        assert process.wait(deadline) == 0
                    except subprocess.TimeoutExpired:
                        process.terminate()

        list(pool.map(work, range(2)))


def main() -> None:
    driver = {"Threads": Threads, "Asyncio": Asyncio, "Shell": Shell}[KIND]()
    print("ok", flush=True)
    for request in sys.stdin:
        action, *arguments = request.rstrip("\n").split(" ", 2)
        try:
            print(getattr(driver, action)(*arguments) or "ok", flush=True)
        except LostError:
            print("fenced", flush=True)


if __name__ == "__main__":
    main()
