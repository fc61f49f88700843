"""ZooKeeper's protocol and Consul's API on charts/conclave, with each kind of TLS and login."""

import socket
import ssl
import struct
from contextlib import closing
from http.client import HTTPConnection

from pods import TIMEOUT_SECONDS, Manifest, Pod, Site, first, render

BOTH = {"zookeeper": {"enabled": True}, "discovery": {"consul": True}}
TLS = {"issuerRef": {"name": "authority"}}
MUTUAL_TLS = {**TLS, "requireClientCertificates": True}
LOGIN_REQUIRED = -124
AUTH_XID = -4
AUTH_OPCODE = 100
EXISTS_OPCODE = 3


def sized(data: bytes) -> bytes:
    return struct.pack(">i", len(data)) + data


def ask_zookeeper(connection: socket.socket, login: bytes = b"") -> int:
    """Opens a session, and returns the error code for a read of the root."""
    requests = [struct.pack(">iqiq", 0, 0, 40_000, 0) + sized(bytes(16))]
    if login:
        requests.append(struct.pack(">3i", AUTH_XID, AUTH_OPCODE, 0) + sized(b"digest") + sized(login))
    requests.append(struct.pack(">2i", 1, EXISTS_OPCODE) + sized(b"/") + b"\0")

    with connection, connection.makefile("rb") as replies:
        for request in requests:
            connection.sendall(sized(request))
            reply = replies.read(int.from_bytes(replies.read(4)))
    return int.from_bytes(reply[12:16], signed=True)


def ask_consul(connection: socket.socket, token: str = "") -> int:
    """Returns the status for a write of a key."""
    with closing(HTTPConnection("conclave")) as http:
        http.sock = connection
        http.request("PUT", "/v1/kv/greeting", "hello", {"X-Consul-Token": token} if token else {})
        return http.getresponse().status


