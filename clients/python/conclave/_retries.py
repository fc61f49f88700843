"""Decides whether, where and when a call is tried again.

| The attempt failed because  | The next attempt goes                            | Decided by              |
|-----------------------------|--------------------------------------------------|-------------------------|
| The connection broke        | To another member, after a pause                 | `leave_member`          |
| The error is transient      | To another member, after a pause                 | `recover`               |
| The member is full          | To another member at once, until all were tried  | `recover`               |
| A password's token is stale | To the same member, after a pause and a login    | `PasswordLogin.recover` |
| A file's token was refused  | With another token, or else to another member    | `TokenFile.recover`     |

Any other error ends the call. So does a pause that is due after the deadline.
"""

import grpc

from . import _clock
from ._connection import ATTEMPT_TIMEOUT_S, RETRY_PAUSE_S, Connection
from ._errors import UnavailableError, is_member_full, is_transient, reason_of, rejection
from ._router import Router
from ._threads import Signal, sleep
from ._wait_log import WaitLog

_FIRST_PAUSE_S = 0.025
_MAX_PAUSE_S = 0.5


class Retries:
    """The attempts of one call. `client_timeout` is the setting that an error recommends to raise."""

    def __init__(
        self, router: Router, timeout: float, client_timeout: float, give_up: Signal | None, failing_calls: WaitLog
    ) -> None:
        self.router = router
        self._began = _clock.now()
        self.deadline = self._began + timeout
        # The latest attempt's own deadline. Even the last attempt gets enough time for a response.
        self.attempt_deadline = self.deadline
        self._client_timeout = client_timeout
        self._give_up = give_up
        self._failing_calls = failing_calls
        self._untried_members = router.members_to_try - 1
        self._pause_s = _FIRST_PAUSE_S
        self._advice = ""

    def begin_attempt(self) -> Connection:
        connection = self.router.connect(max(self.deadline - _clock.now(), ATTEMPT_TIMEOUT_S), self._give_up)
        self.attempt_deadline = max(self.deadline, _clock.now() + ATTEMPT_TIMEOUT_S)
        return connection

    def recover(self, error: grpc.RpcError, connection: Connection) -> None:
        """Return when the next attempt is due, or raise if there is none."""
        if is_member_full(error) and self._untried_members > 0:
            self._untried_members -= 1
            self.router.retire(connection)
            return
        if not is_transient(error):
            raise rejection(error) from error

        # The attempt used all of its time. gRPC's timer, or the member's, can fire a little early.
        if _clock.now() >= self.attempt_deadline - RETRY_PAUSE_S:
            self._advice = f"; for a large transfer on a slow link, raise `timeout` (now {self._client_timeout:g} s)"
        self.leave_member(connection, reason_of(error))

    def leave_member(self, connection: Connection, reason: str) -> None:
        self.router.leave(connection)
        self.pause(reason)

    def pause(self, reason: str, max_pause_s: float = _MAX_PAUSE_S) -> None:
        """Wait a little longer than last time, or raise if the call must end."""
        if _clock.now() >= self.deadline or (self._give_up and self._give_up.is_set()):
            raise UnavailableError(f"no member responded in time: {reason}{self._advice}") from None

        self._failing_calls.warn_if_due(self._began, reason)
        sleep(min(self._pause_s, self.deadline - _clock.now()))
        self._pause_s = min(self._pause_s * 1.5, max_pause_s)
