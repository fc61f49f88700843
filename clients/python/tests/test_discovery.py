"""Following a service."""

import asyncio
import os
import time
import unittest
import uuid
from unittest.mock import patch

from conclave import Client, Instance, ServiceChanges, Watch, aio, delete, put, watch_instances, watch_service_changes
from conclave._record import decode, encode
from conclave._roster import Roster
from conclave.v1.watch_pb2 import KeyValue

ENDPOINTS = os.environ["CONCLAVE_ENDPOINTS"]
TIMEOUT_S = 60


class DiscoveryTest(unittest.IsolatedAsyncioTestCase):
    def setUp(self) -> None:
        client = Client(ENDPOINTS, user="root", password="secret", timeout=TIMEOUT_S, namespace=f"{uuid.uuid4()}/")
        self.client = self.enterContext(client)

    def store(self, address: str, weight: int = 1) -> Instance:
        instance = Instance(address, weight)
        put(self.client, f"web/{address}", encode(instance))
        return instance

    def await_arrival(self, watch: Watch[ServiceChanges], instance: Instance) -> None:
        deadline = time.monotonic() + TIMEOUT_S
        while encode(instance) not in [kv.value for kv in watch._mirror.kvs]:
            self.assertLess(time.monotonic(), deadline)
            time.sleep(0.01)

    def test_a_reader_that_is_behind_gets_only_the_net_changes(self) -> None:
        stored = {address: self.store(address) for address in ("a:1", "b:1", "c:1")}
        with watch_service_changes(self.client, "web") as watch:
            self.assertEqual(watch.next(TIMEOUT_S), ServiceChanges(stored, []))
            for address, weight in ("brief:1", 1), ("b:1", 2), ("b:1", 1), ("c:1", 2):
                self.store(address, weight)
            delete(self.client, "web/a:1")
            delete(self.client, "web/brief:1")
            last = self.store("c:1", 3)
            self.await_arrival(watch, last)

            self.assertEqual(len(watch._mirror._unread), 3)
            self.assertEqual(watch.next(TIMEOUT_S), ServiceChanges({"c:1": last}, ["a:1"]))

    def test_a_new_listing_reports_only_what_was_missed(self) -> None:
        self.store("a:1")
        with watch_service_changes(self.client, "web") as watch:
            watch.next(TIMEOUT_S)
            self.store("b:1")
            watch.next(TIMEOUT_S)
            with patch.object(watch._mirror, "_apply"):
                delete(self.client, "web/a:1")
                added = self.store("c:1")
                watch._mirror._cancel()
                self.await_arrival(watch, added)
            self.assertEqual(watch.next(TIMEOUT_S), ServiceChanges({"c:1": added}, ["a:1"]))

    def test_a_restored_cluster_may_have_another_record_at_the_same_revision(self) -> None:
        roster = Roster(b"web/")
        for instance in Instance("a:1", 1), Instance("a:1", 2):
            kv = KeyValue(key=b"web/a:1", value=encode(instance), create_revision=5, mod_revision=5)
            self.assertEqual(roster.apply({kv.key: kv}), {"a:1": instance})

    def test_each_record_is_decoded_once(self) -> None:
        stored = []
        with patch("conclave._roster.decode", wraps=decode) as counted, watch_instances(self.client, "web") as watch:
            self.assertEqual(watch.next(TIMEOUT_S), [])
            for address in "c:1", "a:1", "b:1":
                stored.append(self.store(address))
                self.assertEqual(watch.next(TIMEOUT_S), stored)
        self.assertEqual(counted.call_count, 3)

    async def test_a_reader_may_edit_the_changes(self) -> None:
        async with asyncio.timeout(TIMEOUT_S), aio.watch_service_changes(self.client, "web") as watch:
            self.assertEqual(await anext(watch), ServiceChanges({}, []))
            self.store("a:1")
            edited = (await anext(watch)).updated["a:1"]
            edited.labels["version"] = "2"
            await aio.put(self.client, "web/a:1", encode(edited))
            self.assertEqual(await anext(watch), ServiceChanges({"a:1": edited}, []))


if __name__ == "__main__":
    unittest.main()
