"""Follows a range of keys.

A `Mirror` lists the range and then watches it, in a background thread. Whenever the watch ends, the mirror lists the
range again. A `Watch` is the public iterator. Its `view` function turns the mirror's keys into a value.
"""

import copy
import itertools
import threading
import weakref
from collections.abc import Callable
from contextlib import suppress
from functools import partial
from typing import Self

import grpc

from . import _clock
from ._balancer import Call, Copy
from ._client import Client, Closable, core_of
from ._connection import Connection, Metadata
from ._core import Core
from ._errors import ConclaveError, OutdatedLoginError, UnavailableError, log
from ._router import Router
from ._threads import Signal, new_lock, spawn, start_clean_up
from ._watch_monitor import WatchStream, transfer_time
from .v1.watch_pb2 import Event, KeyValue, WatchCreateRequest, WatchResponse

_RESTART_PAUSE_S = 0.5
_MAX_LISTING_TIMEOUT_S = 900.0


class Mirror:
    """A copy of a range that a thread keeps current across outages and compactions. It sets `changed` each time."""

    def __init__(self, core: Core, keys: tuple[bytes, bytes], changed: Signal, *, may_be_large: bool) -> None:
        core.check_process()
        self.core = core
        self.changed = changed
        self.closed = Signal()
        # Why it stopped by itself.
        self.error: ConclaveError | None = None
        # Guards the next three fields.
        self._mutex = new_lock()
        # Rises with each listing and each event. It is 0 before the first listing.
        self.version = 0
        self._by_key: dict[bytes, KeyValue] = {}
        # The keys that were written since `take_changes`, and whether each existed at that time.
        self._unread: dict[bytes, bool] = {}
        self._first, self._end = keys
        self._may_be_large = may_be_large
        self._listing_timeout = core.timeout
        self._cancel: Callable[[], object] = lambda: None
        spawn("watch", self._run)

    @property
    def kvs(self) -> list[KeyValue] | None:
        """All keys, or None before the first listing."""
        with self._mutex:
            return list(self._by_key.values()) if self.version else None

    def take_changes(self) -> dict[bytes, KeyValue | None] | None:
        """Return the keys written since the previous call, with None for a deleted one. Return None before a listing."""
        with self._mutex:
            changed = {key: self._by_key.get(key) for key in self._unread}
            self._unread = {}
            return changed if self.version else None

    def close(self) -> None:
        if not self.core.is_inherited:
            self.closed.set()
            start_clean_up(self._cancel)
            self.changed.set()

    def _run(self) -> None:
        while not self.closed.is_set():
            try:
                self._read_and_follow()
            except OutdatedLoginError as error:
                log.warning("cannot watch %r, retrying: %s", self._first, error)
                self.core.login.await_new_password(self.closed)
            except ConclaveError as error:
                if self.closed.is_set():
                    return
                if not self.version or not isinstance(error, UnavailableError):
                    self.error = error
                    return self.close()
                log.warning("cannot watch %r, retrying: %s", self._first, error)
            self.closed.wait(_RESTART_PAUSE_S)

    def _allow_twice(self, seconds: float) -> None:
        """Set the timeout of the next listing. The range may have outgrown the client's timeout on a slow link."""
        self._listing_timeout = max(self.core.timeout, min(2 * seconds, _MAX_LISTING_TIMEOUT_S))

    def _read_and_follow(self) -> None:
        began = _clock.now()
        try:
            kvs, revision = self.core.list_range(
                self._first,
                self._end,
                may_be_large=self._may_be_large,
                timeout=self._listing_timeout,
                give_up=self.closed,
            )
        except UnavailableError:
            self._allow_twice(self._listing_timeout)
            raise
        elapsed = _clock.now() - began
        self._allow_twice(max(elapsed, self.core.timeout))
        transfer_s = transfer_time([len(kv.value) for kv in kvs], elapsed)
        self._replace(kvs)

        router = self.core.router_for(may_be_large=self._may_be_large)
        # Watch only once (`timeout=0`), because a new watch needs a new listing. `retry` still switches to another
        # member after a failure. An error can be ignored here: if its cause lasts, the next listing raises it.
        with suppress(ConclaveError):
            self.core.retry(partial(self._follow, revision, transfer_s, router), timeout=0, router=router)

    def _follow(
        self, revision: int, transfer_s: float, router: Router, connection: Connection, metadata: Metadata, _: float
    ) -> None:
        def send() -> Copy[WatchStream]:
            create = WatchCreateRequest(key=self._first, range_end=self._end, start_revision=revision + 1)
            stream = WatchStream(connection, create, metadata, transfer_s)
            self._cancel = stream.cancel
            return Copy(stream, stream.creation.done, stream.cancel)

        stream = router.await_response(Call(router.detector, connection, send))
        self._cancel = stream.cancel
        try:
            created = stream.creation.result()
            stream.member = created.header.member_id
            connection.heard_at[stream.member] = _clock.now()

            with self.core.watch_monitor.watching(router, connection, stream):
                for response in itertools.chain([created], stream.responses):
                    connection.heard_at[stream.member] = _clock.now()
                    answers_ping = response.created and response is not created
                    if (response.canceled and not answers_ping) or self.closed.is_set():
                        return
                    self._apply(response)
        except grpc.RpcError:
            if not self.closed.is_set():
                raise
        finally:
            stream.cancel()

    def _apply(self, response: WatchResponse) -> None:
        with self._mutex:
            self.version += len(response.events)
            for event in response.events:
                if event.type == Event.DELETE:
                    self._remove(event.kv.key)
                else:
                    self._put(event.kv)
        if response.events:
            self.changed.set()

    def _replace(self, kvs: list[KeyValue]) -> None:
        with self._mutex:
            for key in list(self._by_key):
                self._remove(key)
            for kv in kvs:
                self._put(kv)
            self.version += 1
        self.changed.set()

    def _put(self, kv: KeyValue) -> None:
        self._unread.setdefault(kv.key, kv.key in self._by_key)
        self._by_key[kv.key] = kv

    def _remove(self, key: bytes) -> None:
        is_known_to_reader = self._unread.setdefault(key, key in self._by_key)
        self._by_key.pop(key, None)
        # Keys that come and go must not pile up behind a reader that has stopped.
        if not is_known_to_reader:
            del self._unread[key]


