"""Follows a file with a token from an OpenID Connect issuer."""

import math
import re
from contextlib import suppress
from pathlib import Path

import grpc

from . import _clock
from ._connection import ATTEMPT_TIMEOUT_S, Connection
from ._errors import OutdatedLoginError, log, reason_of
from ._retries import Retries
from ._text import decode_text
from ._threads import new_lock

# Members refuse larger tokens.
_MAX_TOKEN_BYTES = 8192
# How long an earlier token stands in for a refused one, and the least time between two warnings.
_REFUSAL_S = 5.0
_RESTING_READ_INTERVAL_S = 1.0
# Each refusal of all tokens costs a new connection.
_MAX_REFUSED_PAUSE_S = 2.0


class TokenFile:
    """Thread-safe. A new token can arrive before the members have its key, so two earlier ones are kept."""

    def __init__(self, path: Path) -> None:
        self._path = path
        self._mutex = new_lock()
        # The previous token serves a resting client, whose last accepted one has long expired.
        self._newest = self._previous = self._accepted = _read(path)
        self._refused_until: dict[str, float] = {}
        self._read_at = _clock.now()
        self._warned_at = -math.inf

    def token_for(self, connection: Connection, retries: Retries) -> str:
        """Return the token for the next attempt."""
        self._reread()
        with self._mutex:
            return next(iter(self._untried()), self._newest)

    def reread_if_due(self) -> None:
        if _clock.now() >= self._read_at + _RESTING_READ_INTERVAL_S:
            self._reread()

    def record_success(self, token: str) -> None:
        with self._mutex:
            if token in (self._newest, self._previous):
                self._accepted = token

    def recover(self, error: grpc.RpcError, token: str, connection: Connection, retries: Retries) -> None:
        """After a member has refused `token`, return when the next attempt is due, or raise if there is none."""
        reason = reason_of(error)
        has_other_token = self._record_refusal(token, reason)
        if has_other_token and _clock.now() < retries.deadline + ATTEMPT_TIMEOUT_S:
            return

        # Another member may have the token's key. Open watches outlive their tokens, so they stay.
        retries.router.retire(connection)
        if _clock.now() >= retries.deadline:
            raise OutdatedLoginError(self._describe_refusal(reason)) from error
        retries.pause(reason, _MAX_REFUSED_PAUSE_S)

    def _record_refusal(self, token: str, reason: str) -> bool:
        """Return whether another token is left to try. If not, the next member gets all of them again."""
        now = _clock.now()
        if now >= self._warned_at + _REFUSAL_S:
            self._warned_at = now
            log.warning("%s", self._describe_refusal(reason))

        with self._mutex:
            self._refused_until = {other: until for other, until in self._refused_until.items() if until > now}
            self._refused_until[token] = now + _REFUSAL_S
            if self._untried():
                return True
            self._refused_until.clear()
            return False

    def _describe_refusal(self, reason: str) -> str:
        return f"login failed with the token in {self._path}: {reason}"

    def _untried(self) -> list[str]:
        known = self._newest, self._previous, self._accepted
        return [token for token in known if self._refused_until.get(token, -math.inf) <= _clock.now()]

    def _reread(self) -> None:
        self._read_at = _clock.now()
        with suppress(OSError):  # The file may be in the middle of its renewal.
            token = _read(self._path)
            with self._mutex:
                if token != self._newest:
                    self._previous = self._newest
                    self._newest = token


def _read(path: Path) -> str:
    with path.open("rb") as file:
        token = decode_text(file.read(2 * _MAX_TOKEN_BYTES)).strip()
    if not token:
        raise OSError(f"{path} contains no token")
    if len(token) > _MAX_TOKEN_BYTES:
        raise OSError(f"the token in {path} is larger than {_MAX_TOKEN_BYTES} bytes")
    if not re.fullmatch(r"[!-~]+", token):
        raise OSError(f"{path} must contain one token in printable ASCII")
    return token
