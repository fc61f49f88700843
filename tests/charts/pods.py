"""Runs the containers of rendered manifests as local processes.

Commands, arguments and variables are the manifest's. Only locations change: each Pod gets a loopback address, which
replaces its DNS name and 0.0.0.0, and each volume gets a directory. HELM and CONCLAVE_BIN name the programs.
"""

import base64
import itertools
import json
import os
import random
import re
import subprocess
import tempfile
import time
import unittest
from collections.abc import Callable
from http.client import HTTPConnection, HTTPException
from pathlib import Path
from typing import Any

import yaml

Manifest = dict[str, Any]
ROOT = Path(__file__).resolve().parents[2]
TIMEOUT_SECONDS = 120
# Sites that exist at the same time need different networks. The random start keeps two runs of the tests apart.
NETWORK_NUMBERS = itertools.count(random.randrange(128 * 256, 250 * 256))


def render(values: Manifest, chart: Path = ROOT / "charts/conclave", *flags: str) -> list[Manifest]:
    command = [os.environ["HELM"], "template", "shop", str(chart), "--namespace=shop", "--values=-", *flags]
    text = subprocess.check_output(command, input=json.dumps(values), text=True)
    return [manifest for manifest in yaml.load_all(text, yaml.CSafeLoader) if manifest]


def required_values(chart: str) -> Manifest:
    """Returns the values without which the chart, or its package, does not render."""
    if not chart.startswith("conclave-sync"):
        return {}
    return dict(yaml.safe_load((ROOT / "charts/conclave-sync/ci/plain-values.yaml").read_text()))


def first(manifests: list[Manifest], kind: str) -> Manifest:
    return next(manifest for manifest in manifests if manifest["kind"] == kind)


class Pod:
    def __init__(self, site: "Site", name: str, spec: Manifest, namespace: str = "shop") -> None:
        self.site = site
        self.name = name
        self.namespace = namespace
        self.spec = spec
        self.address = site.address(name)
        self.log = site.directory("logs") / name
        self.process: subprocess.Popen[bytes] | None = None
        site.addCleanup(self.kill)

    def volume(self, name: str) -> Path:
        for volume in self.spec.get("volumes", []):
            if volume["name"] == name and "secret" in volume:
                return self.site.directory(volume["secret"]["secretName"])
            if volume["name"] == name and "projected" in volume:
                return self._project(name, volume["projected"]["sources"])
            if volume["name"] == name and "emptyDir" in volume:
                return self.site.directory(f"{name}-{self.name}")
            if volume["name"] == name:
                return self.site.directory(volume["persistentVolumeClaim"]["claimName"])
        assert name == "data", f"{self.name} mounts the unknown volume {name}"
        return self.site.directory(f"data-{self.name}")

    def _project(self, name: str, sources: list[Manifest]) -> Path:
        directory = self.site.directory(f"{name}-{self.name}")
        for secret in (source["secret"] for source in sources):
            for item in secret["items"]:
                link = directory / item["path"]
                if not link.is_symlink():
                    link.symlink_to(self.site.directory(secret["name"]) / item["key"])
        return directory

    def localize(self, text: str, container: Manifest, variables: dict[str, str]) -> str:
        text = re.sub(r"\$\((\w+)\)", lambda match: variables[match[1]], text)
        text = re.sub(r"//([\w-]+)[\w.-]*:", lambda match: self._local_host(match[1], match[0]), text)
        text = text.replace("0.0.0.0", self.address)
        text = text.replace("/dev/termination-log", str(self.termination_log(container)))
        for mount in container.get("volumeMounts", []):
            text = re.sub(f"(^|=|file://){mount['mountPath']}", rf"\1{self.volume(mount['name'])}", text)
        return text

    def termination_log(self, container: Manifest) -> Path:
        return self.site.directory(f"messages-{self.name}") / str(container.get("name"))

    def exit_status(self, container: Manifest, code: int) -> Manifest:
        """Returns the status that a kubelet reports for a container that has exited."""
        source = self.termination_log(container) if code == 0 else self.log
        ended = {"exitCode": code, "message": source.read_text()[-4096:] if source.exists() else ""}
        return {"name": container["name"], "ready": False, "state": {"terminated": ended}}

    def _local_host(self, name: str, original: str) -> str:
        return original if name.isdigit() else f"//{self.site.address(name)}:"

    def environment(self, container: Manifest) -> dict[str, str]:
        variables = {"PATH": f"{Path(os.environ['CONCLAVE_BIN']).parent}:{os.environ['PATH']}"}
        fields = {"metadata.name": self.name, "metadata.namespace": self.namespace, "status.podIP": self.address}
        for variable in container.get("env", []):
            if "value" in variable:
                value = self.localize(variable["value"], container, variables)
            elif secret := variable["valueFrom"].get("secretKeyRef"):
                value = (self.site.directory(secret["name"]) / secret["key"]).read_text()
            else:
                value = fields[variable["valueFrom"]["fieldRef"]["fieldPath"]]
            variables[variable["name"]] = value
        return variables

    def _spawn(self, container: Manifest) -> None:
        variables = self.environment(container)
        words = container["command"] + container.get("args", [])
        command = [self.localize(word, container, variables) for word in words]
        with self.log.open("ab") as log:
            self.process = subprocess.Popen(
                command,
                env=variables,
                cwd=self.site.directory("empty"),
                stdin=subprocess.DEVNULL,
                stdout=log,
                stderr=log,
            )

    def start(self) -> "Pod":
        self.log.write_text("")
        for container in self.spec.get("initContainers", []):
            self._spawn(container)
            assert self.exit_code() == 0, self.log.read_text()
        self._spawn(self.spec["containers"][0])
        return self

    def exit_code(self) -> int:
        self.site.until(f"{self.name} exits", lambda: not self.is_running())
        assert self.process
        return self.process.returncode

    def is_running(self) -> bool:
        return self.process is not None and self.process.poll() is None

    def kill(self) -> None:
        if self.process:
            self.process.kill()
            self.process.wait()

    def stop(self) -> None:
        assert self.process
        self.process.terminate()
        self.exit_code()

    def passes(self, probe: str) -> bool:
        container = self.spec["containers"][0]
        request = container[probe]["httpGet"]
        named_ports = {port["name"]: port["containerPort"] for port in container.get("ports", [])}
        port = named_ports.get(request["port"], request["port"])
        connection = HTTPConnection(self.address, port, timeout=5)
        try:
            connection.request("GET", request["path"])
            return connection.getresponse().status == 200
        except OSError, HTTPException:
            return False
        finally:
            connection.close()

    def try_ctl(self, *arguments: str, without: tuple[str, ...] = ()) -> subprocess.CompletedProcess[str]:
        """Like `kubectl exec -- conclavectl`. `without` names settings of the container to leave out."""
        variables = self.environment(self.spec["containers"][0])
        variables["CONCLAVECTL_COMMAND_TIMEOUT"] = "60s"
        for setting in without:
            del variables[f"CONCLAVECTL_{setting}"]
        command = ["conclavectl", *arguments]
        return subprocess.run(
            command, env=variables, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False
        )

    def ctl(self, *arguments: str) -> str:
        result = self.try_ctl(*arguments)
        assert result.returncode == 0, f"{arguments}: {result.stderr}"
        return result.stdout.strip()