class Watch[T](Closable):
    """An iterator over the current value and then each new one, for one reader. A slow reader gets only the newest.

    After the first value, it waits out any outage.
    """

    def __init__(self, client: Client, keys: tuple[bytes, bytes], view: Callable[[list[KeyValue]], T]) -> None:
        self._view = view
        self._seen_version = 0
        self._start(client, keys)

    def _start(self, client: Client, keys: tuple[bytes, bytes]) -> None:
        self._mirror = Mirror(core_of(client), keys, Signal(), may_be_large=True)
        # The latest value, or empty before the first.
        self._last: list[T] = []
        weakref.finalize(self, self._mirror.close).atexit = False

    def next(self, timeout: float | None = None) -> T:
        """Return the next value. Raise TimeoutError after `timeout` seconds, or StopIteration once closed."""
        deadline = None if timeout is None or timeout >= threading.TIMEOUT_MAX else _clock.now() + timeout
        while not (values := self._poll()):
            if not self._mirror.changed.wait(None if deadline is None else deadline - _clock.now()):
                raise TimeoutError("the watched value did not change")
        return values[0]

    def close(self) -> None:
        """End the iteration, from any thread."""
        self._mirror.close()

    def __iter__(self) -> Self:
        return self

    def __next__(self) -> T:
        return self.next()

    def _poll(self) -> list[T]:
        """Return the next value, or nothing if there is none yet. It is a list because None can be a value."""
        mirror = self._mirror
        mirror.core.check_process()
        mirror.changed.clear()
        if mirror.closed.is_set():
            raise mirror.error or StopIteration
        return self._take_new()

    def _take_new(self) -> list[T]:
        """Do the work of `_poll` for an open mirror. A subclass that overrides this needs no view."""
        version = self._mirror.version
        if version == self._seen_version:
            return []
        self._seen_version = version
        # The reader may edit its value, which must not affect the next comparison.
        return copy.deepcopy(self._last) if self._store(self._view(self._mirror.kvs or [])) else []

    def _store(self, value: T) -> bool:
        previous = self._last
        self._last = [value]
        return self._last != previous
