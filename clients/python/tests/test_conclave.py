"""Runs against the cluster in CONCLAVE_ENDPOINTS, whose root password is "secret"."""

import os
import time
import unittest
from collections.abc import Callable

from conclave import (
    Client,
    ConclaveError,
    HeldError,
    Instance,
    Lock,
    LostError,
    Registration,
    Session,
    instances,
    leader,
)

ENDPOINTS = os.environ["CONCLAVE_ENDPOINTS"]


class ConclaveTest(unittest.TestCase):
    def setUp(self) -> None:
        self.client = self.enterContext(Client(ENDPOINTS, user="root", password="secret", timeout=60))
        self.session = self.enterContext(Session(self.client, ttl=60))

    def wait_until(self, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + 30
        while not condition():
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.05)

    def test_forced_release_is_noticed(self) -> None:
        with Lock(self.session, "py-lock", value=b"one") as first:
            self.assertTrue(first.protected)
            self.assertEqual(leader(self.client, "py-lock"), b"one")
            for timeout in 0, 0.2:
                self.assertRaises(HeldError, Lock(self.session, "py-lock").acquire, timeout)
            self.session._release(first.key)
            self.wait_until(lambda: not first.protected)
            with Lock(self.session, "py-lock").acquire(30) as second:
                self.assertGreater(second.token, first.token)
        # The attempt that timed out may arrive late. The session then releases its key in the background.
        self.wait_until(lambda: leader(self.client, "py-lock") is None)

    def test_registration_is_restored(self) -> None:
        instance = Instance("a:1", weight=3, labels={"version": "2"})
        with Registration(self.client, "py/web", instance, ttl=60) as registration:
            self.assertEqual(instances(self.client, "py/web"), [instance])
            self.assertEqual(instances(self.client, "py"), [])
            self.session._release(b"py/web/a:1")
            self.wait_until(lambda: instances(self.client, "py/web"))
            registration._session.close()
            self.wait_until(lambda: instances(self.client, "py/web"))
        self.assertEqual(instances(self.client, "py/web"), [])

    def test_stale_token_is_renewed(self) -> None:
        self.client._token = "stale.1"
        self.assertIsNone(leader(self.client, "py-none"))

    def test_errors_name_their_cause(self) -> None:
        self.assertRaisesRegex(ValueError, "HOST:PORT", Client, "localhost")
        self.assertRaisesRegex(ValueError, "ttl", Session, self.client, ttl=0)
        with Client(ENDPOINTS, user="root", password="wrong", timeout=60) as client:
            self.assertRaisesRegex(ConclaveError, "authentication failed", Session, client)
        self.session.close()
        self.assertRaises(LostError, Lock(self.session, "py-closed").acquire)


if __name__ == "__main__":
    unittest.main()
