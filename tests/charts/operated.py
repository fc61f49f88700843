"""Runs the operator with its chart's permissions, and a cluster of one member.

The test stands in for the kubelet whenever it waits. `conclave-operator` must be beside CONCLAVE_BIN.
"""

import base64
import contextlib
import json
import os
import time
from collections.abc import Callable
from http.client import HTTPException

from control_plane import ControlPlane
from pods import ROOT, TIMEOUT_SECONDS, Manifest, Pod

RESOURCES = "/apis/conclave.dev/v1alpha1/namespaces/coordination"
CLUSTER = f"{RESOURCES}/conclaveclusters/orders"
LOST_LEASE = "the lease could not be renewed in time"


def now() -> str:
    return time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime())


class Member(Pod):
    def _local_host(self, name: str, original: str) -> str:
        """The operator recognizes a member by the name in its URL, and a single member resolves no name."""
        return original


class Job(Member):
    """A backup or restore Pod."""

    def _local_host(self, name: str, original: str) -> str:
        return f"//{self.site.address('member')}:" if name == "orders" else original

    def run(self) -> Manifest:
        """Runs the containers in turn, and returns the Pod's last status."""
        status: Manifest = {"phase": "Succeeded", "initContainerStatuses": [], "containerStatuses": []}
        for kind in ["initContainer", "container"]:
            for container in self.spec.get(f"{kind}s", []):
                self._spawn(container)
                assert self.process
                code = self.process.wait(TIMEOUT_SECONDS)
                status[f"{kind}Statuses"].append(self.exit_status(container, code))
                if code != 0:
                    return {**status, "phase": "Failed"}
        return status


class Operated(ControlPlane):
    member: Member | None = None
    member_uid = ""
    last_report: tuple[str, Manifest] | None = None
    operator: Pod | None = None
    has_cluster = False
    start_time = ""
    """The time at which every member claims to have started. By default, it is when its Pod was created."""
    charts = ROOT / "charts"

    def release(self, name: str, chart: str, values: Manifest) -> None:
        (self.root / "values.json").write_text(json.dumps(values))
        result = self.helm("upgrade", "--install", name, str(self.charts / chart), "--values=values.json")
        self.assertEqual(result.returncode, 0, result.stderr)

    def run_operator(self, values: Manifest) -> None:
        """Installs or upgrades the chart, and runs its Deployment's container as its ServiceAccount."""
        previous, self.operator = self.operator, None
        if previous:
            previous.stop()
        self.release("conclave", "conclave-operator", values)
        self.until("the CRDs are served", self._are_crds_served)
        spec = self.call("GET", "/apis/apps/v1/deployments")["items"][0]["spec"]["template"]["spec"]

        config = json.loads((self.root / "kubeconfig").read_text())
        config["users"][0]["user"]["token"] = self.token(self.namespace, spec["serviceAccountName"])
        config["contexts"][0]["context"]["namespace"] = self.namespace
        (self.root / "operator-config").write_text(json.dumps(config))
        spec["containers"][0]["env"] += [
            {"name": "KUBECONFIG", "value": str(self.root / "operator-config")},
            {"name": "CONCLAVE_LISTEN", "value": f"{self.address('operator')}:8080"},
        ]
        self.operator = Pod(self, "operator", spec).start()

    def token(self, namespace: str, account: str, *audiences: str) -> str:
        path = f"/api/v1/namespaces/{namespace}/serviceaccounts/{account}/token"
        return str(self.call("POST", path, {"spec": {"audiences": audiences}})["status"]["token"])

    def find(self, path: str) -> Manifest:
        """Returns an empty manifest if there is no such object."""
        try:
            return self.call("GET", path)
        except HTTPException as error:
            if "not found" not in str(error):
                raise
            return {}

    def mount(self, manifest: Manifest, directory: str) -> None:
        """Writes the files of a Secret or ConfigMap, each in one step."""
        for name, text in manifest.get("data", {}).items():
            file = self.directory(directory) / name
            content = base64.b64decode(text) if manifest["kind"] == "Secret" else text.encode()
            if not file.exists() or file.read_bytes() != content:
                file.with_name("new").write_bytes(content)
                file.with_name("new").replace(file)

    def until(self, description: str, condition: Callable[[], object]) -> None:
        def act_and_check() -> object:
            self._restart_operator_after_lost_lease()
            if self.has_cluster:
                # The operator may delete a Pod at any time.
                with contextlib.suppress(HTTPException):
                    self._act_as_kubelet()
            return condition()

        super().until(description, act_and_check)

    def _restart_operator_after_lost_lease(self) -> None:
        """The operator exits if the machine stalls for some seconds, and relies on a restart. A crash gets none."""
        if self.operator and not self.operator.is_running() and LOST_LEASE in self.operator.log.read_text():
            self.operator.start()

    def _act_as_kubelet(self) -> None:
        pods = self.call("GET", "pods")["items"]
        if self.member and all(pod["metadata"]["uid"] != self.member_uid for pod in pods):
            self.member.kill()

        for pod in pods:
            for volume in pod["spec"]["volumes"]:
                if name := volume.get("secret", {}).get("secretName"):
                    self.mount(self.find(f"secrets/{name}"), name)
                for source in volume.get("projected", {}).get("sources", []):
                    self.mount(self.find(f"secrets/{source['secret']['name']}"), source["secret"]["name"])

            if pod["spec"]["restartPolicy"] == "Never":
                if pod["status"]["phase"] == "Pending":
                    status = Job(self, pod["metadata"]["name"], pod["spec"]).run()
                    self.call("PATCH", f"pods/{pod['metadata']['name']}/status", {"status": status})
                continue
            if pod["metadata"]["uid"] != self.member_uid:
                if self.member:
                    self.member.kill()
                pod["spec"]["containers"][0]["command"] = [os.environ["CONCLAVE_BIN"], "--bcrypt-cost=4"]
                # Waiting for an init container runs this method again.
                self.member_uid = pod["metadata"]["uid"]
                self.member = Member(self, "member", pod["spec"])
                self.member.start()
            self._report_running(pod)

    def _report_running(self, pod: Manifest) -> None:
        assert self.member
        started = self.start_time or pod["metadata"]["creationTimestamp"]
        container = {"name": "conclave", "ready": True, "state": {"running": {"startedAt": started}}}
        status = {
            "phase": "Running",
            "podIP": self.address("member"),
            "initContainerStatuses": [self.member.exit_status(one, 0) for one in pod["spec"].get("initContainers", [])],
            "containerStatuses": [container],
            # The probe's time changes each second, so the operator does not idle for ten.
            "conditions": [{"type": "Ready", "status": "True", "lastTransitionTime": started, "lastProbeTime": now()}],
        }
        if self.last_report != (pod["metadata"]["uid"], status):
            self.call("PATCH", f"pods/{pod['metadata']['name']}/status", {"status": status})
            self.last_report = (pod["metadata"]["uid"], status)

    def until_reported(self, path: str, text: str, condition_type: str = "Ready") -> None:
        """Waits until a condition has `text` in "STATUS REASON: MESSAGE"."""

        def is_reported() -> bool:
            resource = self.call("GET", path)
            (self.directory("logs") / "status").write_text(json.dumps(resource.get("status")))
            return any(
                text in "{status} {reason}: {message}".format(**condition)
                for condition in resource.get("status", {}).get("conditions", [])
                if condition["type"] == condition_type
                and condition.get("observedGeneration") == resource["metadata"]["generation"]
            )

        self.until(f"{path} reports {text}", is_reported)
