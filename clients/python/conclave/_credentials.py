"""Reads certificates and passwords. The client does so for each connection and login, so that they can be renewed."""

import codecs
import os
from pathlib import Path

import grpc

File = str | os.PathLike[str]


def absolute(file: File | None) -> Path | None:
    """Return a path that survives a change of directory. Links stay, because a renewal may redirect them."""
    return None if file is None else Path(file).absolute()


def read_tls(ca: Path | None, certificate: Path | None, key: Path | None) -> grpc.ChannelCredentials:
    return grpc.ssl_channel_credentials(_read_pem(ca), _read_pem(key), _read_pem(certificate))


def read_password(file: Path) -> str:
    try:
        password = file.read_text(encoding="utf-8-sig").rstrip("\n")
    except UnicodeError:
        raise OSError(f"the password in {file} is not UTF-8") from None
    if not password:
        raise OSError(f"{file} contains no password")
    return password


def _read_pem(file: Path | None) -> bytes | None:
    if file is None:
        return None
    content = file.read_bytes().removeprefix(codecs.BOM_UTF8)
    if b"-----END " not in content:
        raise OSError(f"{file} is not a complete PEM file")
    return content
