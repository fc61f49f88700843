"""Tests that need a process of their own, because gevent patches it. test_client.py runs them."""

from gevent import monkey

monkey.patch_all()

import os
import subprocess
import time
import unittest
import uuid

import gevent
import grpc
from grpc.experimental.gevent import init_gevent

from conclave import Client, Instance, Lock, Registration, Session, delete, get, leader, put, watch_instances
from conclave._threads import spawn

ENDPOINTS = os.environ["CONCLAVE_ENDPOINTS"]
TIMEOUT_S = 60
block = monkey.get_original("time", "sleep")


class GeventTest(unittest.TestCase):
    def setUp(self) -> None:
        client = Client(ENDPOINTS, user="root", password="secret", timeout=TIMEOUT_S, namespace=f"{uuid.uuid4()}/")
        self.client = self.enterContext(client)
        self.session = self.enterContext(Session(client, ttl=60))
        self.guard = Lock(self.session, "lock").acquire()

    def test_a_session_resumes_sends_heartbeats_and_reports_a_loss_while_the_hub_is_blocked(self) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        safe_until = self.session._table._safe_until
        self.session._stream.close()
        while self.session._table._safe_until < safe_until + 1.5:
            self.assertLess(time.monotonic(), deadline)
            self.assertFalse(self.guard.lost.is_set())
            block(0.05)

        spawn("operator", lambda: delete(self.client, self.guard.key))
        while not self.guard.lost.is_set():
            self.assertLess(time.monotonic(), deadline)
            block(0.05)
        self.assertTrue(self.session.protected)

    def test_waits_let_other_greenlets_run(self) -> None:
        with watch_instances(self.client, "web") as found:
            self.assertEqual(next(found), [])
            waiters = [gevent.spawn(next, found), gevent.spawn(Lock(self.session, "lock").acquire)]
            self.enterContext(Registration(self.client, "web", Instance("a:1"), ttl=60, drain=0))
            gevent.spawn(delete, self.client, self.guard.key)

            self.assertTrue(gevent.wait([self.guard.lost], TIMEOUT_S))
            self.assertEqual(waiters[0].get(timeout=TIMEOUT_S), [Instance("a:1")])
            self.assertTrue(waiters[1].get(timeout=TIMEOUT_S).protected)

    def test_a_timeout_ends_a_wait_for_a_lock(self) -> None:
        with self.assertRaises(gevent.Timeout), gevent.Timeout(0.1):
            Lock(self.session, "lock").acquire()
        self.guard.release()
        with Lock(self.session, "lock", value=b"next").acquire(TIMEOUT_S):
            self.assertEqual(leader(self.client, "lock"), b"next")

    def test_many_greenlets_share_a_client_beside_the_applications_own_grpc(self) -> None:
        init_gevent()
        channel = self.enterContext(grpc.insecure_channel(ENDPOINTS.rpartition("//")[2]))

        def round_trip(key: bytes) -> bytes | None:
            put(self.client, key, key)
            channel.unary_unary("/grpc.health.v1.Health/Check").future(b"").result(TIMEOUT_S)
            return get(self.client, key)

        keys = [b"%d" % number for number in range(50)]
        calls = [gevent.spawn(round_trip, key) for key in keys]
        self.assertEqual([call.get(timeout=TIMEOUT_S) for call in calls], keys)


class SubprocessTest(unittest.TestCase):
    """Needs GRPC_ENABLE_FORK_SUPPORT=0, as the guide advises."""

    def test_a_holder_can_run_programs(self) -> None:
        client = self.enterContext(Client(ENDPOINTS, user="root", password="secret", timeout=TIMEOUT_S))
        with Session(client, ttl=60) as session, Lock(session, uuid.uuid4().hex) as guard:
            for _ in range(20):
                outcome = subprocess.run(["true"], capture_output=True, check=False)
                self.assertEqual((outcome.returncode, outcome.stderr), (0, b""))
            self.assertFalse(guard.lost.is_set())


if __name__ == "__main__":
    unittest.main()