class Site(unittest.TestCase):
    """The addresses, Secrets and claims of one test."""

    def setUp(self) -> None:
        temporary = tempfile.TemporaryDirectory()
        self.addCleanup(temporary.cleanup)
        self.root = Path(temporary.name)
        high, low = divmod(next(NETWORK_NUMBERS), 256)
        self.network = f"127.{high}.{low}"
        self.addresses: dict[str, str] = {}

    def address(self, name: str) -> str:
        return self.addresses.setdefault(name, f"{self.network}.{len(self.addresses) + 1}")

    def directory(self, name: str) -> Path:
        (self.root / name).mkdir(exist_ok=True)
        return self.root / name

    def unpack_previous_charts(self) -> Path:
        """Returns a directory with the charts of the previous release."""
        commit = subprocess.check_output([ROOT / "scripts/release-commit.sh", "latest"], text=True).strip()
        archive = subprocess.check_output(["git", "archive", commit, "charts"], cwd=ROOT)
        subprocess.run(["tar", "--extract"], input=archive, cwd=self.root, check=True)
        return self.root / "charts"

    def until(self, description: str, condition: Callable[[], object]) -> None:
        deadline = time.monotonic() + TIMEOUT_SECONDS
        while True:
            started = time.monotonic()
            if condition():
                return
            if time.monotonic() > deadline:
                logs = [f"{log.name}:\n{log.read_text()[-2000:]}" for log in self.directory("logs").iterdir()]
                self.fail("\n".join([f"timed out waiting until {description}", *logs]))
            # A condition that starts a program would otherwise keep a core busy.
            time.sleep(0.1 + min(time.monotonic() - started, 0.2))

    def install(self, manifests: list[Manifest]) -> list[Pod]:
        """Stores the Secrets, and returns the Pods of the StatefulSet without starting them."""
        for secret in (manifest for manifest in manifests if manifest["kind"] == "Secret"):
            for key, value in secret["data"].items():
                (self.directory(secret["metadata"]["name"]) / key).write_bytes(base64.b64decode(value))

        members = first(manifests, "StatefulSet")
        names = [f"{members['metadata']['name']}-{ordinal}" for ordinal in range(members["spec"]["replicas"])]
        return [Pod(self, name, members["spec"]["template"]["spec"]) for name in names]

    def run_until_ready(self, pods: list[Pod]) -> None:
        """Starts the Pods, and like a kubelet restarts those that exit."""

        def are_ready() -> bool:
            for pod in pods:
                if not pod.is_running():
                    pod.start()
            return all(pod.passes("readinessProbe") for pod in pods)

        self.until("the members are ready", are_ready)

    def issue(self, secret: str, common_name: str, issuer: str = "", dns_names: tuple[str, ...] = ()) -> None:
        """Writes a TLS Secret that also covers the Pods' addresses. Without `issuer`, it holds a CA."""
        command = ["openssl", "req", "-x509", "-newkey", "ec", "-pkeyopt", "ec_paramgen_curve:P-256", "-noenc"]
        command += ["-keyout", "tls.key", "-out", "tls.crt", "-subj", f"/CN={common_name}"]
        if issuer:
            names = [f"DNS:{name}" for name in dns_names] + [f"IP:{address}" for address in self.addresses.values()]
            command += ["-CA", f"../{issuer}/tls.crt", "-CAkey", f"../{issuer}/tls.key"]
            command += ["-addext", "basicConstraints=CA:FALSE", "-addext", f"subjectAltName={','.join(names)}"]
            self.trust(secret, issuer)
        subprocess.run(command, cwd=self.directory(secret), check=True, capture_output=True)

    def trust(self, secret: str, *issuers: str) -> None:
        bundle = "".join((self.directory(issuer) / "tls.crt").read_text() for issuer in issuers)
        (self.directory(secret) / "ca.crt").write_text(bundle)

    def issue_rendered_certificate(self, manifests: list[Manifest]) -> None:
        wanted = first(manifests, "Certificate")["spec"]
        issuer = wanted["issuerRef"]["name"]
        self.issue(issuer, issuer)
        self.issue(wanted["secretName"], wanted["commonName"], issuer, tuple(wanted["dnsNames"]))
