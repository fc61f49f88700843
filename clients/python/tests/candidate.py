"""A candidate on threads or asyncio, as tests/tests/cluster/lock_conformance/candidate.rs describes."""

import asyncio
import signal
import sys
import threading
import time
from collections.abc import Iterator
from pathlib import Path

from conclave import Client, Guard, aio, get, lead, put

KIND, ENDPOINTS, USER, ELECTION = sys.argv[1:]


def wait_while_exists(file: str) -> None:
    while Path(file).exists():
        time.sleep(0.1)


def begin(client: Client) -> None:
    print("work began", flush=True)
    wait_while_exists("block")
    if Path("transfer").exists():
        put(client, f"large/{ELECTION}", bytes(1_000_000))
        print("transferred", len(get(client, f"large/{ELECTION}")), flush=True)


def steps(lost: threading.Event | asyncio.Event) -> Iterator[None]:
    """Take the steps that the file `steps` asks for. Yield where the caller must wait between two."""
    if not Path("steps").exists():
        return
    is_blocking = Path("steps").read_text() == "blocking"
    while True:
        checked_at = time.time_ns() // 1_000_000
        if lost.is_set():
            return
        print("step", checked_at, flush=True)
        if is_blocking:
            time.sleep(0.1)
        else:
            yield


def finish() -> None:
    print("work is ending", flush=True)
    wait_while_exists("linger")
    print("work returned", flush=True)


def lead_on_threads(client: Client) -> None:
    def work(guard: Guard) -> None:
        begin(client)
        for _ in steps(guard.lost):
            guard.lost.wait(0.1)
        guard.lost.wait()
        finish()

    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    lead(client, ELECTION, work, stop=stop)


async def lead_on_asyncio(client: Client) -> None:
    async def work(guard: aio.Guard) -> None:
        begin(client)
        for _ in steps(guard.lost):
            await asyncio.sleep(0.1)
        await guard.lost.wait()
        await asyncio.to_thread(finish)

    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    await aio.lead(client, ELECTION, work, stop=stop)


def main() -> None:
    with Client(
        ENDPOINTS,
        user=USER,
        password_file="password" if USER else None,
        token_file="token" if Path("token").exists() else None,
        timeout=120 if Path("transfer").exists() else 10,
    ) as client:
        if KIND == "Asyncio":
            asyncio.run(lead_on_asyncio(client))
        else:
            lead_on_threads(client)


if __name__ == "__main__":
    main()
