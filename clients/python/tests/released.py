"""Runs the test file of a release, which the argument names, on today's package."""

import runpy
import sys
import unittest

from conclave import Session
from conclave.v1.lock_pb2 import ReleaseRequest

# These replace the client's private connections or login. Their successors are in this directory.
PRIVATE_TESTS = {
    "test_an_outage_is_not_reported_as_a_held_lock",
    "test_errors_keep_their_meaning_behind_etcds_proxy",
    "test_a_slow_login_and_a_slow_read_get_more_time",
    # It discards the token to imitate a new password, but the cluster still accepts the one that the client remembers.
    "test_a_session_and_a_watch_wait_for_a_new_password",
}


def delete_key(session: Session, key: bytes) -> None:
    """Stand in for the private method with which the tests of 191e86dd play an operator."""
    session._client._call("/conclave.v1.Lock/Release", ReleaseRequest(key=key))


def main() -> None:
    Session._release = delete_key
    suite = unittest.TestSuite()
    for case in runpy.run_path(sys.argv[1]).values():
        if isinstance(case, type) and issubclass(case, unittest.TestCase):
            names = unittest.defaultTestLoader.getTestCaseNames(case)
            suite.addTests(case(name) for name in names if name not in PRIVATE_TESTS)
    result = unittest.TextTestRunner().run(suite)
    sys.exit(not result.wasSuccessful() or result.testsRun == 0)


if __name__ == "__main__":
    main()
