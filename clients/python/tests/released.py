"""Runs the tests of a release, whose directory the argument names, on today's package."""

import sys
import unittest
from functools import reduce
from types import SimpleNamespace

import conclave
from conclave import Client, Session
from conclave._connection import Connection
from conclave.v1.lock_pb2 import ReleaseRequest

# These replace the client's private connections or login. Their successors are in this directory.
PRIVATE_TESTS = {
    "test_an_outage_is_not_reported_as_a_held_lock",
    "test_errors_keep_their_meaning_behind_etcds_proxy",
    "test_a_slow_login_and_a_slow_read_get_more_time",
    # It discards the token to imitate a new password, but the cluster still accepts the one that the client remembers.
    "test_a_session_and_a_watch_wait_for_a_new_password",
}
# The private members of Client that released tests use, and the paths to them today.
MOVED_MEMBERS = {
    "_accepted_password": "_core.login._accepted",
    "_bulk_router": "_core._bulk_router",
    "_children": "_core.children",
    "_list": "_core.list_range",
    "_renew_token_at": "_core.login.renew_at",
    "_retry": "_core.retry",
    "_router": "_core.router",
    "_timeout": "_core.timeout",
    "_token": "_core.login.token",
}


class PublicLoader(unittest.TestLoader):
    def getTestCaseNames(self, testCaseClass: type[unittest.TestCase]) -> list[str]:
        return [name for name in super().getTestCaseNames(testCaseClass) if name not in PRIVATE_TESTS]


def forward_to(path: str) -> property:
    *parents, name = path.split(".")
    return property(
        lambda client: getattr(reduce(getattr, parents, client), name),
        lambda client, value: setattr(reduce(getattr, parents, client), name, value),
        lambda client: delattr(reduce(getattr, parents, client), name),
    )


def delete_key(session: Session, key: bytes) -> None:
    """Stand in for the private method with which the tests of 191e86dd play an operator."""
    session._core.call("/conclave.v1.Lock/Release", ReleaseRequest(key=key))


def hide_surveys(member: type) -> None:
    """Keep a released `ScriptedMember` from counting a survey as work. Only probes were such calls at that time."""
    create = member.__init__
    member.__init__ = lambda self, respond: create(
        self, lambda method, context: None if method == "AuthStatus" else respond(method, context)
    )


def main() -> None:
    Session._release = delete_key
    conclave._client.Connection = Connection  # The tests of a9a5c95f import it from there.
    # A test of 95d17781 patches these to shorten a wait that is gone.
    conclave._overdue = SimpleNamespace(_IDENTIFY_AFTER_S=0, MAX_ATTEMPT_TIMEOUT_S=0)
    for name, path in MOVED_MEMBERS.items():
        setattr(Client, name, forward_to(path))

    suite = PublicLoader().discover(sys.argv[1])
    if member := getattr(sys.modules.get("test_conclave"), "ScriptedMember", None):
        hide_surveys(member)
    result = unittest.TextTestRunner().run(suite)
    sys.exit(not result.wasSuccessful() or result.testsRun == 0)


if __name__ == "__main__":
    main()
