"""Tells the failures after which a candidate joins its election again from the bugs of its work."""

from ._errors import AlarmError, ConclaveError, LostError, OutdatedLoginError, UnavailableError
from ._lock_base import LockBase

PASSING_ERRORS = (LostError, UnavailableError, AlarmError, OutdatedLoginError)
# An `except` or `finally` block raises these by mistake, not to report the error that it handles.
_MISTAKES = (ArithmeticError, AssertionError, AttributeError, ImportError, LookupError, NameError, TypeError)
# A chain of causes can be a cycle.
_MAX_WRAPPERS = 16


def raise_interruption(guard: LockBase, failure: Exception, *, is_stopping: bool = False) -> None:
    """If a loss or a passing error may have made the work fail, raise that instead, so that the candidate rejoins."""
    if isinstance(failure, PASSING_ERRORS):
        return
    errors = _leaves(failure)
    # After a stop, no later term repeats the work, so the caller must see the work's own errors.
    if is_stopping and not all(isinstance(error, PASSING_ERRORS) for error in errors):
        return

    found = [_interruption_behind(error, PASSING_ERRORS, _MAX_WRAPPERS) for error in errors]
    if any(found):
        interruption = found[0] if all(found) else None
    else:
        interruption = guard._loss()
    if interruption:
        raise type(interruption)(f"{interruption}; the work raised {failure!r}") from failure


def _leaves(error: BaseException) -> list[BaseException]:
    if isinstance(error, BaseExceptionGroup):
        return [leaf for inner in error.exceptions for leaf in _leaves(inner)]
    return [error]


def _interruption_behind(
    error: BaseException, kinds: tuple[type[ConclaveError], ...], depth: int
) -> ConclaveError | None:
    if isinstance(error, kinds):
        return error
    wrapped = error.__cause__ if error.__suppress_context__ or isinstance(error, _MISTAKES) else error.__context__
    if wrapped is None or depth == 0:
        return None

    # Work that turns an outage or an alarm into an error of its own has chosen to give up.
    found = [_interruption_behind(inner, (LostError, OutdatedLoginError), depth - 1) for inner in _leaves(wrapped)]
    return found[0] if all(found) else None
