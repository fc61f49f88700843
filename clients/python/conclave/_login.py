"""Gets a token with a user's password, which may change while the client runs."""

import math
import random
import re
from contextlib import suppress
from functools import partial
from pathlib import Path

import grpc

from . import _clock
from . import _etcd_pb2 as etcd
from ._balancer import LOGIN_COPY_DELAY_S, Call, send_unary
from ._connection import MAX_ATTEMPT_TIMEOUT_S, REQUIRE_LEADER, RETRY_PAUSE_S, Connection
from ._errors import OutdatedLoginError, UnavailableError, is_wrong_password, log, reason_of, rejection
from ._retries import Retries
from ._router import Router
from ._text import decode_text
from ._threads import Job, Signal, new_lock

MAX_REJOIN_PAUSE_S = 5.0
_AUTHENTICATE = "/etcdserverpb.Auth/Authenticate"
# By default, a token expires 300 s after its last use.
_RENEWAL_RANGE_S = (180, 240)
# It includes any blank lines after it. Spaces before it belong to the password.
_FINAL_LINE_END = re.compile(r"[\r\n][ \t\r\n]*\Z")


def _read_password(file: Path) -> list[str]:
    """Return the text without a byte order mark and the final line end, and the exact one. Either may be stored."""
    content = file.read_bytes()
    try:
        exact = content.decode()
    except UnicodeError:
        raise OSError(f"the password in {file} is not UTF-8") from None

    trimmed = _FINAL_LINE_END.sub("", decode_text(content))
    if not trimmed:
        raise OSError(f"{file} contains no password")
    return [exact] if trimmed == exact else [trimmed, exact]


def _passwords_to_try(forms: list[str], accepted: str | None) -> list[str]:
    """Return the passwords for one login, in order. `accepted` is the one that has worked last."""
    if accepted is None or accepted in forms:
        return sorted(forms, key=lambda form: form != accepted)

    # The file has a new password, which the cluster may get minutes later.
    if_cluster_has_changed = forms
    if_cluster_has_not_changed = [accepted]
    if_cluster_changed_between_those_attempts = forms
    return if_cluster_has_changed + if_cluster_has_not_changed + if_cluster_changed_between_those_attempts


class PasswordLogin:
    """Thread-safe. The file at `path` replaces `password`. A client whose `user` is empty never logs in."""

    def __init__(self, user: str, password: str, path: Path | None) -> None:
        self.user = user
        # None until the client has logged in, and empty if authentication is disabled.
        self.token: str | None = None
        self.renew_at = math.inf
        self._mutex = new_lock()
        self._path = path
        self._fixed = [password]
        self._has_logged_in = False
        # The password that has worked last, until the cluster refuses it.
        self._accepted: str | None = None
        # The file's content at the latest login, if the cluster refused that login.
        self._refused: list[str] | None = None
        self._read()  # Reports a wrong path now.

    def _read(self) -> list[str]:
        return _read_password(self._path) if self._path else self._fixed

    def schedule_renewal(self) -> None:
        self.renew_at = _clock.now() + random.uniform(*_RENEWAL_RANGE_S)

    def token_for(self, connection: Connection, retries: Retries) -> str:
        """Return the token for the next attempt, and log in if there is none."""
        return self.token_after(None, retries.router, connection, retries.attempt_deadline) if self.user else ""

    def recover(self, error: grpc.RpcError, token: str, connection: Connection, retries: Retries) -> None:
        """After a member has refused `token`, return when the next attempt is due, or raise if there is none."""
        if not self.user:
            raise rejection(error) from error

        # Another thread may have logged in meanwhile.
        if token == self.token:
            self.token = None
        retries.pause(reason_of(error))

    def token_after(self, ageing: str | None, router: Router, connection: Connection, deadline: float) -> str:
        """Return a token other than `ageing`. If there is none, start or join the connection's one login.

        The login outlives a caller that gives up, so that the next caller does not queue for another password check.
        """
        with self._mutex:
            if (token := self.token) is not None and token != ageing:
                return token
            if connection.login is None or connection.login.done.is_set():
                connection.login = Job("login", partial(self._log_in, router, connection))
            login = connection.login

        if not login.done.wait(deadline - _clock.now()):
            raise UnavailableError("no member responded in time: no response")
        return login.result()

    def _log_in(self, router: Router, connection: Connection) -> str:
        forms = self._read()
        try:
            token = self._authenticate(router, connection, forms)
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

    def _authenticate(self, router: Router, connection: Connection, forms: list[str]) -> str:
        """Return a token for the first password that works, or raise the last refusal."""
        accepted = self._accepted
        for password in _passwords_to_try(forms, accepted):
            if password == accepted and password not in forms:
                log.warning("login failed with the password in %s, trying the previous one", self._path)
            request = etcd.AuthenticateRequest(name=self.user, password=password).SerializeToString()
            send = partial(send_unary, connection.start, _AUTHENTICATE, request, REQUIRE_LEADER, MAX_ATTEMPT_TIMEOUT_S)
            call = router.await_response(Call(router.detector, connection, send, LOGIN_COPY_DELAY_S))
            if not (isinstance(error := call.exception(), grpc.RpcError) and is_wrong_password(error)):
                break
            if password == self._accepted:
                self._accepted = None

        token = etcd.AuthenticateResponse.FromString(call.result()).token
        self._accepted = password
        return token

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
