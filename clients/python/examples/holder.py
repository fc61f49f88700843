"""Take turns with other processes on a lock, and print the fencing token while holding it.

python examples/holder.py http://127.0.0.1:2379 ledger
"""

import sys
import time

from conclave import Client, Lock, LostError, Session, UnavailableError


def take_turns(session: Session, name: str) -> None:
    while True:
        with Lock(session, name) as lock:
            for _ in range(5):
                if lock.protected:
                    print(f"python {lock.token}\n", end="", flush=True)
                    time.sleep(0.05)


def main() -> None:
    if len(sys.argv) not in (3, 4):
        sys.exit("usage: holder.py ENDPOINTS LOCK [GRACE_SECONDS]")
    grace = float(sys.argv[3]) if len(sys.argv) == 4 else None
    with Client(sys.argv[1]) as client:
        while True:
            try:
                with Session(client, ttl=5, grace=grace) as session:
                    take_turns(session, sys.argv[2])
            except (LostError, UnavailableError) as error:
                print(f"{error}; reconnecting", file=sys.stderr)


if __name__ == "__main__":
    main()
