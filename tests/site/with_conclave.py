"""An application of the site test. tests/tools/src/bin/site/applications.rs describes its settings and output."""

import os
import sys
import threading
from pathlib import Path

import grpc
from conclave import Client, Instance, Lock, Registration, Session, watch_instances


def report(line):
    os.write(1, f"{line}\n".encode())


def hold(session):
    guard = Lock(session, os.environ["LOCK"]).acquire()
    report("held")
    guard.lost.wait()
    report("lost")


def stand_by(session):
    sys.stdin.read()
    Lock(session, os.environ["STANDBY_LOCK"]).acquire()
    report("took over")


def credentials():
    if "PASSWORD_FILE" in os.environ:
        return {
            "ca_file": os.environ["ETCDCTL_CACERT"],
            "cert_file": os.environ["ETCDCTL_CERT"],
            "key_file": os.environ["ETCDCTL_KEY"],
            "user": os.environ["ETCDCTL_USER"],
            "password_file": os.environ["PASSWORD_FILE"],
        }
    files = [Path(os.environ[f"ETCDCTL_{name}"]).read_bytes() for name in ("CACERT", "KEY", "CERT")]
    tls = grpc.ssl_channel_credentials(*files)
    user, _, password = os.environ.get("ETCDCTL_USER", "").partition(":")
    return {"tls": tls, "user": user, "password": password}


def main():
    with (
        Client(os.environ["ETCDCTL_ENDPOINTS"].split(","), **credentials()) as client,
        Registration(client, os.environ["SERVICE"], Instance("app.test:80")),
        Session(client) as session,
    ):
        for task in (hold, stand_by):
            threading.Thread(target=task, args=(session,), daemon=True).start()
        for instances in watch_instances(client, "beacon"):
            report(instances)


main()
