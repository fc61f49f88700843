"""The package's exceptions and its logger."""

import logging

import grpc

_ETCD_CODES = {
    "invalid auth token": grpc.StatusCode.UNAUTHENTICATED,
    "permission denied": grpc.StatusCode.PERMISSION_DENIED,
    "requested lease not found": grpc.StatusCode.NOT_FOUND,
    "leader changed": grpc.StatusCode.UNAVAILABLE,
    "no leader": grpc.StatusCode.UNAVAILABLE,
    "request timed out": grpc.StatusCode.UNAVAILABLE,
    "server stopped": grpc.StatusCode.UNAVAILABLE,
}
# gRPC's texts for a response that is reset or ends without a status, as when a balancer loses its member.
_CUT_RESPONSE = ("Stream removed", "No status received")
ALARM_CODES = (grpc.StatusCode.RESOURCE_EXHAUSTED.value[0], grpc.StatusCode.DATA_LOSS.value[0])

log = logging.getLogger("conclave")


class ConclaveError(Exception):
    """A request failed."""


class UnavailableError(ConclaveError):
    """No member responded in time."""


class LostError(ConclaveError):
    """The session has ended, or a lock may have passed to another client."""


class HeldError(ConclaveError):
    """The lock was not granted within the timeout."""


class CancelledError(ConclaveError):
    """`Lock.cancel` ended the wait."""


class DeniedError(ConclaveError):
    """A member refused the client's credentials, or the user lacks a permission."""


class OutdatedLoginError(DeniedError):
    """A token, or a password that has worked, was refused, and a later login may succeed."""


class AlarmError(ConclaveError):
    """A quota is full or an alarm is active, until an operator clears it."""


class CompactedError(ConclaveError):
    """The requested revision is no longer kept."""


class ClosedError(ConclaveError, ValueError):
    """The client is closed."""


class ForkedError(ConclaveError, RuntimeError):
    """The object belongs to the parent process."""


class HandoverError(Exception):
    """Ends a term of `lead` because an administrator has asked for a handover. Applications never see it."""


def reason_of(error: grpc.RpcError) -> str:
    return error.details() or error.code().name


def _server_code(error: grpc.RpcError) -> grpc.StatusCode:
    """Return the code that the server sent. etcd's gRPC proxy replaces it with UNKNOWN, but keeps the text."""
    if reason_of(error).startswith(_CUT_RESPONSE):
        return grpc.StatusCode.UNAVAILABLE
    if error.code() == grpc.StatusCode.UNKNOWN:
        for text, code in _ETCD_CODES.items():
            if reason_of(error).startswith(f"etcdserver: {text}"):
                return code
    return error.code()


def is_stale_token(error: grpc.RpcError) -> bool:
    reasons = ("revision of auth store is old", "user name is empty")
    return _server_code(error) == grpc.StatusCode.UNAUTHENTICATED or reason_of(error).endswith(reasons)


def is_wrong_password(error: grpc.RpcError) -> bool:
    return "authentication failed" in reason_of(error)


def is_member_full(error: grpc.RpcError) -> bool:
    """Return whether another member may accept a refused session, unlike one that exceeds --max-leases."""
    return reason_of(error).startswith("conclave: too many leases: renewals are late")


def is_transient(error: grpc.RpcError) -> bool:
    codes = (grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.DEADLINE_EXCEEDED, grpc.StatusCode.CANCELLED)
    return _server_code(error) in codes or reason_of(error).endswith(("too many requests", "not supported for learner"))


def rejection(error: grpc.RpcError) -> ConclaveError:
    """Return the exception for a call that must not be retried."""
    reason = reason_of(error)
    code = _server_code(error)
    if code == grpc.StatusCode.PERMISSION_DENIED or is_stale_token(error) or is_wrong_password(error):
        return DeniedError(reason)
    if code.value[0] in ALARM_CODES and "larger than max" not in reason:
        return AlarmError(reason)
    if reason.endswith("has been compacted"):
        return CompactedError(reason)
    return LostError(reason) if code == grpc.StatusCode.NOT_FOUND else ConclaveError(reason)
