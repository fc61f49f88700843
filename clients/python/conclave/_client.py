"""The client: its login, retries and reads."""

import math
import os
import random
import threading
import uuid
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from contextlib import suppress
from contextvars import ContextVar
from functools import partial
from typing import Self, TypeVar

import grpc
from google.protobuf.message import Message

from . import _clock, _gevent, _transfer
from . import _etcd_pb2 as etcd
from ._backlog import LARGE_BYTES, Backlog
from ._connection import ATTEMPT_TIMEOUT_S, MAX_ATTEMPT_TIMEOUT_S, REQUIRE_LEADER, Connection, Endpoint, Metadata
from ._credentials import File, PasswordForms, absolute, read_password, read_tls
from ._errors import (
    ClosedError,
    CompactedError,
    ConclaveError,
    ForkedError,
    OutdatedLoginError,
    UnavailableError,
    is_member_full,
    is_stale_token,
    is_transient,
    is_wrong_password,
    log,
    reason_of,
    rejection,
)
from ._overdue import CALL_OVERDUE_S, MisroutedError, await_response
from ._router import Router
from ._threads import Job, Signal, new_lock, sleep, spawn, start_clean_up
from ._token_file import TokenFile
from ._wait_log import WaitLog
from ._watch_monitor import WatchMonitor
from ._watchdog import Watchdog
from .v1.watch_pb2 import KeyValue

T = TypeVar("T")
RETRY_PAUSE_S = 0.1
MAX_REJOIN_PAUSE_S = 5.0
_FIRST_PAUSE_S = 0.025
_MAX_PAUSE_S = 0.5
# Each refusal of all tokens costs a new connection.
_MAX_REFUSED_PAUSE_S = 2.0
# By default, a token expires 300 s after its last use.
_TOKEN_RENEWAL_RANGE_S = (180, 240)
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


def _connect(router: Router, timeout: float, give_up: Signal | None) -> Connection:
    deadline = _clock.now() + timeout
    while give_up and _clock.now() + RETRY_PAUSE_S < deadline:
        if give_up.is_set():
            raise UnavailableError("no member responded in time")
        with suppress(UnavailableError):
            return router.connect(RETRY_PAUSE_S)
    return router.connect(deadline - _clock.now())


