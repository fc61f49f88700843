"""Service registration and discovery."""

import json
import threading
from dataclasses import asdict, dataclass, field
from typing import Self

from . import _etcd_pb2 as etcd
from ._client import Client, ConclaveError
from ._session import Session, log

_CHECK_INTERVAL_S = 1.0
_METADATA = {"weight": int, "zone": str, "healthy": bool, "labels": dict}


@dataclass(frozen=True)
class Instance:
    """One instance of a service. `weight` is its relative share of calls."""

    address: str
    weight: int = 1
    zone: str = ""
    healthy: bool = True
    labels: dict[str, str] = field(default_factory=dict)


class Registration:
    """Keeps an instance registered until it is closed, also after a lost session or a deleted key."""

    def __init__(self, client: Client, service: str, instance: Instance, *, ttl: float = 10.0) -> None:
        if not service or not instance.address:
            raise ValueError("a registration needs a service name and an address")
        metadata = asdict(instance)
        self._record = json.dumps({"Op": 0, "Addr": metadata.pop("address"), "Metadata": metadata}).encode()
        self._key = f"{service}/{instance.address}".encode()
        self._client, self._ttl = client, ttl
        self._closed = threading.Event()
        self._session = Session(client, ttl=ttl)
        try:
            self._publish()
        except BaseException:
            self._session.close()
            raise
        self._thread = threading.Thread(target=self._keep, name="conclave-registration", daemon=True)
        self._thread.start()

    def close(self) -> None:
        """Remove the instance."""
        self._closed.set()
        self._thread.join()
        self._session.close()

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()

    def _publish(self) -> None:
        self._client._call(
            "/etcdserverpb.KV/Put", etcd.PutRequest(key=self._key, value=self._record, lease=self._session.id)
        )

    def _keep(self) -> None:
        while not self._closed.wait(_CHECK_INTERVAL_S):
            try:
                if self._session.ended:
                    self._session = Session(self._client, ttl=self._ttl)
                    self._publish()
                elif not self._client._create_revision(self._key):
                    self._publish()
            except ConclaveError as error:
                log.warning("cannot register %r, retrying: %s", self._key, error)


def instances(client: Client, service: str) -> list[Instance]:
    """Return the instances of a service, including unhealthy ones. Invalid records are logged and skipped."""
    found = []
    for kv in client._children(service):
        try:
            record = json.loads(kv.value)
        except (ValueError, RecursionError):
            record = None
        if not isinstance(record, dict) or not isinstance(record.get("Addr"), str) or not record["Addr"]:
            log.warning("ignoring %r, which is not a service record", kv.key)
            continue
        name = kv.key.decode(errors="replace").removeprefix(f"{service}/")
        if "/" in name and name != record["Addr"]:
            continue  # It belongs to a nested service.
        metadata = record["Metadata"] if isinstance(record.get("Metadata"), dict) else {}
        known = {key: metadata[key] for key, kind in _METADATA.items() if isinstance(metadata.get(key), kind)}
        found.append(Instance(record["Addr"], **known))
    return found
