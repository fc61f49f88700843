"""The stored record of a service instance. docs/internals/session-protocol.md has the rules that all clients share."""

import ipaddress
import json
import re
from dataclasses import asdict, dataclass, field

_MAX_BYTES = 64 << 10
_MAX_WEIGHT = 2**32 - 1


@dataclass(frozen=True)
class Instance:
    """One instance of a service. `weight` is its relative share of calls."""

    address: str
    weight: int = 1
    zone: str = ""
    healthy: bool = True
    labels: dict[str, str] = field(default_factory=dict)


def encode(instance: Instance) -> bytes:
    """Return the record, or raise ValueError if a reader would take it for something else."""
    labels = instance.labels
    has_text_labels = isinstance(labels, dict) and all(isinstance(text, str) for text in (*labels, *labels.values()))
    host = _host_of(instance.address) if isinstance(instance.address, str) else None
    for name, is_valid, rule in (
        ("address", host is not None, "HOST:PORT, with an IPv6 address in brackets, or a URL"),
        ("weight", _weight(instance.weight) is not None, f"a whole number from 0 to {_MAX_WEIGHT}"),
        ("zone", isinstance(instance.zone, str), "a string"),
        ("healthy", isinstance(instance.healthy, bool), "True or False"),
        ("labels", has_text_labels, "a dict of strings"),
    ):
        if not is_valid:
            raise ValueError(f"the instance's {name} must be {rule}, not {getattr(instance, name)!r}")
    if host and _is_unspecified(host):
        raise ValueError(f"clients cannot connect to {host}; give the instance's own address")

    metadata = asdict(instance) | {"weight": int(instance.weight)}
    # Some versions of etcd's gRPC resolver panic on any object in `Metadata`.
    is_default = instance == Instance(instance.address)
    fields = {"Op": 0, "Addr": metadata.pop("address"), "Metadata": None if is_default else metadata}
    record = json.dumps(fields, ensure_ascii=False).encode()
    if len(record) > _MAX_BYTES:
        raise ValueError(f"the instance's record has {len(record)} bytes; the limit is {_MAX_BYTES}")
    return record


def decode(value: bytes) -> Instance | None:
    """Read each field on its own, because other clients may store any JSON. Return None if this is no record."""
    try:
        record = _fields(json.loads(value.decode())) if len(value) <= _MAX_BYTES else {}
    except (ValueError, RecursionError):
        return None
    address = record.get("Addr")
    if not isinstance(address, str) or not address:
        return None

    metadata = _fields(record.get("Metadata"))
    weight = _weight(metadata.get("weight"))
    zone = metadata.get("zone")
    labels = {name: _text(label) for name, label in _fields(metadata.get("labels")).items()}
    return Instance(
        address,
        weight=1 if weight is None else weight,
        zone=zone if isinstance(zone, str) else "",
        healthy=metadata.get("healthy") is None or _text(metadata["healthy"]) in ("true", "1"),
        labels={name: text for name, text in labels.items() if text is not None},
    )


def _fields(value: object) -> dict[str, object]:
    return value if isinstance(value, dict) else {}


def _text(value: object) -> str | None:
    if isinstance(value, int | float):
        return json.dumps(value)
    return value if isinstance(value, str) else None


def _weight(value: object) -> int | None:
    if isinstance(value, bool) or not isinstance(value, int | float):
        return None
    return int(value) if 0 <= value <= _MAX_WEIGHT and value == int(value) else None


def _host_of(address: str) -> str | None:
    """Return the host, which is empty for a Unix socket, or None if the address is invalid."""
    if re.match(r"unixs?:.", address):
        return ""
    scheme, is_url, rest = address.partition("://")
    authority = rest.partition("/")[0] if is_url else address
    if parts := re.fullmatch(r"(.*):([0-9]{1,5})", authority):
        return parts[1] if _is_host(parts[1]) and 0 < int(parts[2]) < 65536 else None
    return authority if is_url and scheme in ("http", "https") and _is_host(authority) else None


def _is_unspecified(host: str) -> bool:
    if host.startswith("["):
        address = ipaddress.IPv6Address(host[1:-1])
        return (address.ipv4_mapped or address).is_unspecified
    return host == "0.0.0.0"


def _is_host(host: str) -> bool:
    try:
        if host.startswith("[") and host.endswith("]"):
            return ipaddress.IPv6Address(host[1:-1]).scope_id is None
        if re.fullmatch(r"[0-9.]*", host):
            ipaddress.IPv4Address(host)
    except ValueError:
        return False
    name = host.removesuffix(".")
    return len(name) <= 253 and all(re.fullmatch(r"[A-Za-z0-9_-]{1,63}", label) for label in name.split("."))
