"""Authenticates with SASL and with a certificate. Arguments: address, TLS address, CA, certificate, key and role."""

import sys
from unittest import TestCase

from kazoo.client import KazooClient
from kazoo.exceptions import NoAuthError
from kazoo.security import CREATOR_ALL_ACL


def with_password(address: str, password: str) -> KazooClient:
    options = {"mechanism": "DIGEST-MD5", "username": "ann", "password": password}
    client = KazooClient(address, timeout=40, sasl_options=options)
    client.start(timeout=60)
    return client


def main(address: str, tls_address: str, ca: str, certificate: str, key: str, role: str = "user") -> None:
    ann = with_password(address, "secret")
    bob = KazooClient(tls_address, timeout=40, use_ssl=True, ca=ca, certfile=certificate, keyfile=key)
    bob.start(timeout=60)
    data = bytes(range(250)) * 4000
    for owner, other, identity in [(ann, bob, ("sasl", "ann")), (bob, ann, ("x509", "CN=bob"))]:
        path = owner.create("/private-", data, acl=CREATOR_ALL_ACL, sequence=True)
        assert owner.get(path)[0] == data
        assert [entry.id for entry in owner.get_acls(path)[0]] == [identity]
        if role == "super":
            assert other.get(path)[0] == data
        else:
            TestCase().assertRaises(NoAuthError, other.get, path)
    print("passed", flush=True)


if __name__ == "__main__":
    main(*sys.argv[1:])
