"""Two servers come, a client sees them by the name of their service, and one goes."""

import json
import logging
import threading
import time
from contextlib import contextmanager

import pyetcd
from pyetcd.events import PutEvent
from store import connect

SERVICE = "greeter/"


@contextmanager
def registered(client, address):
    """Keeps the address known while the block runs."""
    leave = threading.Event()
    thread = threading.Thread(target=register, args=(client, address, leave))
    thread.start()
    try:
        yield
    finally:
        leave.set()
        thread.join()


def register(client, address, leave):
    # The form that Go's resolver for gRPC reads too.
    server = json.dumps({"Op": 0, "Addr": address, "Metadata": None})
    while not leave.is_set():
        try:
            lease = client.lease(30)
            client.put(SERVICE + address, server, lease=lease)
            # No time is left when this process stood still or reached no member for too long. Then it comes back.
            while lease.refresh()[0].TTL:
                if leave.wait(5):
                    lease.revoke()
                    break
        except pyetcd.Etcd3Exception as failure:
            logging.warning("asking another member: %r", failure)
            leave.wait(1)


def follow(client):
    """Yields all addresses, now and after each change."""
    while True:
        try:
            found = client.get_prefix_response(SERVICE)
            servers = {server.key: json.loads(server.value)["Addr"] for server in found.kvs}
            yield sorted(servers.values())
            # Nothing is missed between the list and its changes.
            events, _ = client.watch_prefix(SERVICE, start_revision=found.header.revision + 1)
            for event in events:
                if isinstance(event, PutEvent):
                    servers[event.key] = json.loads(event.value)["Addr"]
                else:
                    servers.pop(event.key, None)
                yield sorted(servers.values())
        except pyetcd.Etcd3Exception as failure:
            logging.warning("asking another member: %r", failure)
            time.sleep(1)


with connect() as client:
    servers = follow(client)
    print(next(servers))
    with registered(client, "10.0.0.1:8080"):
        print(next(servers))
        with registered(client, "10.0.0.2:8080"):
            print(next(servers))
        print(next(servers))