class Client:
    """A cluster, reached through any of its members. Threads and tasks may share it; processes may not.

    `endpoints` is a list or a comma-separated string. `timeout` limits each call in seconds, including its retries,
    but an attempt always gets 2 s. `namespace` is a prefix for all keys and names.

    The PEM files replace `tls`, and `password_file` replaces `password`. Each connection and login reads them again.
    If the cluster refuses a password file that has worked, sessions, candidates, registrations and watches keep trying.

    `token_file` replaces the user and password with a token from an OpenID Connect issuer. Each call reads it again,
    and retries a refusal like an outage.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str],
        *,
        tls: grpc.ChannelCredentials | None = None,
        user: str = "",
        password: str = "",
        timeout: float = 10.0,
        namespace: str = "",
        ca_file: File | None = None,
        cert_file: File | None = None,
        key_file: File | None = None,
        password_file: File | None = None,
        token_file: File | None = None,
    ) -> None:
        if not endpoints:
            raise ValueError("no endpoint was given")
        has_tls_files = ca_file is not None or cert_file is not None
        if (cert_file is None) != (key_file is None):
            raise ValueError("cert_file and key_file must be given together")
        if has_tls_files and tls is not None:
            raise ValueError("give either tls or the PEM files")
        if password_file is not None and (password or not user):
            raise ValueError("password_file needs a user, and replaces password")
        if token_file is not None and (user or password):
            raise ValueError("give either token_file or a user and password")

        read_files = partial(read_tls, absolute(ca_file), absolute(cert_file), absolute(key_file))
        password_path = absolute(password_file)
        self._user = user
        fixed = PasswordForms(password, password)
        self._password: Callable[[], PasswordForms] = lambda: read_password(password_path) if password_path else fixed
        # Report a wrong path now. Later, a file may be missing only because it is being renewed.
        read_files()
        self._password()
        token_path = absolute(token_file)
        self._token_file = TokenFile(token_path) if token_path else None

        listed = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        parsed = [Endpoint(endpoint, has_tls=has_tls_files or tls is not None) for endpoint in listed]
        self._router = Router(parsed, lambda: tls or read_files())
        # It connects only when it is needed. See `_router_for`.
        self._bulk_router = Router(parsed, lambda: tls or read_files())
        self._has_sessions = False
        self._writes_beside_heartbeats = Backlog()
        self._watchdog = Watchdog()
        # Reads have their own, because their short deadlines would make it look through all sessions.
        self._read_watchdog = Watchdog()
        self._watch_monitor = WatchMonitor()
        self._failing_calls = WaitLog("a call keeps failing, retrying: %s")
        # In the event loop's default executor, an outage would hold up the application's other work.
        self._aio_threads = ThreadPoolExecutor(_MAX_AIO_THREADS, "conclave-aio")
        self._release_gevent = _gevent.cooperate()

        # None until the client has logged in, and empty if authentication is disabled.
        self._token: str | None = None
        self._renew_token_at = math.inf
        self._login_mutex = new_lock()
        self._password_path = password_path
        self._has_logged_in = False
        # The password that has worked last, until the cluster refuses it.
        self._accepted_password: str | None = None
        # The file's content at the latest login, if the cluster refused that login.
        self._refused_password: PasswordForms | None = None
        self._timeout = min(timeout, threading.TIMEOUT_MAX)
        self._namespace = as_bytes(namespace)
        self._pid = os.getpid()

    def close(self) -> None:
        """Close the connections. First stop `lead`, and close sessions and registrations."""
        if not self._is_inherited:
            if disconnected := start_clean_up(self._disconnect):
                disconnected.wait(_CLOSE_WAIT_S)
            elif threading.main_thread().is_alive():  # Otherwise the process is about to end.
                self._disconnect()
            self._release_gevent()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _disconnect(self) -> None:
        self._router.close()
        self._bulk_router.close()
        self._aio_threads.shutdown(wait=False)

    @property
    def _is_inherited(self) -> bool:
        """Whether this process is a fork of the one that created the client."""
        return os.getpid() != self._pid

    def _check_process(self) -> None:
        if self._is_inherited:
            raise ForkedError(f"this client belongs to process {self._pid}; create a Client and Session after the fork")

    def _key(self, key: str | bytes) -> bytes:
        if not key:
            raise ValueError("a key or name must not be empty")
        return self._namespace + as_bytes(key)

    def _children(self, name: str) -> tuple[bytes, bytes]:
        """Return the range of the keys under `name/`."""
        return self._key(f"{name}/"), self._key(f"{name}0")

    def _router_for(self, *, may_be_large: bool) -> Router:
        """Keep large messages off the connection of the sessions, whose heartbeats would wait behind them."""
        return self._bulk_router if may_be_large and self._has_sessions else self._router

    def _token_after(
        self, ageing: str | None, router: Router, connection: Connection, deadline: float, overdue: float
    ) -> str:
        """Return a token other than `ageing`. If there is none, start or join the connection's one login.

        The login outlives a caller that gives up, so that the next caller does not queue for another password check.
        """
        with self._login_mutex:
            if (token := self._token) is not None and token != ageing:
                return token
            if connection.login is None or connection.login.done.is_set():
                connection.login = Job("login", partial(self._log_in, connection))
            login = connection.login

        try:
            await_response(router, connection, login.done, deadline, overdue)
        except MisroutedError:
            with self._login_mutex:
                if connection.login is login:
                    connection.login = None
            raise
        return login.result()

    def _log_in(self, connection: Connection) -> str:
        forms = self._password()
        try:
            token = self._authenticate(connection, forms)
            self._schedule_token_renewal()
        except grpc.RpcError as error:
            if is_wrong_password(error) and self._password_path and self._has_logged_in:
                self._refused_password = forms
                message = f"login failed for {self._user!r} with the password in {self._password_path}"
                raise OutdatedLoginError(f"{message}: {reason_of(error)}") from error
            if error.details() != "etcdserver: authentication is not enabled":
                raise
            token = ""

        self._has_logged_in = True
        self._refused_password = None
        with self._login_mutex:
            self._token = token
        return token

    def _authenticate(self, connection: Connection, forms: PasswordForms) -> str:
        """Return a token for the first password that works, or raise the last refusal."""
        accepted = self._accepted_password
        *passwords, last = forms.attempts(accepted)
        for password in passwords:
            if password == accepted and password not in forms:
                log.warning("login failed with the password in %s, trying the previous one", self._password_path)
            try:
                return self._try_password(connection, password)
            except grpc.RpcError as error:
                if not is_wrong_password(error):
                    raise
        return self._try_password(connection, last)

    def _try_password(self, connection: Connection, password: str) -> str:
        request = etcd.AuthenticateRequest(name=self._user, password=password)
        try:
            reply = connection.call("/etcdserverpb.Auth/Authenticate", request, REQUIRE_LEADER, MAX_ATTEMPT_TIMEOUT_S)
        except grpc.RpcError as error:
            if is_wrong_password(error) and password == self._accepted_password:
                self._accepted_password = None
            raise

        self._accepted_password = password
        return etcd.AuthenticateResponse.FromString(reply).token

    def _await_new_password(self, stop: Signal, deadline: float = math.inf) -> None:
        """If the password file was refused, wait for it to change.

        Wait only for a few seconds, since the cluster's password may change instead. Faster retries would occupy the
        members with checks of a wrong password.
        """
        deadline = min(deadline, _clock.now() + random.uniform(MAX_REJOIN_PAUSE_S / 2, MAX_REJOIN_PAUSE_S))
        while self._refused_password and _clock.now() < deadline and not stop.wait(RETRY_PAUSE_S):
            with suppress(OSError):  # The file may be in the middle of its renewal.
                if self._password() != self._refused_password:
                    return

    def _schedule_token_renewal(self) -> None:
        self._renew_token_at = _clock.now() + random.uniform(*_TOKEN_RENEWAL_RANGE_S)

    def _renew_token_if_due(self) -> None:
        """Replace an ageing token in the background.

        Otherwise all sessions of a failed member would need a password check at once, which takes longer than their
        locks are protected.
        """
        if self._token_file:
            self._token_file.reread_if_due()
        elif _clock.now() >= self._renew_token_at:
            self._schedule_token_renewal()
            spawn("login", self._renew_token)

    def _renew_token(self) -> None:
        ageing = self._token

        def renew(connection: Connection, _: Metadata, deadline: float) -> None:
            self._token_after(ageing, self._router, connection, deadline, CALL_OVERDUE_S)

        try:
            self._retry(renew)
        except ConclaveError as error:
            log.warning("cannot renew the login: %s", error)

    def _retry(
        self,
        attempt: Callable[[Connection, Metadata, float], T],
        timeout: float | None = None,
        *,
        router: Router | None = None,
        overdue: float = CALL_OVERDUE_S,
        give_up: Signal | None = None,
    ) -> T:
        """Repeat an idempotent attempt at one member after another. Its last argument is a deadline.

        `overdue` applies to a login that the attempt needs. `give_up` ends the retries before the timeout.
        """
        self._check_process()
        router = router or self._router
        began = _clock.now()
        deadline = began + (self._timeout if timeout is None else timeout)
        untried_members = router.members_to_try - 1
        pause = _FIRST_PAUSE_S
        advice = ""
        while True:
            connection = _connect(router, max(deadline - _clock.now(), ATTEMPT_TIMEOUT_S), give_up)
            limit = max(deadline, _clock.now() + ATTEMPT_TIMEOUT_S)
            max_pause = _MAX_PAUSE_S
            token = self._token_file.choose() if self._token_file else ""
            try:
                if self._user:
                    token = self._token_after(None, router, connection, limit, overdue)
                return attempt(connection, (*REQUIRE_LEADER, ("token", token)) if token else REQUIRE_LEADER, limit)
            except MisroutedError as error:
                reason = str(error)
                pause = _FIRST_PAUSE_S
            except OSError as error:
                reason = str(error)
                router.leave(connection)
            except grpc.RpcError as error:
                reason = reason_of(error)
                # The error is the call, so its traceback forms a cycle that would keep a retired connection open.
                error.__traceback__ = None
                if self._token_file and is_stale_token(error):
                    if self._token_file.record_refusal(token, reason) and _clock.now() < deadline + ATTEMPT_TIMEOUT_S:
                        continue
                    # Another member may have the token's key. Open watches outlive their tokens, so they stay.
                    router.retire(connection)
                    max_pause = _MAX_REFUSED_PAUSE_S
                    if _clock.now() >= deadline:
                        raise OutdatedLoginError(self._token_file.describe_refusal(reason)) from error
                elif self._user and is_stale_token(error):
                    # Another thread may have logged in meanwhile.
                    if token == self._token:
                        self._token = None
                elif is_member_full(error) and untried_members > 0:
                    untried_members -= 1
                    router.retire(connection)
                    continue
                elif is_transient(error):
                    # The attempt used all of its time. gRPC's timer, or the member's, can fire a little early.
                    if _clock.now() >= limit - RETRY_PAUSE_S:
                        advice = f"; for a large transfer on a slow link, raise `timeout` (now {self._timeout:g} s)"
                    router.leave(connection)
                else:
                    raise rejection(error) from error
            except ValueError:  # gRPC's error for a closed channel.
                if not self._router.is_closed:
                    raise
                break

            if _clock.now() >= deadline or (give_up and give_up.is_set()):
                raise UnavailableError(f"no member responded in time: {reason}{advice}")
            self._failing_calls.warn_if_due(began, reason)
            sleep(min(pause, deadline - _clock.now()))
            pause = min(pause * 1.5, max_pause)
        raise ClosedError("the client is closed")

    def _call(self, path: str, request: Message, headers: Metadata = (), give_up: Signal | None = None) -> bytes:
        self._check_process()  # A fork may have copied the backlog's mutex while it was held.
        give_up = give_up or task_cancelled.get()
        encoded = request.SerializeToString()
        with self._writes_beside_heartbeats.adding(len(encoded)) as backlog:
            router = self._router_for(may_be_large=backlog > LARGE_BYTES)
            if router is self._router:
                return self._write(router, path, encoded, headers, give_up)
        return self._write(router, path, encoded, headers, give_up)

    def _write(self, router: Router, path: str, encoded: bytes, headers: Metadata, give_up: Signal | None) -> bytes:
        def attempt(connection: Connection, metadata: Metadata, deadline: float) -> bytes:
            response = _transfer.write(router, connection, path, encoded, metadata + headers, deadline, give_up)
            connection.record_response(response)
            self._record_success(metadata)
            return response

        return self._retry(attempt, router=router, give_up=give_up)

    def _record_success(self, metadata: Metadata) -> None:
        if self._token_file:
            self._token_file.record_success(dict(metadata)["token"])

    def _transact(self, request: etcd.TxnRequest, give_up: Signal | None = None) -> bool:
        """Apply a transaction once, however often it is sent. Return whether its conditions held."""
        headers = (("conclave-idempotency-key", uuid.uuid4().hex),)
        response = self._call("/etcdserverpb.KV/Txn", request, headers, give_up)
        return etcd.TxnResponse.FromString(response).succeeded

    def _range(
        self,
        request: etcd.RangeRequest,
        *,
        may_be_large: bool = True,
        timeout: float | None = None,
        give_up: Signal | None = None,
    ) -> etcd.RangeResponse:
        encoded = request.SerializeToString()
        router = self._router_for(may_be_large=may_be_large)
        give_up = give_up or task_cancelled.get()

        def attempt(connection: Connection, metadata: Metadata, deadline: float) -> bytes:
            response = _transfer.read(router, connection, encoded, metadata, deadline, self._read_watchdog)
            connection.record_response(response)
            self._record_success(metadata)
            return response

        return etcd.RangeResponse.FromString(self._retry(attempt, timeout, router=router, give_up=give_up))

    def _list(
        self,
        first: bytes,
        end: bytes,
        *,
        may_be_large: bool = True,
        timeout: float | None = None,
        give_up: Signal | None = None,
    ) -> tuple[list[KeyValue], int]:
        """Read a range in pages, each within `timeout`. Return its keys and the revision of all pages."""
        read = partial(self._range, may_be_large=may_be_large, timeout=timeout, give_up=give_up)
        for _ in range(_MAX_LISTINGS):
            request = etcd.RangeRequest(key=first, range_end=end, limit=_PAGE_KEYS)
            page = read(request)
            found = list(page.kvs)
            request.revision = page.header.revision
            try:
                while page.more:
                    request.key = found[-1].key + b"\0"
                    page = read(request)
                    found += page.kvs
            except CompactedError:
                continue
            return found, request.revision
        raise UnavailableError(f"compactions interrupted {_MAX_LISTINGS} attempts to list {first!r}")
