"""Reads certificates and passwords. The client does so for each connection and login, so that they can be renewed."""

import codecs
import os
from pathlib import Path
from typing import NamedTuple

import grpc

File = str | os.PathLike[str]


def absolute(file: File | None) -> Path | None:
    """Return a path that survives a change of directory. Links stay, because a renewal may redirect them."""
    return None if file is None else Path(file).absolute()


def read_tls(ca: Path | None, certificate: Path | None, key: Path | None) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(_read_pem(ca), _read_pem(key), _read_pem(certificate))


class PasswordForms(NamedTuple):
    """The two readings of a password file. The cluster may have stored either."""

    # Without a byte order mark and a line end.
    trimmed: str
    exact: str

    def attempts(self, accepted: str | None) -> list[str]:
        """Return the passwords for one login, in order. `accepted` is the latest one that worked."""
        forms = [self.exact] if self.trimmed == self.exact else [self.trimmed, self.exact]
        if accepted is None or accepted == self.trimmed:
            return forms
        if accepted == self.exact:
            return [self.exact, self.trimmed]
        # The file can change minutes before the cluster's password does, and that can change between two attempts.
        return [*forms, accepted, *forms]


def read_password(file: Path) -> PasswordForms:
    try:
        exact = file.read_bytes().decode()
    except UnicodeError:
        raise OSError(f"the password in {file} is not UTF-8") from None
    trimmed = exact.removeprefix("\ufeff").rstrip("\r\n")
    if not trimmed:
        raise OSError(f"{file} contains no password")
    return PasswordForms(trimmed, exact)


def _read_pem(file: Path | None) -> bytes | None:
    if file is None:
        return None
    content = file.read_bytes().removeprefix(codecs.BOM_UTF8)
    if b"-----END " not in content:
        raise OSError(f"{file} is not a complete PEM file")
    return content
