"""Gets a token with a user's password, which may change while the client runs."""

import math
import random
from contextlib import suppress
from functools import partial
from pathlib import Path

import grpc

from . import _clock
from . import _etcd_pb2 as etcd
from ._connection import MAX_ATTEMPT_TIMEOUT_S, REQUIRE_LEADER, RETRY_PAUSE_S, Connection
from ._credentials import PasswordForms, read_password
from ._errors import OutdatedLoginError, is_wrong_password, log, reason_of
from ._overdue import MisroutedError, await_response
from ._router import Router
from ._threads import Job, Signal, new_lock

MAX_REJOIN_PAUSE_S = 5.0
# By default, a token expires 300 s after its last use.
_RENEWAL_RANGE_S = (180, 240)


class PasswordLogin:
    """Thread-safe. The file at `path` replaces `password`. A client whose `user` is empty never logs in."""

    def __init__(self, user: str, password: str, path: Path | None) -> None:
        self.user = user
        # None until the client has logged in, and empty if authentication is disabled.
        self.token: str | None = None
        self.renew_at = math.inf
        self._mutex = new_lock()
        self._path = path
        self._fixed = PasswordForms(password, password)
        self._has_logged_in = False
        # The password that has worked last, until the cluster refuses it.
        self._accepted: str | None = None
        # The file's content at the latest login, if the cluster refused that login.
        self._refused: PasswordForms | None = None
        self._read()  # Reports a wrong path now.

    def _read(self) -> PasswordForms:
        return read_password(self._path) if self._path else self._fixed

    def schedule_renewal(self) -> None:
        self.renew_at = _clock.now() + random.uniform(*_RENEWAL_RANGE_S)

    def token_after(
        self, ageing: str | None, router: Router, connection: Connection, deadline: float, overdue: float
    ) -> str:
        """Return a token other than `ageing`. If there is none, start or join the connection's one login.

        The login outlives a caller that gives up, so that the next caller does not queue for another password check.
        """
        with self._mutex:
            if (token := self.token) is not None and token != ageing:
                return token
            if connection.login is None or connection.login.done.is_set():
                connection.login = Job("login", partial(self._log_in, connection))
            login = connection.login

        try:
            await_response(router, connection, login.done, deadline, overdue)
        except MisroutedError:
            with self._mutex:
                if connection.login is login:
                    connection.login = None
            raise
        return login.result()

    def _log_in(self, connection: Connection) -> str:
        forms = self._read()
        try:
            token = self._authenticate(connection, forms)
            self.schedule_renewal()
        except grpc.RpcError as error:
            if is_wrong_password(error) and self._path and self._has_logged_in:
                self._refused = forms
                message = f"login failed for {self.user!r} with the password in {self._path}"
                raise OutdatedLoginError(f"{message}: {reason_of(error)}") from error
            if error.details() != "etcdserver: authentication is not enabled":
                raise
            token = ""

        self._has_logged_in = True
        self._refused = None
        with self._mutex:
            self.token = token
        return token

    def _authenticate(self, connection: Connection, forms: PasswordForms) -> str:
        """Return a token for the first password that works, or raise the last refusal."""
        accepted = self._accepted
        *passwords, last = forms.attempts(accepted)
        for password in passwords:
            if password == accepted and password not in forms:
                log.warning("login failed with the password in %s, trying the previous one", self._path)
            try:
                return self._try_password(connection, password)
            except grpc.RpcError as error:
                if not is_wrong_password(error):
                    raise
        return self._try_password(connection, last)

    def _try_password(self, connection: Connection, password: str) -> str:
        request = etcd.AuthenticateRequest(name=self.user, password=password)
        try:
            reply = connection.call("/etcdserverpb.Auth/Authenticate", request, REQUIRE_LEADER, MAX_ATTEMPT_TIMEOUT_S)
        except grpc.RpcError as error:
            if is_wrong_password(error) and password == self._accepted:
                self._accepted = None
            raise

        self._accepted = password
        return etcd.AuthenticateResponse.FromString(reply).token

    def await_new_password(self, stop: Signal, deadline: float = math.inf) -> None:
        """If the password file was refused, wait for it to change.

        Wait only for a few seconds, since the cluster's password may change instead. Faster retries would occupy the
        members with checks of a wrong password.
        """
        deadline = min(deadline, _clock.now() + random.uniform(MAX_REJOIN_PAUSE_S / 2, MAX_REJOIN_PAUSE_S))
        while self._refused and _clock.now() < deadline and not stop.wait(RETRY_PAUSE_S):
            with suppress(OSError):  # The file may be in the middle of its renewal.
                if self._read() != self._refused:
                    return
