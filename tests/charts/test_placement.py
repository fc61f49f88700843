"""Where Kubernetes' own scheduler puts the members of charts/conclave and of the operator."""

import json

from control_plane import ControlPlane
from pods import ROOT, Manifest, first, render

NO_ZONE = "-"
# Each layout has the zones of its nodes, and the nodes that other applications leave empty. The scheduler prefers those.
LAYOUTS = [("---", [0]), ("aaa", [0]), ("abc", [0]), ("a--", [0]), ("ab-", [0]), ("aa-", [2]), ("aaabc", [0, 1, 2])]


def container(cpu: str, memory: str) -> Manifest:
    return {"name": "main", "image": "unused", "resources": {"requests": {"cpu": cpu, "memory": memory}}}


class Placement(ControlPlane):
    def test_members_are_spread_with_all_some_or_no_zone_labels(self) -> None:
        templates = {
            "chart": first(render({}), "StatefulSet")["spec"]["template"],
            # The operator's tests compare this file with the Pod that it builds.
            "operator": json.loads((ROOT / "operator/tests/golden/pod-plain.json").read_text()),
        }
        self.enter_namespace("applications")
        pools = [self.add_nodes(f"pool{number}", *layout) for number, layout in enumerate(LAYOUTS)]
        self.start_scheduler()

        for source, template in templates.items():
            for number, zone_of in enumerate(pools):
                with self.subTest(source=source, zones=zone_of):
                    self.enter_namespace(f"{source}{number}")
                    nodes = {self.schedule(template, f"pool{number}") for _ in range(3)}
                    self.assertEqual(len(nodes), 3, nodes)
                    self.assertEqual({zone_of[node] for node in nodes}, set(zone_of.values()))

    def add_nodes(self, pool: str, zones: str, empty: list[int]) -> dict[str, str]:
        """Returns the zone of each new node. The nodes that are not `empty` are half full."""
        zone_of = {f"{pool}-{index}": zone for index, zone in enumerate(zones)}
        for index, (name, zone) in enumerate(zone_of.items()):
            labels = {"pool": pool, "kubernetes.io/hostname": name}
            if zone != NO_ZONE:
                labels["topology.kubernetes.io/zone"] = zone
            status = {"allocatable": {"cpu": "4", "memory": "16Gi", "pods": "110"}}
            self.call("POST", "/api/v1/nodes", {"metadata": {"name": name, "labels": labels}, "status": status})

            if index not in empty:
                spec = {"nodeName": name, "containers": [container("2", "8Gi")]}
                self.call("POST", "pods", {"metadata": {"name": name}, "spec": spec})
        return zone_of

    def schedule(self, template: Manifest, pool: str) -> str:
        """Returns the node of a new Pod that has the template's labels and placement rules."""
        metadata = {"generateName": "member-", "labels": template["metadata"]["labels"]}
        rules = {key: template["spec"].get(key) for key in ["affinity", "topologySpreadConstraints"]}
        spec = {**rules, "nodeSelector": {"pool": pool}, "containers": [container("100m", "256Mi")]}
        name = self.call("POST", "pods", {"metadata": metadata, "spec": spec})["metadata"]["name"]

        def node() -> str:
            return str(self.call("GET", f"pods/{name}")["spec"].get("nodeName", ""))

        self.until(f"{name} has a node", node)
        return node()
