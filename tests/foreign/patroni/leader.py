"""Runs the etcd client of Patroni as its daemon does, but without PostgreSQL. The argument is the section `etcd3` in JSON.

Each round reads the cluster through a watch, renews the lease, and writes the member's key. If it holds the leader key,
it prints the `step` of the cluster's configuration.
"""

import json
import logging
import sys
import time

from patroni.dcs import get_dcs
from patroni.exceptions import DCSError

MAX_ROUNDS = 3000

log = logging.getLogger(__name__)


def main() -> None:
    logging.basicConfig(level=logging.INFO)
    # With a `loop_wait` of 0, no round skips the renewal.
    settings = {"scope": "db", "name": "first", "ttl": 300, "loop_wait": 0, "retry_timeout": 10}
    store = get_dcs({**settings, "etcd3": json.loads(sys.argv[1])})
    store.attempt_to_acquire_leader()

    for number in range(MAX_ROUNDS):
        try:
            cluster = store.get_cluster()
            if store.touch_member({"round": number}) and cluster.leader and cluster.config:
                print(f"{cluster.leader.name} leads in step {cluster.config.data['step']}", flush=True)
        except DCSError:
            log.exception("the round failed")
        time.sleep(0.1)


if __name__ == "__main__":
    main()
