"""Keys, watches, errors, gevent, and the privacy of the client."""

import asyncio
import os
import re
import subprocess
import sys
import unittest
from pathlib import Path
from unittest.mock import patch

from support import ENDPOINTS, TIMEOUT_S, SessionTestCase

import conclave
from conclave import (
    Client,
    ConclaveError,
    Instance,
    Lock,
    LostError,
    Registration,
    Session,
    aio,
    delete,
    get,
    get_prefix,
    leader,
    put,
    watch_leader,
    watch_prefix,
)
from conclave._connection import Connection


class ClientTest(SessionTestCase):
    def test_under_gevent(self) -> None:
        script = Path(__file__).with_name("under_gevent.py")
        for case, settings in ("GeventTest", {}), ("SubprocessTest", {"GRPC_ENABLE_FORK_SUPPORT": "0"}):
            subprocess.run([sys.executable, script, case], env=os.environ | settings, check=True, timeout=2 * TIMEOUT_S)

    def test_only_reads_and_large_writes_need_a_second_connection(self) -> None:
        with Registration(self.client, "web", Instance("a:1"), ttl=60, drain=0):
            self.writer.put("small", "")
        self.assertIsNone(self.client._core._bulk_router._current)

        with patch.object(Connection, "record_response", autospec=True) as responses:
            self.writer.put("large", bytes(100_000))
            get(self.client, "large")
        used = [call.args[0] for call in responses.call_args_list]
        self.assertGreaterEqual(sum(connection is not self.session._stream.connection for connection in used), 2)

    def test_a_watch_follows_the_leader_until_it_is_closed(self) -> None:
        with watch_leader(self.client, "lock") as leaders:
            self.assertIsNone(next(leaders))
            self.assertRaises(TimeoutError, leaders.next, 0)
            with self.lock:
                self.assertEqual(leaders.next(TIMEOUT_S), b"one")
            self.assertIsNone(leaders.next(TIMEOUT_S))
            leaders._mirror._cancel()  # Breaks the stream.
            with self.lock:
                self.assertEqual(leaders.next(TIMEOUT_S), b"one")
        self.assertEqual(list(leaders), [])

    def test_a_prefix_has_exactly_its_keys(self) -> None:
        for key in b"a", b"a\xff\xff", b"b":
            put(self.client, key, "1")
        self.assertEqual(list(get_prefix(self.client, "")), [b"a", b"a\xff\xff", b"b", self.writer.key])
        with watch_prefix(self.client, b"a\xff") as values:
            self.assertEqual(values.next(TIMEOUT_S), {b"a\xff\xff": b"1"})
            delete(self.client, b"a\xff\xff")
            self.assertEqual(values.next(TIMEOUT_S), {})
        self.assertRaisesRegex(TypeError, "not int", put, self.client, "a", 1)
        self.assertRaisesRegex(ValueError, "empty", delete, self.client, "")

    async def test_a_watch_tells_an_empty_value_from_a_deleted_key(self) -> None:
        async with asyncio.timeout(TIMEOUT_S), aio.watch(self.client, "key") as values:
            self.assertIsNone(await anext(values))
            await aio.put(self.client, "key", "")
            self.assertEqual(await anext(values), b"")
            self.assertEqual(await aio.get_prefix(self.client, "k"), {b"key": b""})
            await aio.delete(self.client, "key")
            self.assertIsNone(await anext(values))

    def test_stale_token_is_renewed(self) -> None:
        self.client._core.login.token = "stale.1"
        self.assertIsNone(leader(self.client, "none"))

    def test_errors_name_their_cause(self) -> None:
        self.assertRaisesRegex(ValueError, "HOST:PORT", Client, "localhost")
        self.assertRaisesRegex(ValueError, "ttl", Session, self.client, ttl=0)
        self.assertRaisesRegex(ConclaveError, "limit", Lock(self.session, "large", value=bytes(4 << 20)).acquire)
        with Client(ENDPOINTS, user="root", password="wrong", timeout=TIMEOUT_S) as client:
            self.assertRaisesRegex(ConclaveError, "authentication failed", Session, client)
            self.assertRaisesRegex(ConclaveError, "authentication failed", next, watch_leader(client, "lock"))
        self.assertRaisesRegex(ConclaveError, "closed", leader, client, "lock")
        self.session.close()
        self.assertRaises(LostError, self.lock.acquire)


class StructureTest(unittest.TestCase):
    def test_no_other_module_uses_a_private_member_of_the_client(self) -> None:
        with Client(ENDPOINTS) as client:
            self.assertEqual([name for name in dir(client) if re.match("_[a-z]", name)], ["_core"])
        modules = Path(conclave.__file__).parent.glob("*.py")
        users = [module.name for module in modules if re.search(r"client\._[a-z]", module.read_text())]
        self.assertEqual(users, ["_client.py"])
