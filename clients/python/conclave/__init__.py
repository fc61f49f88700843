"""Sessions, fenced locks, elections and service registration for Conclave."""

from ._client import Client, ConclaveError, HeldError, LostError, UnavailableError
from ._lock import Lock, leader
from ._service import Instance, Registration, instances
from ._session import Session

__all__ = [
    "Client",
    "ConclaveError",
    "HeldError",
    "Instance",
    "Lock",
    "LostError",
    "Registration",
    "Session",
    "UnavailableError",
    "instances",
    "leader",
]
