"""Services follow a real Patroni's primary and replica. `scripts/charts.sh --patroni` runs this.

An EndpointSlice cannot hold a loopback address. So that script makes a network namespace in which NETWORK is local.
PATRONI names the program, which has PostgreSQL's beside it.
"""

import json
import os
import subprocess
from contextlib import closing
from http.client import HTTPConnection
from pathlib import Path

from pods import TIMEOUT_SECONDS, Pod
from synced import IMPORT, Synced

NETWORK = "10.9.0.0/24"
HOSTS = {"first": "10.9.0.11", "second": "10.9.0.12"}
RULES = """
key_prefix "service/db" { policy = "write" }
service_prefix "db" { policy = "write" }
session_prefix "" { policy = "write" }
"""
# PostgreSQL refuses to run as root, and its processes must end with Patroni.
UNSHARE = ["unshare", "--map-user=nobody", "--map-group=65534", "--pid", "--mount-proc", "--kill-child"]


class Switchover(Synced):
    def start_patroni(self, name: str, token: str) -> None:
        host, program = HOSTS[name], Path(os.environ["PATRONI"])
        consul = {"host": f"{self.member.address}:8500", "token": token}
        config = {
            "scope": "db",
            "name": name,
            "consul": consul | {"register_service": True, "service_check_interval": "1s"},
            "restapi": {"listen": f"{host}:8008", "connect_address": f"{host}:8008"},
            "bootstrap": {"dcs": {"ttl": 40, "loop_wait": 1, "retry_timeout": 15}, "initdb": ["no-locale", "no-sync"]},
            "watchdog": {"mode": "off"},
            "postgresql": {
                "listen": f"{host}:5432",
                "connect_address": f"{host}:5432",
                "data_dir": str(self.root / name),
                "bin_dir": str(program.parent),
                "pgpass": str(self.root / f"{name}.pgpass"),
                "pg_hba": [f"host {database} all {NETWORK} trust" for database in ("all", "replication")],
                "parameters": {"unix_socket_directories": "", "fsync": "off"},
                "basebackup": ["no-sync", {"checkpoint": "fast"}],
                "authentication": {"superuser": {"username": "postgres"}, "replication": {"username": "replicator"}},
            },
        }
        file = self.root / f"{name}.yml"
        file.write_text(json.dumps(config))
        Pod(self, name, {"containers": [{"command": [*UNSHARE, str(program), str(file)]}]}).start()

    def destination(self, service: str, port_name: str) -> tuple[str, int]:
        """Returns where kube-proxy would send a connection to this port of the Service."""
        [found] = self.kubernetes.imported_slices(service)
        [endpoint] = found["endpoints"]
        return endpoint["addresses"][0], next(port["port"] for port in found["ports"] if port["name"] == port_name)

    def query(self, service: str, sql: str) -> str:
        host, port = self.destination(service, "postgres")
        psql = Path(os.environ["PATRONI"]).with_name("psql")
        command = [str(psql), "-XAtq", f"--host={host}", f"--port={port}", "--username=postgres", f"--command={sql}"]
        return subprocess.check_output(command, text=True, timeout=TIMEOUT_SECONDS).strip()

    def switch_over(self) -> bool:
        with closing(HTTPConnection(*self.destination("primary", "patroni"), timeout=TIMEOUT_SECONDS)) as api:
            api.request("POST", "/switchover", json.dumps({"leader": "first", "candidate": "second"}))
            return api.getresponse().status == 200

    def test_the_services_follow_a_switchover(self) -> None:
        self.start_member("--listen-consul-urls=http://0.0.0.0:8500", f"--health-checks-targets={NETWORK}")
        self.add_user("east", imports=("db",))
        (self.root / "rules.hcl").write_text(RULES)
        token = self.member.ctl("consul", "token", "create", "patroni", f"--rules={self.root / 'rules.hcl'}")
        ports = [{"name": "postgres", "port": 5432}, {"name": "patroni", "port": 8008}]
        for tag in ("primary", "replica"):
            annotations = {IMPORT: "db", "conclave.dev/import-tag": tag, "conclave.dev/import-ports": "patroni"}
            self.kubernetes.create_service(tag, annotations, ports=ports)
        self.start_sync()

        self.start_patroni("first", token)
        self.until_imported("primary", HOSTS["first"])
        self.query("primary", "create table t as select 42 as n")
        self.start_patroni("second", token)
        self.until_imported("replica", HOSTS["second"])
        self.assertEqual(self.kubernetes.imported("primary"), [HOSTS["first"]])

        # Patroni refuses until it knows that the replica has caught up.
        self.until("Patroni has switched over", self.switch_over)
        self.until_imported("primary", HOSTS["second"])
        self.assertEqual(self.query("primary", "update t set n = n + 1 returning n"), "43")
        self.until_imported("replica", HOSTS["first"])
        self.assertEqual(self.query("replica", "select pg_is_in_recovery()"), "t")
