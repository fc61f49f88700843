"""A leader under kazoo's lock, for the takeover benchmark: leader.py SERVERS LOCK STEPS_FILE.

It appends the time of each step to the file, and pauses while it is disconnected, as kazoo's manual asks.
It hangs once STEPS_FILE.hang exists.
"""

import os
import sys
import time

from kazoo.client import KazooClient, KazooState

STEP_SECONDS = 0.02


def exit_if_lost(state: str) -> None:
    if state == KazooState.LOST:
        os._exit(1)


def main(servers: str, lock: str, steps_file: str) -> None:
    client = KazooClient(servers)
    client.start()
    client.add_listener(exit_if_lost)

    with client.Lock(f"/{lock}"), open(steps_file, "a", buffering=1) as steps:
        while True:
            if client.state == KazooState.CONNECTED and not os.path.exists(f"{steps_file}.hang"):
                steps.write(f"{time.time()}\n")
            time.sleep(STEP_SECONDS)


if __name__ == "__main__":
    main(*sys.argv[1:])
