"""Runs the container of charts/conclave-sync with its chart's permissions, between an API server and one member.

The tests of a module share the API server. Each has its own namespace and member. No controller runs, so a test writes
the EndpointSlices of its Pods. `conclave-operator` must be beside CONCLAVE_BIN.
"""

import base64
import json
import os
import time
import unittest
import uuid
from collections.abc import Callable
from contextlib import closing
from http.client import HTTPConnection, HTTPException

from operated import Operated
from pods import Manifest, Pod, Site

IMPORT = "conclave.dev/import"
EXPORT = "conclave.dev/export"
PORT = 8080
PASSWORD = "secret"


class Kubernetes(Operated):
    """An API server that is a part of other tests. Its methods act in its current namespace."""

    issuer = "https://kubernetes.default.svc.cluster.local"

    @classmethod
    def start(cls, add_cleanup: Callable[[Callable[[], object]], None]) -> "Kubernetes":
        kubernetes = cls()
        add_cleanup(kubernetes.doCleanups)
        kubernetes.setUp()
        return kubernetes

    def enter_new_namespace(self) -> None:
        self.enter_namespace(f"test-{uuid.uuid4().hex[:8]}")

    @property
    def slices_path(self) -> str:
        return f"/apis/discovery.k8s.io/v1/namespaces/{self.namespace}/endpointslices"

    def create_service(self, name: str, annotations: dict[str, str], **spec: object) -> None:
        spec = {"ports": [{"name": "http", "port": 80, "targetPort": PORT}]} | spec
        self.call("POST", "services", {"metadata": {"name": name, "annotations": annotations}, "spec": spec})

    def annotate(self, service: str, annotation: str, value: str | None) -> None:
        self.call("PATCH", f"services/{service}", {"metadata": {"annotations": {annotation: value}}})

    def export(self, name: str, *addresses: str) -> None:
        self.create_service(name, {EXPORT: name}, selector={"app": name})
        self.create_pods_slice(name, name, *addresses)

    def create_pods_slice(self, name: str, service: str, *addresses: str) -> None:
        labels = {
            "kubernetes.io/service-name": service,
            "endpointslice.kubernetes.io/managed-by": "endpointslice-controller.k8s.io",
        }
        manifest = {
            "metadata": {"name": name, "labels": labels},
            "addressType": "IPv4",
            "ports": [{"name": "http", "port": PORT}],
            "endpoints": [endpoint(address) for address in addresses],
        }
        self.call("POST", self.slices_path, manifest)

    def set_endpoints(self, slice_name: str, *endpoints: Manifest) -> None:
        self.call("PATCH", f"{self.slices_path}/{slice_name}", {"endpoints": endpoints})

    def imported_slices(self, service: str = "") -> list[Manifest]:
        selector = "endpointslice.kubernetes.io/managed-by=sync.conclave.dev"
        if service:
            selector += f",kubernetes.io/service-name={service}"
        return list(self.call("GET", f"{self.slices_path}?labelSelector={selector}")["items"])

    def imported(self, service: str) -> list[str]:
        return sorted(address for one in self.imported_slices(service) for address in ready_addresses(one))

    def slice_versions(self, service: str = "") -> dict[str, str]:
        return {one["metadata"]["name"]: one["metadata"]["resourceVersion"] for one in self.imported_slices(service)}

    def warnings(self, service: str, reason: str) -> str:
        events = self.call("GET", f"/apis/events.k8s.io/v1/namespaces/{self.namespace}/events")["items"]
        wanted = (service, "Warning", reason)
        return "\n".join(
            one["note"] for one in events if (one["regarding"]["name"], one["type"], one["reason"]) == wanted
        )

    def install_sync(self, values: Manifest) -> Manifest:
        """Installs or upgrades the release of the values' installation, and returns the template of its Pods."""
        name = f"{values['installation']}-conclave-sync"
        self.release(name, "conclave-sync", values)
        deployment = self.call("GET", f"/apis/apps/v1/namespaces/{self.namespace}/deployments/{name}")
        return dict(deployment["spec"]["template"])


def endpoint(address: str, **conditions: bool) -> Manifest:
    return {"addresses": [address], "conditions": {"ready": True, "serving": True, "terminating": False} | conditions}


def ready_addresses(endpoint_slice: Manifest) -> list[str]:
    endpoints = endpoint_slice.get("endpoints") or []
    return [one["addresses"][0] for one in endpoints if one.get("conditions", {}).get("ready", True)]


def record(host: str) -> str:
    return json.dumps({"Op": 0, "Addr": f"{host}:{PORT}", "Metadata": None})