class Protocols(Site):
    def start(self, values: Manifest) -> Pod:
        cheap_passwords = {"extraArgs": ["--bcrypt-cost=4"]}
        self.manifests = render({**BOTH, "replicas": 1, "server": cheap_passwords, **values})
        [member] = self.install(self.manifests)
        if "tls" in values:
            self.issue_rendered_certificate(self.manifests)
        self.run_until_ready([member])
        return member

    def dial(self, member: Pod, protocol: str, tls: ssl.SSLContext | None = None) -> socket.socket:
        """Connects to the port that both Services have for the protocol."""
        services = [one["spec"] for one in self.manifests if one["kind"] == "Service"]
        [client, headless] = [port["port"] for one in services for port in one["ports"] if port["name"] == protocol]
        self.assertEqual(client, headless)

        connection = socket.create_connection((member.address, client), TIMEOUT_SECONDS)
        return tls.wrap_socket(connection, server_hostname="shop-conclave.shop.svc") if tls else connection

    def trusting(self) -> ssl.SSLContext:
        tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        tls.load_verify_locations(self.directory("authority") / "tls.crt")
        return tls

    def test_anyone_is_served_without_a_password(self) -> None:
        member = self.start({})
        self.assertEqual(ask_zookeeper(self.dial(member, "zookeeper")), 0)
        self.assertEqual(ask_consul(self.dial(member, "consul")), 200)

    def test_sasl_users_keep_others_out_with_certificates_in_place_of_a_password(self) -> None:
        (self.directory("logins") / "users").write_text("kafka:of-kafka\n")
        zookeeper = {"enabled": True, "plaintext": True, "saslUsersSecret": {"name": "logins", "key": "users"}}
        member = self.start({"tls": MUTUAL_TLS, "zookeeper": zookeeper})

        self.assertEqual(ask_zookeeper(self.dial(member, "zookeeper"), b"kafka:of-kafka"), 0)
        self.assertEqual(ask_zookeeper(self.dial(member, "zookeeper"), b"kafka:wrong"), LOGIN_REQUIRED)
        self.assertEqual(ask_zookeeper(self.dial(member, "zookeeper")), LOGIN_REQUIRED)

    def test_optional_logins_need_no_password(self) -> None:
        (self.directory("logins") / "users").write_text("kafka:of-kafka\n")
        zookeeper = {"enabled": True, "allowAnonymous": True, "saslUsersSecret": {"name": "logins", "key": "users"}}
        member = self.start({"zookeeper": zookeeper})

        for login in [b"kafka:of-kafka", b""]:
            self.assertEqual(ask_zookeeper(self.dial(member, "zookeeper"), login), 0)

    def test_passwords_over_tls(self) -> None:
        (self.directory("logins") / "users").write_text("kafka:of-kafka\n")
        zookeeper = {"enabled": True, "saslUsersSecret": {"name": "logins", "key": "users"}}
        member = self.start({"auth": {"rootPassword": "of-root"}, "tls": TLS, "zookeeper": zookeeper})
        tls = self.trusting()

        self.assertEqual(ask_zookeeper(self.dial(member, "zookeeper", tls), b"kafka:of-kafka"), 0)
        self.assertEqual(ask_zookeeper(self.dial(member, "zookeeper", tls)), LOGIN_REQUIRED)
        self.assertEqual(ask_consul(self.dial(member, "consul", tls), "root:of-root"), 200)
        self.assertEqual(ask_consul(self.dial(member, "consul", tls)), 403)

    def test_a_client_certificate_logs_in(self) -> None:
        member = self.start({"auth": {"rootPassword": "of-root"}, "tls": MUTUAL_TLS})
        self.issue("client", "root", "authority")
        tls = self.trusting()
        tls.load_cert_chain(self.directory("client") / "tls.crt", self.directory("client") / "tls.key")

        self.assertEqual(ask_zookeeper(self.dial(member, "zookeeper", tls)), 0)
        self.assertEqual(ask_consul(self.dial(member, "consul", tls)), 200)

    def test_anonymous_plaintext_beside_a_protected_client_port(self) -> None:
        zookeeper = {"enabled": True, "plaintext": True, "allowAnonymous": True}
        discovery = {"consul": True, "plaintext": True, "anonymousUser": "guest"}
        protection = {"auth": {"rootPassword": "of-root"}, "tls": MUTUAL_TLS}
        member = self.start({**protection, "zookeeper": zookeeper, "discovery": discovery})
        self.assertEqual(ask_zookeeper(self.dial(member, "zookeeper")), 0)
        self.assertEqual(ask_consul(self.dial(member, "consul")), 403)

        member.ctl("user", "add", "guest", "--no-password")
        member.ctl("role", "add", "guest")
        member.ctl("role", "grant-permission", "guest", "--prefix", "readwrite", "/consul/kv/")
        member.ctl("user", "grant-role", "guest", "guest")
        self.assertEqual(ask_consul(self.dial(member, "consul")), 200)

    def test_the_network_policy_admits_only_the_listed_clients(self) -> None:
        def admitted(clients: list[Manifest], labels: dict[str, str]) -> set[int]:
            policy = first(render({**BOTH, "networkPolicy": {"enabled": True, "clients": clients}}), "NetworkPolicy")
            ports = set()
            for rule in policy["spec"]["ingress"]:
                # A rule without peers admits everyone.
                selectors = [peer["podSelector"]["matchLabels"] for peer in rule.get("from") or []] or [{}]
                if any(selector.items() <= labels.items() for selector in selectors):
                    ports |= {port["port"] for port in rule["ports"]}
            return ports

        kafka = {"app": "kafka"}
        clients = [{"podSelector": {"matchLabels": kafka}}]
        self.assertEqual(admitted(clients, kafka), {2181, 2379, 2381, 8500})
        self.assertEqual(admitted(clients, {"app": "other"}), {2381})
        self.assertEqual(admitted([], kafka), {2381})

        manifests = render({"backup": {"schedule": "@daily", "place": {"claim": "backups"}}})
        backup = first(manifests, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]
        for pod in [backup, first(manifests, "Pod")]:
            self.assertEqual(admitted([], pod["metadata"]["labels"]), {2379, 2381})
        member = first(manifests, "StatefulSet")["spec"]["template"]
        self.assertEqual(admitted([], member["metadata"]["labels"]), {2379, 2380, 2381})
