"""How an import names Pods, selects a tag and fills further ports."""

import base64
import json

from pods import Manifest
from synced import IMPORT, PORT, Synced

TAG = "conclave.dev/import-tag"
PORTS = "conclave.dev/import-ports"
MACHINE = "10.1.0.1"
FIRST = "10.2.0.1"
SECOND = "10.2.0.2"
SECOND_IPV6 = "2001:db8::2"


class Imports(Synced):
    def setUp(self) -> None:
        super().setUp()
        self.start_member()
        self.add_user("east", imports=("web",))

    def run_pod(self, name: str, node: str, *addresses: str, namespace: str = "") -> Manifest:
        """Returns the fields with which an endpoint should name the Pod."""
        namespace = namespace or self.kubernetes.namespace
        pods = f"/api/v1/namespaces/{namespace}/pods"
        spec = {"nodeName": node, "containers": [{"name": "main", "image": "example"}]}
        uid = self.kubernetes.call("POST", pods, {"metadata": {"name": name}, "spec": spec})["metadata"]["uid"]
        status = {"phase": "Running", "podIP": addresses[0], "podIPs": [{"ip": address} for address in addresses]}
        self.kubernetes.call("PATCH", f"{pods}/{name}/status", {"status": status})
        return {"nodeName": node, "targetRef": {"kind": "Pod", "namespace": namespace, "name": name, "uid": uid}}

    def until_pods_are(self, expected: dict[str, Manifest]) -> None:
        def pods() -> dict[str, Manifest]:
            endpoints = (one for found in self.kubernetes.imported_slices("web") for one in found["endpoints"])
            fields = ("nodeName", "targetRef")
            return {one["addresses"][0]: {key: one[key] for key in fields if key in one} for one in endpoints}

        self.until(f"the endpoints are {expected}", lambda: pods() == expected)

    def test_an_endpoint_names_the_running_pod_that_alone_has_its_address(self) -> None:
        first = self.run_pod("first", "a", FIRST)
        self.run_pod("foreign", "a", MACHINE, namespace="default")
        self.register("web", MACHINE, FIRST, SECOND, f"[{SECOND_IPV6}]")
        self.kubernetes.create_service("web", {IMPORT: "web"})
        sync = self.start_sync()
        expected = {MACHINE: {}, FIRST: first, SECOND: {}, SECOND_IPV6: {}}
        self.until_pods_are(expected)

        # Kubernetes may show a Pod as running only after its program has registered.
        second = self.run_pod("second", "b", SECOND, SECOND_IPV6)
        expected |= {SECOND: second, SECOND_IPV6: second}
        self.until_pods_are(expected)

        successor = self.run_pod("successor", "c", FIRST)
        self.until_pods_are(expected | {FIRST: {}})
        self.kubernetes.call("PATCH", "pods/first/status", {"status": {"phase": "Succeeded"}})
        self.until_pods_are(expected | {FIRST: successor})

        sync.stop()
        before = self.kubernetes.slice_versions("web")
        sync.start()
        self.until("the restarted sync leads", sync.leads)
        self.assert_stays(lambda: self.kubernetes.slice_versions("web"), before, seconds=1)
        self.kubernetes.call("DELETE", "pods/successor?gracePeriodSeconds=0")
        self.until_pods_are(expected | {FIRST: {}})

    def test_a_local_policy_is_warned_about_endpoints_without_a_node(self) -> None:
        first = self.run_pod("first", "a", FIRST)
        self.register("web", FIRST, MACHINE)
        self.kubernetes.create_service("plain", {IMPORT: "web"})
        self.kubernetes.create_service("web", {IMPORT: "web"}, internalTrafficPolicy="Local")
        sync = self.start_sync()
        self.until_pods_are({FIRST: first, MACHINE: {}})
        self.until_warned("web", "LocalTrafficPolicy", f"the endpoint {MACHINE} has no node")

        # With `rbac.create=false`, the Role may lack the rule for Pods.
        sync.stop()
        namespace = self.kubernetes.namespace
        role = f"/apis/rbac.authorization.k8s.io/v1/namespaces/{namespace}/roles/east-conclave-sync.{namespace}"
        rules = [rule for rule in self.kubernetes.call("GET", role)["rules"] if rule["resources"] != ["pods"]]
        self.kubernetes.call("PATCH", role, {"rules": rules})
        self.kubernetes.create_service("outer", {IMPORT: "web"}, type="NodePort", externalTrafficPolicy="Local")
        sync.start()
        self.until_warned("outer", "LocalTrafficPolicy", "may not list Pods")
        self.register("web", SECOND)
        self.until_pods_are({FIRST: {}, SECOND: {}, MACHINE: {}})
        self.assertEqual(self.kubernetes.warnings("plain", "LocalTrafficPolicy"), "")

    def test_a_service_follows_a_tag_that_no_record_shows(self) -> None:
        def tag(host: str, name: str) -> None:
            self.member.ctl("service", "register", "web", f"{host}:{PORT}", "--detach", f"--tag={name}")

        tag(FIRST, "primary")
        tag(SECOND, "replica")
        self.kubernetes.create_service("web", {IMPORT: "web", TAG: "Primary"})
        self.kubernetes.create_service("all", {IMPORT: "web"})
        self.start_sync()
        self.until_imported("web", FIRST)
        self.until_imported("all", FIRST, SECOND)

        tag(FIRST, "replica")
        self.until_imported("web")
        tag(SECOND, "primary")
        self.until_imported("web", SECOND)
        for entry in self.records("web").values():
            self.assertIsNone(json.loads(base64.b64decode(entry["value"]))["Metadata"])

        plain = {"Addr": f"{MACHINE}:{PORT}", "Metadata": {"labels": {"tags": "old, primary"}}}
        self.member.ctl("put", "web/plain", json.dumps(plain))
        self.until_imported("web", SECOND, MACHINE)

        self.kubernetes.annotate("web", TAG, "replica")
        self.until_imported("web", FIRST)
        self.kubernetes.annotate("web", TAG, None)
        self.until_imported("web", FIRST, SECOND, MACHINE)

    def test_further_ports_are_filled_only_when_they_are_listed(self) -> None:
        def until_ports_are(*expected: tuple[str, str, int]) -> None:
            def found() -> list[tuple[str, str, int]]:
                ports = (port for one in self.kubernetes.imported_slices("web") for port in one["ports"])
                return [(port["name"], port["protocol"], port["port"]) for port in ports]

            self.until(f"the ports are {expected}", lambda: found() == list(expected))

        ports = [
            {"name": "metrics", "port": 90, "targetPort": 9090},
            {"name": "http", "port": 80, "targetPort": 1},
            {"name": "dns", "port": 53, "protocol": "UDP"},
            {"name": "admin", "port": 81, "targetPort": "admin"},
        ]
        self.register("web", FIRST)
        self.kubernetes.create_service("web", {IMPORT: "web", "conclave.dev/port": "http"}, ports=ports)
        self.start_sync()
        http = ("http", "TCP", PORT)
        until_ports_are(http)

        self.kubernetes.annotate("web", PORTS, "53, metrics")
        until_ports_are(http, ("metrics", "TCP", 9090), ("dns", "UDP", 53))
        self.kubernetes.annotate("web", PORTS, "metrics,admin")
        self.until_warned("web", "InvalidAnnotation", "needs a number as the targetPort of 81")
        ports[2] = {"name": "domain", "port": 53, "protocol": "UDP"}
        self.kubernetes.call("PATCH", "services/web", {"spec": {"ports": ports}})
        until_ports_are(http, ("metrics", "TCP", 9090), ("domain", "UDP", 53))

        # The only port that is not listed needs no annotation of its own.
        metadata = {"annotations": {PORTS: "metrics", "conclave.dev/port": None}}
        spec = {"ports": [ports[0] | {"targetPort": 9091}, ports[1]]}
        self.kubernetes.call("PATCH", "services/web", {"metadata": metadata, "spec": spec})
        until_ports_are(http, ("metrics", "TCP", 9091))
        self.until_imported("web", FIRST)
