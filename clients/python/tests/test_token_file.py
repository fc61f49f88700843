"""Logging in with a token from a file."""

import unittest
import uuid
from functools import partial
from pathlib import Path
from tempfile import TemporaryDirectory

import grpc
from support import ENDPOINTS, TIMEOUT_S, ScriptedMember, serve

from conclave import (
    Client,
    DeniedError,
    get,
)


class TokenFileTest(unittest.TestCase):
    """The lock conformance suite has the cases with real members and signed tokens."""

    def setUp(self) -> None:
        self.directory = Path(self.enterContext(TemporaryDirectory()))
        self.file = self.directory / "token"
        self.sent: list[str] = []

    def renew(self, content: bytes) -> None:
        """Replace the file as a kubelet does."""
        target = self.directory / uuid.uuid4().hex
        target.write_bytes(content)
        (self.directory / "link").symlink_to(target)
        (self.directory / "link").replace(self.file)

    def client_of(self, *accepted_by_member: set[str]) -> Client:
        def respond(accepted: set[str], _: str, context: grpc.ServicerContext) -> None:
            token = dict(context.invocation_metadata())["token"]
            self.sent.append(token)
            if token not in accepted:
                context.abort(grpc.StatusCode.UNAUTHENTICATED, "etcdserver: invalid auth token")

        endpoints = [serve(self, ScriptedMember(partial(respond, accepted))) for accepted in accepted_by_member]
        return self.enterContext(Client(endpoints, token_file=self.file, timeout=TIMEOUT_S))

    def test_each_call_sends_the_newest_usable_token(self) -> None:
        self.renew(b"one")
        client = self.client_of({"one", "two"})
        for content, expected in (b"one\n", "one"), ("\ufefftwo\r\n".encode(), "two"), (b"", "two"):
            self.renew(content)
            get(client, "key")
            self.assertEqual(self.sent[-1], expected)
        self.file.unlink()
        self.assertIsNone(get(client, "key"))

    def test_an_earlier_token_or_another_member_bridges_a_late_key(self) -> None:
        self.renew(b"one")
        accepted = [{"one"}, {"one"}]
        client = self.client_of(*accepted)
        with self.assertLogs("conclave"):
            for content in b"two", b"three":
                self.renew(content)
                get(client, "key")
                self.assertEqual(self.sent[-1], "one")

            for informed in accepted:
                for tokens in accepted:
                    tokens.clear()
                informed.add("three")
                get(client, "key")
                self.assertEqual(self.sent[-1], "three")

    def test_errors_name_the_file_but_not_the_token(self) -> None:
        self.assertRaises(FileNotFoundError, self.client_of, set())
        for content, cause in (b"\n", "no token"), (b"a" * 9000, "larger"), ("a".encode("utf-16"), "ASCII"):
            self.renew(content)
            self.assertRaisesRegex(OSError, cause, self.client_of, set())
        self.assertRaisesRegex(ValueError, "either", Client, ENDPOINTS, user="root", token_file=self.file)

        self.renew(b"confidential")
        client = self.client_of(set())
        client._core.router.connect(TIMEOUT_S)
        client._core.timeout = 0
        with self.assertLogs("conclave") as logs, self.assertRaisesRegex(DeniedError, "invalid auth token") as denial:
            get(client, "key")
        self.assertIn(f"login failed with the token in {self.file}", logs.output[0])
        self.assertNotIn("confidential", f"{logs.output} {denial.exception}")
