"""Sessions, fenced locks, elections and service registration for Conclave. `conclave.aio` has them for asyncio."""

from ._client import Client
from ._discovery import ServiceChanges, instances, watch_instances, watch_service_changes
from ._errors import (
    AlarmError,
    CancelledError,
    ClosedError,
    ConclaveError,
    DeniedError,
    HeldError,
    LostError,
    UnavailableError,
)
from ._keys import delete, get, get_prefix, put, watch, watch_prefix
from ._lead import lead
from ._lock import Guard, Lock, leader, watch_leader
from ._record import Instance
from ._service import Registration
from ._session import Session
from ._watch import Watch

__all__ = [
    "AlarmError",
    "CancelledError",
    "Client",
    "ClosedError",
    "ConclaveError",
    "DeniedError",
    "Guard",
    "HeldError",
    "Instance",
    "Lock",
    "LostError",
    "Registration",
    "ServiceChanges",
    "Session",
    "UnavailableError",
    "Watch",
    "delete",
    "get",
    "get_prefix",
    "instances",
    "lead",
    "leader",
    "put",
    "watch",
    "watch_instances",
    "watch_leader",
    "watch_prefix",
    "watch_service_changes",
]
