"""The CRD refuses to expose a cluster without TLS, but keeps accepting changes to one that is already exposed."""

import copy
from http.client import HTTPException

from control_plane import ControlPlane, definitions
from pods import Manifest

DEFINITIONS = "/apis/apiextensions.k8s.io/v1/customresourcedefinitions"
CLUSTERS = "/apis/conclave.dev/v1alpha1/namespaces/default/conclaveclusters"
RANGES = {"type": "LoadBalancer", "loadBalancerSourceRanges": ["192.0.2.0/24"]}
OPEN_BALANCER = {"type": "LoadBalancer", "loadBalancerSourceRanges": []}
NODE_PORT = {"type": "NodePort"}


def cluster(name: str, service: Manifest, tls: str = "Disabled") -> Manifest:
    spec = {"version": "0.8.0", "tls": {"mode": tls}, "service": service}
    return {"apiVersion": "conclave.dev/v1alpha1", "kind": "ConclaveCluster", "metadata": {"name": name}, "spec": spec}


class Exposure(ControlPlane):
    def accepts(self, method: str, path: str, body: Manifest) -> bool:
        try:
            self.call(method, f"{path}?dryRun=All", body)
        except HTTPException as error:
            self.assertIn("could read and write all keys", str(error))
            return False
        return True

    def create_before_the_rule(self, services: dict[str, Manifest]) -> None:
        current = definitions()[0]
        earlier = copy.deepcopy(current)
        del earlier["spec"]["versions"][0]["schema"]["openAPIV3Schema"]["x-kubernetes-validations"]
        self.call("POST", DEFINITIONS, earlier)

        def is_served() -> bool:
            try:
                return "items" in self.call("GET", CLUSTERS)
            except HTTPException:
                return False

        self.until("the CRD is served", is_served)
        for name, service in services.items():
            self.call("POST", CLUSTERS, cluster(name, service))
        self.call("PATCH", f"{DEFINITIONS}/conclaveclusters.conclave.dev", {"spec": current["spec"]})
        self.until("the rule applies", lambda: not self.accepts("POST", CLUSTERS, cluster("new", NODE_PORT)))

    def test_only_a_new_exposure_without_tls_is_refused(self) -> None:
        self.create_before_the_rule({"closed": {}, "ranges": RANGES, "port": NODE_PORT, "balancer": OPEN_BALANCER})

        for service, is_closed in [({}, True), (RANGES, True), (OPEN_BALANCER, False), (RANGES | NODE_PORT, False)]:
            self.assertEqual(self.accepts("POST", CLUSTERS, cluster("new", service)), is_closed, service)
            self.assertTrue(self.accepts("POST", CLUSTERS, cluster("new", service, tls="Auto")), service)

        for name, accepted in [
            ("closed", [RANGES]),
            ("ranges", [RANGES]),
            ("port", [RANGES, NODE_PORT]),
            ("balancer", [RANGES, NODE_PORT, OPEN_BALANCER]),
        ]:
            path = f"{CLUSTERS}/{name}"
            for service in [RANGES, NODE_PORT, OPEN_BALANCER]:
                is_accepted = self.accepts("PATCH", path, {"spec": {"service": service}})
                self.assertEqual(is_accepted, service in accepted, (name, service))
            self.assertTrue(self.accepts("PATCH", path, {"spec": {"replicas": 5}}), name)
            self.assertTrue(self.accepts("PATCH", f"{path}/status", {"status": {"summary": "Ready"}}), name)
