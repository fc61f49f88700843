"""Decides whether to keep waiting for an overdue response.

A call that waits in a busy member's queue should keep its place, because a repetition would start at the back and add
to the load. So the client first sends several probes at once, which a gRPC balancer spreads over its members:

- If none passes, the member is silent. The call is repeated once another connection has taken over.
- If some pass quickly and others do not, a member behind a balancer is silent. The call is repeated on its connection.
- If all pass, the call goes on. But a balancer may have just stopped using a silent member, so the call is repeated
  once if its connection seems to reach several members.
"""

from collections.abc import Callable
from contextlib import suppress

from . import _clock
from ._connection import MAX_ATTEMPT_TIMEOUT_S, Connection, Probes
from ._errors import UnavailableError
from ._router import Router
from ._threads import Signal, wait_for_any

# A call is overdue after this time. Its member then has as long again to pass a probe.
CALL_OVERDUE_S = 1.0
_POLL_INTERVAL_S = 0.1
# An urgent call takes this share of the usual times to find a silent member behind a balancer. That gives a default
# session about seven attempts to resume.
_URGENT_SHARE = 1 / 8
# Until then, a slow call adds nothing but probes to its member's load. Half of the default timeout remains.
_IDENTIFY_AFTER_S = 5.0


class MisroutedError(Exception):
    """A balancer may have given the call to a silent member. The connection itself works."""


def await_response(
    router: Router,
    connection: Connection,
    responded: Signal,
    deadline: float,
    overdue: float = CALL_OVERDUE_S,
    *,
    is_urgent: bool = False,
    is_uploading: Callable[[], bool] = lambda: False,
) -> None:
    """Wait for `responded`. Raise ConnectionError or MisroutedError if the call should be repeated.

    Probes queue behind an upload, so their silence means nothing while `is_uploading` is true.
    """
    began = _clock.now()
    interval = overdue * _URGENT_SHARE if is_urgent else overdue
    pause = interval
    are_members_quick = False
    while not responded.wait(min(pause, deadline - _clock.now())):
        pause = overdue
        if _clock.now() >= deadline:
            raise UnavailableError("no member responded in time: no response")
        if not is_uploading():
            if _clock.now() >= began + MAX_ATTEMPT_TIMEOUT_S:
                raise ConnectionError("no response")
            is_suspect = is_urgent or connection.is_balanced or connection.was_split
            if are_members_quick and is_suspect and connection.claim_repetition(began):
                raise MisroutedError("no response")
            if are_members_quick and _clock.now() >= began + _IDENTIFY_AFTER_S:
                connection.identify_members()

        probes = connection.start_probes(overdue)
        if _await_split(probes, responded, began, overdue * _URGENT_SHARE if connection.was_split else interval):
            connection.was_split = True
            raise MisroutedError("a member behind the balancer does not respond")
        are_members_quick = probes.quickest < overdue / 2
        if not (probes.passed or responded.is_set() or is_uploading()):
            router.doubt(connection, probes.sent)
            _await_search(router, connection, responded, deadline)


def _await_split(probes: Probes, responded: Signal, began: float, interval: float) -> bool:
    """Wait for the probes or the response. Return whether only some members respond."""
    has_ended = False
    while not has_ended:
        # Probes that another call has started may have their result already.
        first_look = probes.sent + interval - _clock.now()
        has_ended = wait_for_any(responded, probes.done, timeout=max(first_look, interval / 4))
        if not responded.is_set() and probes.are_split(began):
            return True
    return False


def _await_search(router: Router, connection: Connection, responded: Signal, deadline: float) -> None:
    while not responded.is_set() and _clock.now() < deadline:
        with suppress(UnavailableError):
            if router.connect(_POLL_INTERVAL_S) is connection or responded.is_set():
                return
            raise ConnectionError("no response")
