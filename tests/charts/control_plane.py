"""A real API server and scheduler on loopback, from the directory KUBERNETES_BIN.

No controller or kubelet runs, so a test creates the Pods and claims that it needs, and sets their status.
"""

import json
import os
import select
import ssl
import subprocess
import threading
import unittest
from http.client import HTTPException, HTTPSConnection
from pathlib import Path

import yaml
from pods import ROOT, TIMEOUT_SECONDS, Manifest, Site

TOKEN = "of-the-administrator"


def definitions() -> list[Manifest]:
    """Returns the operator's CRDs. The parser that is written in Python would take a second."""
    return list(yaml.load_all((ROOT / "charts/conclave-operator/files/crds.yaml").read_text(), yaml.CSafeLoader))


@unittest.skipUnless(os.environ.get("KUBERNETES_BIN"), "scripts/charts.sh needs micromamba to install Kubernetes")
class ControlPlane(Site):
    issuer = ""
    """The `iss` claim of its tokens. The default is its address."""

    api_server_flags: tuple[str, ...] = ()

    def setUp(self) -> None:
        super().setUp()
        self.programs = Path(os.environ["KUBERNETES_BIN"])
        self.host = self.address("kubernetes")
        self.issue("authority", "authority")
        self.issue("kubernetes", "kubernetes", "authority")
        self.authority = self.root / "kubernetes/ca.crt"
        self._thread = threading.local()

        self._write_credentials()
        self._start_store()
        self.start_api_server()

    def _write_credentials(self) -> None:
        (self.root / "tokens").write_text(f"{TOKEN},admin,admin,system:masters\n")
        server = {"server": f"https://{self.host}:6443", "certificate-authority": str(self.authority)}
        config = {
            "clusters": [{"name": "test", "cluster": server}],
            "users": [{"name": "test", "user": {"token": TOKEN}}],
            "contexts": [{"name": "test", "context": {"cluster": "test", "user": "test"}}],
            "current-context": "test",
        }
        (self.root / "kubeconfig").write_text(json.dumps(config))

    def _spawn(self, program: Path, *arguments: str) -> subprocess.Popen[bytes]:
        with (self.directory("logs") / program.name).open("wb") as log:
            # With its small heap, a new API server would collect garbage all the time.
            variables = os.environ | {"GOGC": "400"}
            process = subprocess.Popen([program, *arguments], cwd=self.root, env=variables, stdout=log, stderr=log)
        self.addCleanup(process.wait)
        self.addCleanup(process.kill)
        return process

    def _start_store(self) -> None:
        store = f"http://{self.host}:2379"
        self._spawn(
            Path(os.environ["CONCLAVE_BIN"]),
            "--unsafe-no-fsync",
            f"--listen-client-urls={store}",
            f"--advertise-client-urls={store}",
            f"--listen-peer-urls=http://{self.host}:2380",
        )

    def start_api_server(self) -> None:
        issuer = self.issuer or f"https://{self.host}"
        self.api_server = self._spawn(
            self.programs / "kube-apiserver",
            f"--etcd-servers=http://{self.host}:2379",
            f"--bind-address={self.host}",
            f"--advertise-address={self.host}",
            "--endpoint-reconciler-type=none",
            "--service-cluster-ip-range=10.96.0.0/20",
            "--tls-cert-file=kubernetes/tls.crt",
            "--tls-private-key-file=kubernetes/tls.key",
            "--token-auth-file=tokens",
            "--authorization-mode=RBAC",
            f"--service-account-issuer={issuer}",
            "--service-account-key-file=kubernetes/tls.crt",
            "--service-account-signing-key-file=kubernetes/tls.key",
            # As on OpenShift.
            "--enable-admission-plugins=OwnerReferencesPermissionEnforcement",
            # These would wait for controllers.
            "--disable-admission-plugins=ServiceAccount,TaintNodesByCondition,StorageObjectInUseProtection",
            *self.api_server_flags,
        )
        self.until("the API server is ready", self._is_ready)

    def start_scheduler(self) -> None:
        arguments = ["--kubeconfig=kubeconfig", "--leader-elect=false", "--secure-port=0"]
        self._spawn(self.programs / "kube-scheduler", *arguments)

    def _is_ready(self) -> bool:
        try:
            self._request("GET", "/readyz")
        except (OSError, HTTPException):
            return False
        return True

    def _connection(self) -> HTTPSConnection:
        """Returns this thread's connection, because a TLS handshake costs more than most requests."""
        if not hasattr(self._thread, "connection"):
            tls = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
            tls.load_verify_locations(self.authority)
            self._thread.connection = HTTPSConnection(self.host, 6443, timeout=TIMEOUT_SECONDS, context=tls)
            self.addCleanup(self._thread.connection.close)

        connection: HTTPSConnection = self._thread.connection
        # An idle connection becomes readable when the server closes it. The next request then connects again.
        if connection.sock and select.select([connection.sock], [], [], 0)[0]:
            connection.close()
        return connection

    def _request(self, method: str, path: str, body: Manifest | None = None) -> bytes:
        content_type = "application/merge-patch+json" if method == "PATCH" else "application/json"
        headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": content_type}
        connection = self._connection()
        try:
            connection.request(method, path, json.dumps(body) if body else None, headers)
            response = connection.getresponse()
            content = response.read()
        except OSError, HTTPException:
            connection.close()
            raise
        if response.status >= 300:
            raise HTTPException(f"{method} {path}: {content.decode()}")
        return content

    def enter_namespace(self, name: str) -> None:
        """Creates the namespace that `call` and `helm` use from now on."""
        self.namespace = name
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": name}})
        self.call("POST", "configmaps", {"metadata": {"name": "kube-root-ca.crt"}})

    def call(self, method: str, path: str, body: Manifest | None = None) -> Manifest:
        """A relative path names core objects in the current namespace."""
        absolute = path if path.startswith("/") else f"/api/v1/namespaces/{self.namespace}/{path}"
        return dict(json.loads(self._request(method, absolute, body)))

    def install_definitions(self) -> None:
        """Installs the operator's CRDs, without the operator."""
        path = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
        for definition in definitions():
            self.call("POST", path, definition)
        self.until("the CRDs are served", self._are_crds_served)

    def _are_crds_served(self) -> bool:
        """The API server first does not know a new kind, and then refuses lists until its cache is filled."""
        try:
            for kind in ["clusters", "users", "operations", "backups", "backupschedules"]:
                self.call("GET", f"/apis/conclave.dev/v1alpha1/conclave{kind}")
        except HTTPException:
            return False
        return True

    def restart_members(self, name: str, *ordinals: int) -> None:
        """Replaces these Pods of a StatefulSet with ready ones of its current template. No process runs."""
        members = self.call("GET", f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/{name}")
        template = members["spec"]["template"]
        spec = {**template["spec"], "volumes": [*template["spec"].get("volumes", []), {"name": "data", "emptyDir": {}}]}
        for pod in (f"{name}-{ordinal}" for ordinal in ordinals):
            self.call("DELETE", f"pods?fieldSelector=metadata.name={pod}")
            self.call("POST", "pods", {"metadata": {**template["metadata"], "name": pod}, "spec": spec})
            self.call("PATCH", f"pods/{pod}/status", {"status": {"conditions": [{"type": "Ready", "status": "True"}]}})

    def helm(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = [os.environ["HELM"], "--kubeconfig=kubeconfig", f"--namespace={self.namespace}", *arguments]
        return subprocess.run(
            command,
            cwd=self.root,
            # Helm ends soon, so collecting its garbage would only cost time.
            env={"HOME": str(self.root), "GOGC": "off"},
            capture_output=True,
            text=True,
            timeout=TIMEOUT_SECONDS,
            check=False,
        )
