"""An application of the site test. tests/tools/src/bin/site/applications.rs describes its settings and output."""

import os
import sys
import threading

from kazoo.client import KazooClient, KazooState

# ZooKeeper's recipes ask a holder to pause while it is disconnected.
LINES = {KazooState.CONNECTED: "resumed", KazooState.SUSPENDED: "paused", KazooState.LOST: "lost"}


def report(line):
    os.write(1, f"{line}\n".encode())


def main():
    tls = {}
    if "ETCDCTL_CACERT" in os.environ:
        tls = {
            "use_ssl": True,
            "ca": os.environ["ETCDCTL_CACERT"],
            "certfile": os.environ["ETCDCTL_CERT"],
            "keyfile": os.environ["ETCDCTL_KEY"],
        }
    client = KazooClient(os.environ["ZOOKEEPER_HOSTS"], **tls)
    client.start(timeout=120)
    client.Lock("/" + os.environ["LOCK"]).acquire()
    client.add_listener(lambda state: report(LINES[state]))
    report("held")

    sys.stdin.read()
    client.Lock("/" + os.environ["STANDBY_LOCK"]).acquire()
    report("took over")
    threading.Event().wait()


main()
