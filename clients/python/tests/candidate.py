"""A candidate on threads or asyncio, as tests/tests/cluster/lock_conformance/candidate.rs describes."""

import asyncio
import signal
import sys
import threading
import time
from pathlib import Path

from conclave import Client, Guard, aio, lead

KIND, ENDPOINTS, USER, ELECTION = sys.argv[1:]


def wait_while_exists(file: str) -> None:
    while Path(file).exists():
        time.sleep(0.1)


def begin() -> None:
    print("work began", flush=True)
    wait_while_exists("block")


def finish() -> None:
    print("work is ending", flush=True)
    wait_while_exists("linger")
    print("work returned", flush=True)


def lead_on_threads(client: Client) -> None:
    def work(guard: Guard) -> None:
        begin()
        guard.lost.wait()
        finish()

    stop = threading.Event()
    signal.signal(signal.SIGTERM, lambda *_: stop.set())
    lead(client, ELECTION, work, stop=stop)


async def lead_on_asyncio(client: Client) -> None:
    async def work(guard: aio.Guard) -> None:
        begin()
        await guard.lost.wait()
        await asyncio.to_thread(finish)

    stop = asyncio.Event()
    asyncio.get_running_loop().add_signal_handler(signal.SIGTERM, stop.set)
    await aio.lead(client, ELECTION, work, stop=stop)


def main() -> None:
    with Client(ENDPOINTS, user=USER, password_file="password" if USER else None) as client:
        if KIND == "Asyncio":
            asyncio.run(lead_on_asyncio(client))
        else:
            lead_on_threads(client)


if __name__ == "__main__":
    main()
