"""The order in which a stream sends its requests."""

import unittest
from queue import SimpleQueue

from conclave._stream import _paired
from conclave.v1.lock_session_pb2 import LockSessionRequest as Request


class PairingTest(unittest.TestCase):
    def test_only_a_waiting_acquisition_carries_the_release_before_it(self) -> None:
        first, second = Request(release={"id": 1}), Request(release={"id": 2})
        attempt, beat = Request(acquire={"id": 3, "no_wait": True}), Request(beat={"number": 1})
        carrier = Request(acquire={"id": 3, "release": {"id": 2}})
        for queued, sent in [
            ([first, second, Request(acquire={"id": 3}), beat], [first, carrier, second, beat]),
            ([first, attempt], [first, attempt]),
            ([first, beat, second], [first, beat, second]),
        ]:
            requests: SimpleQueue[Request | None] = SimpleQueue()
            for request in [*queued, None]:
                requests.put(request)
            self.assertEqual(list(_paired(requests)), sent)
