"""Sessions, fenced locks, elections and service registration for Conclave. `conclave.aio` has them for asyncio."""

from ._client import Client, get
from ._errors import CancelledError, ConclaveError, HeldError, LostError, UnavailableError
from ._lead import lead
from ._lock import Guard, Lock, leader, watch_leader
from ._record import Instance
from ._service import Registration, instances, watch_instances
from ._session import Session
from ._watch import Watch

__all__ = [
    "CancelledError",
    "Client",
    "ConclaveError",
    "Guard",
    "HeldError",
    "Instance",
    "Lock",
    "LostError",
    "Registration",
    "Session",
    "UnavailableError",
    "Watch",
    "get",
    "instances",
    "lead",
    "leader",
    "watch_instances",
    "watch_leader",
]