class Sync(Pod):
    """A Pod of the chart. The files of its Secrets and ConfigMaps come from the site's directories with their names."""

    def __init__(self, site: Site, name: str, kubernetes: Kubernetes, values: Manifest) -> None:
        spec = kubernetes.install_sync(values)["spec"]
        account = (kubernetes.namespace, spec["serviceAccountName"])
        credentials = site.directory(f"credentials-{name}")

        config = json.loads((kubernetes.root / "kubeconfig").read_text())
        config["users"][0]["user"]["token"] = kubernetes.token(*account)
        config["contexts"][0]["context"]["namespace"] = kubernetes.namespace
        (credentials / "kubeconfig").write_text(json.dumps(config))
        [container] = spec["containers"]
        container["env"].append({"name": "KUBECONFIG", "value": str(credentials / "kubeconfig")})
        container["args"] = [argument.replace("[::]", "0.0.0.0") for argument in container["args"]]

        for source in (source for volume in spec.get("volumes", []) for source in volume["projected"]["sources"]):
            if wanted := source.get("serviceAccountToken"):
                (credentials / "token").write_text(kubernetes.token(*account, wanted["audience"]))
                source["secret"] = {"name": credentials.name, "items": [{"key": "token", "path": wanted["path"]}]}
            elif "configMap" in source:
                source["secret"] = source["configMap"]
        super().__init__(site, name, spec)

    def metric(self, series: str) -> float:
        """Returns 0 while the sync does not report the series."""
        try:
            with closing(HTTPConnection(self.address, 8080, timeout=30)) as connection:
                connection.request("GET", "/metrics")
                lines = connection.getresponse().read().decode().splitlines()
        except (OSError, HTTPException):
            return 0
        return next((float(line.split()[1]) for line in lines if line.startswith(f"{series} ")), 0)

    def leads(self) -> bool:
        return self.metric("conclave_sync_leader") == 1

    def writes(self, side: str) -> float:
        return self.metric(f'conclave_sync_writes_total{{side="{side}"}}')


@unittest.skipUnless(os.environ.get("KUBERNETES_BIN"), "scripts/charts.sh needs micromamba to install Kubernetes")
class Synced(Site):
    kubernetes: Kubernetes
    member: Pod

    @classmethod
    def setUpClass(cls) -> None:
        cls.kubernetes = Kubernetes.start(cls.addClassCleanup)

    def setUp(self) -> None:
        super().setUp()
        self.kubernetes.enter_new_namespace()
        (self.directory("sync-password") / "password").write_text(PASSWORD)

    def start_member(self, *flags: str) -> None:
        """Starts a member outside Kubernetes, with authentication."""
        url = f"http://{self.address('member')}:2379"
        container = {
            "command": ["conclave", f"--data-dir={self.root / 'data'}", "--bcrypt-cost=4", *flags],
            "args": [
                f"--listen-client-urls={url}",
                f"--advertise-client-urls={url}",
                "--listen-peer-urls=http://0.0.0.0:2380",
            ],
            "env": [{"name": "CONCLAVECTL_ENDPOINTS", "value": url}],
        }
        self.member = Pod(self, "member", {"containers": [container]})
        self.resume_member()
        self.member.ctl("user", "add", f"root:{PASSWORD}")
        self.member.ctl("user", "grant-role", "root", "root")
        self.member.ctl("auth", "enable")
        container["env"].append({"name": "CONCLAVECTL_USER", "value": f"root:{PASSWORD}"})

    def resume_member(self) -> None:
        self.member.start()
        self.until("the member answers", lambda: self.member.try_ctl("get", "any").returncode == 0)

    def add_user(self, installation: str, exports: tuple[str, ...] = (), imports: tuple[str, ...] = ()) -> None:
        """Adds a user with the installation's name, and only the permissions that the manual asks for."""
        self.member.ctl("user", "add", f"{installation}:{PASSWORD}")
        self.member.ctl("role", "add", installation)
        self.member.ctl("user", "grant-role", installation, installation)
        for name in imports:
            self.grant(installation, "read", name)
        for name in (f"conclave-sync/{installation}", *exports):
            self.grant(installation, "readwrite", name)

    def grant(self, role: str, access: str, name: str) -> None:
        self.member.ctl("role", "grant-permission", role, "--prefix", access, f"{name}/")

    def values(self, installation: str = "east") -> Manifest:
        return {
            "installation": installation,
            "conclave": {"endpoints": [f"http://{self.member.address}:2379"]},
            "login": {"user": installation, "passwordSecret": {"name": "sync-password"}},
        }

    def start_sync(self, name: str = "sync", installation: str = "east", **values: object) -> Sync:
        sync = Sync(self, name, self.kubernetes, self.values(installation) | values)
        sync.start()
        return sync

    def register(self, service: str, *hosts: str) -> None:
        for host in hosts:
            self.member.ctl("put", f"{service}/{host}:{PORT}", record(host))

    def deregister(self, service: str, host: str) -> None:
        self.member.ctl("del", f"{service}/{host}:{PORT}")

    def records(self, service: str) -> dict[str, Manifest]:
        """Returns the stored entries, with their revisions and leases, by key."""
        entries = json.loads(self.member.ctl("get", f"{service}/", "--prefix", "--write-out=json")).get("kvs", [])
        return {base64.b64decode(entry["key"]).decode(): entry for entry in entries}

    def exported(self, service: str, installation: str = "east") -> list[str]:
        prefix = f"{service}/{installation}-"
        entries = [entry for key, entry in self.records(service).items() if key.startswith(prefix)]
        addresses = [json.loads(base64.b64decode(entry["value"]))["Addr"] for entry in entries]
        return sorted(address.removesuffix(f":{PORT}") for address in addresses)

    def until_exported(self, service: str, *hosts: str, installation: str = "east") -> None:
        self.until(f"{service} exports {hosts}", lambda: self.exported(service, installation) == sorted(hosts))

    def until_imported(self, service: str, *hosts: str) -> None:
        self.until(f"{service} imports {hosts}", lambda: self.kubernetes.imported(service) == sorted(hosts))

    def until_warned(self, service: str, reason: str, text: str) -> None:
        self.until(f"{service} has {reason} with {text}", lambda: text in self.kubernetes.warnings(service, reason))

    def assert_stays(self, observe: Callable[[], object], expected: object, seconds: float) -> None:
        deadline = time.monotonic() + seconds

        def has_stayed() -> bool:
            self.assertEqual(observe(), expected)
            return time.monotonic() > deadline

        self.until("the time is over", has_stayed)
