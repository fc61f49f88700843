"""Registrations and their records."""

import asyncio
import json
import threading
from dataclasses import replace
from pathlib import Path

from support import TIMEOUT_S, SessionTestCase

from conclave import (
    Instance,
    LostError,
    Registration,
    Watch,
    aio,
    instances,
    leader,
    watch_instances,
)
from conclave._record import encode

RECORDS = json.loads((Path(__file__).parents[2] / "records.json").read_bytes())


class RegistrationTest(SessionTestCase):
    def test_a_watch_reports_a_change_that_its_reader_also_made(self) -> None:
        self.writer.put("web/a:1", encode(Instance("a:1")))
        with watch_instances(self.client, "web") as watch:
            watch.next(TIMEOUT_S).pop()
            self.writer.write({"web/a:1": None})
            self.assertEqual(watch.next(TIMEOUT_S), [])

    def test_an_updated_registration_is_restored(self) -> None:
        instance = Instance("a:1", weight=3, labels={"version": "2"})
        with (
            self.assertLogs("conclave") as logs,
            Registration(self.client, "py/web", instance, ttl=60, drain=0) as registration,
        ):
            self.assertIn("service expose", logs.output[0])
            with watch_instances(self.client, "py/web") as watch:
                self.assertEqual(next(watch).pop(), instance)
                self.assertRaises(TimeoutError, watch.next, 0)  # The reader's own change is no news.
            self.assertEqual(instances(self.client, "py"), [])
            registration.update(healthy=False)
            self.assertRaises(ValueError, registration.update, weight=-1)

            created = self.wait_for_keys("py/web", 1)
            self.writer.write({"py/web/a:1": None})
            created = self.wait_for_keys("py/web", 1, after=created)
            registration._session.close()
            self.wait_for_keys("py/web", 1, after=created)
            self.assertEqual(instances(self.client, "py/web"), [replace(instance, healthy=False)])
        self.assertEqual(instances(self.client, "py/web"), [])
        self.assertRaises(RuntimeError, registration.update, healthy=True)

    def test_workers_share_an_address_and_are_no_leader(self) -> None:
        instance = Instance("http://a:1/x")
        oldest, middle, newest = (Registration(self.client, "web", instance, ttl=60, drain=0) for _ in range(3))
        newest.update(healthy=False)
        self.assertIsNone(leader(self.client, "web"))
        for worker in newest, oldest:
            self.assertEqual(instances(self.client, "web"), [instance])
            worker.close()
        self.assertEqual(instances(self.client, "web"), [instance])

        with Watch(self.client, self.client._core.children("web"), lambda kvs: [kv.key for kv in kvs]) as keys:
            while keys.next(TIMEOUT_S) != [middle._key]:
                pass
        middle.close()
        self.assertEqual(instances(self.client, "web"), [])

    def test_records_are_validated_and_read_field_by_field(self) -> None:
        for address in RECORDS["valid_addresses"]:
            self.assertEqual(json.loads(encode(Instance(address)))["Addr"], address)
        self.assertIsNone(json.loads(encode(Instance("a:1")))["Metadata"])
        for address in RECORDS["unspecified_addresses"]:
            self.assertRaisesRegex(ValueError, "own address", encode, Instance(address))
        odd = [{"labels": {"v": 2}}, {"zone": None}, {"weight": 0.5}, {"healthy": "no"}, {"zone": "z" * 65536}]
        for fields in odd + [{"address": address} for address in RECORDS["invalid_addresses"]]:
            with self.subTest(fields):
                self.assertRaises(ValueError, Registration, self.client, "web", replace(Instance("a:1"), **fields))
        for case in RECORDS["metadata"]:
            self.writer.put("web/a:1", json.dumps({"Addr": "a:1", "Metadata": case.pop("stored")}))
            self.assertEqual(instances(self.client, "web"), [Instance("a:1", **case)])

    def test_a_service_may_exceed_a_page_and_four_mebibytes(self) -> None:
        expected = [Instance(f"a:{port}", zone="z" * 20_000) for port in range(100, 400)]
        for start in range(0, len(expected), 50):
            self.writer.write({f"web/{each.address}": encode(each) for each in expected[start : start + 50]})
        self.assertTrue(instances(self.client, "web") == expected)

    async def test_asyncio_reports_leaders_losses_and_instances(self) -> None:
        async with aio.Session(self.client, ttl=60) as session, aio.watch_leader(self.client, "lock") as leaders:
            self.assertIsNone(await anext(leaders))
            with self.assertRaises(LostError):
                async with aio.Lock(session, "lock", value=b"two") as lock:
                    self.assertEqual(await anext(leaders), b"two")
                    await lock.write({lock.key: None})
                    await lock.lost.wait()
        self.assertEqual([value async for value in leaders], [])

        async with aio.Registration(self.client, "web", Instance("a:1"), ttl=60, drain=0) as registration:
            await registration.update(weight=0)
            self.assertEqual(await anext(aio.watch_instances(self.client, "web")), [Instance("a:1", weight=0)])
        self.assertEqual(await aio.instances(self.client, "web"), [])

    async def test_a_cancelled_opening_is_closed(self) -> None:
        proceed = threading.Event()
        registration = aio.Registration(self.client, "web", Instance("a:1"), ttl=600)
        create = registration._create
        registration._create = lambda: (create(), proceed.wait())[0]
        opening = asyncio.ensure_future(registration)
        await asyncio.to_thread(self.wait_for_keys, "web", 1)
        opening.cancel()
        proceed.set()
        await asyncio.to_thread(self.wait_for_keys, "web", 0)
