"""What the package's modules share of one client: its connections, retries, reads and writes."""

import os
import threading
import uuid
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor
from contextvars import ContextVar
from functools import partial
from typing import TypedDict, Unpack

import grpc
from google.protobuf.message import Message

from . import _clock, _gevent, _transfer
from . import _etcd_pb2 as etcd
from ._backlog import LARGE_BYTES, Backlog
from ._balancer import BalancerDetector
from ._connection import REQUIRE_LEADER, Connection, Endpoint, Metadata
from ._errors import ClosedError, CompactedError, ConclaveError, ForkedError, UnavailableError, is_stale_token, log
from ._login import PasswordLogin
from ._retries import Retries
from ._router import Router
from ._threads import Signal, spawn, start_clean_up
from ._token_file import TokenFile
from ._turns import Turns
from ._wait_log import WaitLog
from ._watch_monitor import WatchMonitor
from ._watchdog import Watchdog
from .v1.watch_pb2 import KeyValue

_PAGE_KEYS = 250
_MAX_LISTINGS = 5
_MAX_AIO_THREADS = 32
_CLOSE_WAIT_S = 2.0
# In a thread that makes a call for an asyncio task: set when that task is cancelled.
task_cancelled: ContextVar[Signal | None] = ContextVar("conclave_task_cancelled", default=None)


def as_bytes(text: str | bytes) -> bytes:
    if not isinstance(text, str | bytes):
        raise TypeError(f"expected str or bytes, not {type(text).__name__}")
    return text.encode() if isinstance(text, str) else text


class _ReadOptions(TypedDict, total=False):
    may_be_large: bool
    timeout: float | None
    give_up: Signal | None


