"""The public client. It checks its arguments, reads certificates, and leaves all other work to a `Core`."""

import os
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Self

import grpc

from ._connection import Endpoint
from ._core import Core, as_bytes
from ._login import PasswordLogin
from ._text import decode_text
from ._token_file import TokenFile

File = str | os.PathLike[str]


def _absolute(file: File | None) -> Path | None:
    """Return a path that survives a change of directory. Links stay, because a renewal may redirect them."""
    return None if file is None else Path(file).absolute()


def _read_tls(ca: Path | None, certificate: Path | None, key: Path | None) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(_read_pem(ca), _read_pem(key), _read_pem(certificate))


def _read_pem(file: Path | None) -> bytes | None:
    if file is None:
        return None
    text = decode_text(file.read_bytes())
    if "-----END " not in text:
        raise OSError(f"{file} is not a complete PEM file")
    return text.encode()


class Closable:
    """An object that closes at the end of a `with` block."""

    def close(self) -> None:
        raise NotImplementedError

    def __enter__(self) -> Self:
        return self

    def __exit__(self, *_: object) -> None:
        self.close()


class Client(Closable):
    """A cluster, reached through any of its members. Threads and tasks may share it; processes may not.

    `endpoints` is a list or a comma-separated string. `timeout` limits each call in seconds, including its retries,
    but an attempt always gets 2 s. `namespace` is a prefix for all keys and names.

    The PEM files replace `tls`, and `password_file` replaces `password`. Each connection and login reads them again.
    If the cluster refuses a password file that has worked, sessions, candidates, registrations and watches keep trying.

    `token_file` replaces the user and password with a token from an OpenID Connect issuer. Each call reads it again,
    and retries a refusal like an outage.
    """

    def __init__(
        self,
        endpoints: str | Sequence[str],
        *,
        tls: grpc.ChannelCredentials | None = None,
        user: str = "",
        password: str = "",
        timeout: float = 10.0,
        namespace: str = "",
        ca_file: File | None = None,
        cert_file: File | None = None,
        key_file: File | None = None,
        password_file: File | None = None,
        token_file: File | None = None,
    ) -> None:
        if not endpoints:
            raise ValueError("no endpoint was given")
        has_tls_files = ca_file is not None or cert_file is not None
        if (cert_file is None) != (key_file is None):
            raise ValueError("cert_file and key_file must be given together")
        if has_tls_files and tls is not None:
            raise ValueError("give either tls or the PEM files")
        if password_file is not None and (password or not user):
            raise ValueError("password_file needs a user, and replaces password")
        if token_file is not None and (user or password):
            raise ValueError("give either token_file or a user and password")

        read_files = partial(_read_tls, _absolute(ca_file), _absolute(cert_file), _absolute(key_file))
        # Report a wrong path now. Later, a file may be missing only because it is being renewed.
        read_files()
        login = PasswordLogin(user, password, _absolute(password_file))
        token_path = _absolute(token_file)
        tokens = TokenFile(token_path) if token_path else None

        listed = endpoints.split(",") if isinstance(endpoints, str) else endpoints
        parsed = [Endpoint(endpoint, has_tls=has_tls_files or tls is not None) for endpoint in listed]
        self._core = Core(parsed, lambda: tls or read_files(), login, tokens, timeout, as_bytes(namespace))

    def close(self) -> None:
        """Close the connections. First stop `lead`, and close sessions and registrations."""
        self._core.close()


def core_of(client: Client) -> Core:
    """Give the package's other modules the part of a client that applications do not see."""
    return client._core