class Core:
    """Thread-safe. `tls` returns the credentials for a new connection."""

    def __init__(
        self,
        endpoints: list[Endpoint],
        tls: Callable[[], grpc.ChannelCredentials],
        login: PasswordLogin,
        token_file: TokenFile | None,
        timeout: float,
        namespace: bytes,
    ) -> None:
        self.timeout = min(timeout, threading.TIMEOUT_MAX)
        self.namespace = namespace
        self.login = login
        self._token_file = token_file
        self._pid = os.getpid()

        self.router = Router(endpoints, tls, BalancerDetector())
        # It connects only when it is needed. See `router_for`.
        self._bulk_router = Router(endpoints, tls, self.router.detector)
        self.has_sessions = False
        self._writes_beside_heartbeats = Backlog()
        self.watchdog = Watchdog()
        # Reads have their own, because their short deadlines would make it look through all sessions.
        self._read_watchdog = Watchdog()
        self.turns = Turns()
        self.watch_monitor = WatchMonitor()
        self._failing_calls = WaitLog("a call keeps failing, retrying: %s")
        # In the event loop's default executor, an outage would hold up the application's other work.
        self.aio_threads = ThreadPoolExecutor(_MAX_AIO_THREADS, "conclave-aio")
        self._release_gevent = _gevent.cooperate()

    def close(self) -> None:
        if not self.is_inherited:
            if disconnected := start_clean_up(self._disconnect):
                disconnected.wait(_CLOSE_WAIT_S)
            elif threading.main_thread().is_alive():  # Otherwise the process is about to end.
                self._disconnect()
            self._release_gevent()

    def _disconnect(self) -> None:
        self.router.close()
        self._bulk_router.close()
        self.aio_threads.shutdown(wait=False)

    @property
    def is_inherited(self) -> bool:
        """Whether this process is a fork of the one that created the client."""
        return os.getpid() != self._pid

    def check_process(self) -> None:
        if self.is_inherited:
            raise ForkedError(f"this client belongs to process {self._pid}; create a Client and Session after the fork")

    def key(self, key: str | bytes) -> bytes:
        if not key:
            raise ValueError("a key or name must not be empty")
        return self.namespace + as_bytes(key)

    def children(self, name: str) -> tuple[bytes, bytes]:
        """Return the range of the keys under `name/`."""
        return self.key(f"{name}/"), self.key(f"{name}0")

    def router_for(self, *, may_be_large: bool) -> Router:
        """Keep large messages off the connection of the sessions, whose heartbeats would wait behind them."""
        return self._bulk_router if may_be_large and self.has_sessions else self.router

    def renew_token_if_due(self) -> None:
        """Replace an ageing token in the background.

        Otherwise all sessions of a failed member would need a password check at once, which takes longer than their
        locks are protected.
        """
        if self._token_file:
            self._token_file.reread_if_due()
        elif _clock.now() >= self.login.renew_at:
            self.login.schedule_renewal()
            spawn("login", self._renew_token)

    def _renew_token(self) -> None:
        ageing = self.login.token

        def renew(connection: Connection, _: Metadata, deadline: float) -> None:
            self.login.token_after(ageing, self.router, connection, deadline)

        try:
            self.retry(renew)
        except ConclaveError as error:
            log.warning("cannot renew the login: %s", error)

    def retry[T](
        self,
        attempt: Callable[[Connection, Metadata, float], T],
        timeout: float | None = None,
        *,
        router: Router | None = None,
        give_up: Signal | None = None,
    ) -> T:
        """Repeat an idempotent attempt at one member after another. Its last argument is a deadline.

        `give_up` ends the retries before the timeout.
        """
        self.check_process()
        timeout = self.timeout if timeout is None else timeout
        retries = Retries(router or self.router, timeout, self.timeout, give_up, self._failing_calls)
        credentials = self._token_file or self.login

        while True:
            connection = retries.begin_attempt()
            token = ""
            try:
                token = credentials.token_for(connection, retries)
                metadata = (*REQUIRE_LEADER, ("token", token)) if token else REQUIRE_LEADER
                return attempt(connection, metadata, retries.attempt_deadline)
            except OSError as error:
                retries.leave_member(connection, str(error))
            except grpc.RpcError as error:
                # The error is the call, so its traceback forms a cycle that would keep a retired connection open.
                error.__traceback__ = None
                if is_stale_token(error):
                    credentials.recover(error, token, connection, retries)
                else:
                    retries.recover(error, connection)
            except ValueError:  # gRPC's error for a closed channel.
                if self.router.is_closed:
                    raise ClosedError("the client is closed") from None
                raise

    def call(self, path: str, request: Message, headers: Metadata = (), give_up: Signal | None = None) -> bytes:
        self.check_process()  # A fork may have copied the backlog's mutex while it was held.
        give_up = give_up or task_cancelled.get()
        encoded = request.SerializeToString()
        write = partial(_transfer.write, path, encoded, headers, give_up)
        with self._writes_beside_heartbeats.adding(len(encoded)) as backlog:
            router = self.router_for(may_be_large=backlog > LARGE_BYTES)
            if router is self.router:
                return self._exchange(router, write, None, give_up)
        return self._exchange(router, write, None, give_up)

    def _exchange(
        self, router: Router, transfer: _transfer.Transfer, timeout: float | None, give_up: Signal | None
    ) -> bytes:
        def attempt(connection: Connection, metadata: Metadata, deadline: float) -> bytes:
            response = transfer(router, connection, metadata, deadline)
            connection.record_response(response)
            self.record_success(metadata)
            return response

        return self.retry(attempt, timeout, router=router, give_up=give_up)

    def record_success(self, metadata: Metadata) -> None:
        if self._token_file:
            self._token_file.record_success(str(dict(metadata)["token"]))

    def transact(self, request: etcd.TxnRequest, give_up: Signal | None = None) -> bool:
        """Apply a transaction once, however often it is sent. Return whether its conditions held."""
        headers = (("conclave-idempotency-key", uuid.uuid4().hex),)
        response = self.call("/etcdserverpb.KV/Txn", request, headers, give_up)
        return etcd.TxnResponse.FromString(response).succeeded

    def read_range(
        self,
        request: etcd.RangeRequest,
        *,
        may_be_large: bool = True,
        timeout: float | None = None,
        give_up: Signal | None = None,
    ) -> etcd.RangeResponse:
        read = partial(_transfer.read, request.SerializeToString(), self._read_watchdog)
        router = self.router_for(may_be_large=may_be_large)
        return etcd.RangeResponse.FromString(self._exchange(router, read, timeout, give_up or task_cancelled.get()))

    def list_range(self, first: bytes, end: bytes, **options: Unpack[_ReadOptions]) -> tuple[list[KeyValue], int]:
        """Read a range in pages, each within `timeout`. Return its keys and the revision of all pages."""
        for _ in range(_MAX_LISTINGS):
            request = etcd.RangeRequest(key=first, range_end=end, limit=_PAGE_KEYS)
            page = self.read_range(request, **options)
            found = list(page.kvs)
            request.revision = page.header.revision
            try:
                while page.more:
                    request.key = found[-1].key + b"\0"
                    page = self.read_range(request, **options)
                    found += page.kvs
            except CompactedError:
                continue
            return found, request.revision
        raise UnavailableError(f"compactions interrupted {_MAX_LISTINGS} attempts to list {first!r}")
