"""Which callers reach the clusters of both charts by default, and how an installed release gets its network policy."""

import os
import subprocess
import unittest
from pathlib import Path

from control_plane import ControlPlane
from pods import ROOT, Manifest, first, render

CHART = ROOT / "charts/conclave"
CLUSTER_CHART = ROOT / "charts/conclave-cluster"
RANGES = "service.type=LoadBalancer,service.loadBalancerSourceRanges={192.0.2.0/24}"
PROTOCOLS = {"zookeeper": {"enabled": True}, "discovery": {"consul": True, "dns": True}}
CREDENTIALS: list[Manifest] = [
    {"auth": {"rootPassword": "of-root"}},
    {"auth": {"existingSecret": "own"}},
    {"tls": {"existingSecret": "own", "requireClientCertificates": True}},
]
METRICS = 2381


def has_policy(values: Manifest, chart: Path = CHART) -> bool:
    return any(manifest["kind"] == "NetworkPolicy" for manifest in render(values, chart))


def open_ports(manifests: list[Manifest], namespace: str, labels: dict[str, str]) -> set[int]:
    """Returns the members' ports that the policy opens to a Pod."""

    def matches(selector: Manifest, labels: dict[str, str]) -> bool:
        return bool(selector.get("matchLabels", {}).items() <= labels.items())

    def admits(peer: Manifest) -> bool:
        namespaces = peer.get("namespaceSelector", {"matchLabels": {"kubernetes.io/metadata.name": "shop"}})
        is_in_namespace = matches(namespaces, {"kubernetes.io/metadata.name": namespace})
        return is_in_namespace and matches(peer.get("podSelector", {}), labels)

    # A rule without peers admits everyone.
    rules = first(manifests, "NetworkPolicy")["spec"]["ingress"]
    admitting = [rule for rule in rules if not rule.get("from") or any(map(admits, rule["from"]))]
    return {port["port"] for rule in admitting for port in rule["ports"]}


class Defaults(unittest.TestCase):
    def test_a_release_without_credentials_serves_only_its_namespace(self) -> None:
        manifests = render({**PROTOCOLS, "backup": {"schedule": "@daily", "place": {"claim": "backups"}}})
        member = first(manifests, "StatefulSet")["spec"]["template"]["metadata"]["labels"]
        backup = first(manifests, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["metadata"]["labels"]
        for_clients = {2181, 2379, 8500, 8600, METRICS}

        self.assertEqual(open_ports(manifests, "shop", member), {2380, *for_clients})
        self.assertEqual(open_ports(manifests, "shop", backup), for_clients)
        self.assertEqual(open_ports(manifests, "shop", {"app": "web"}), for_clients)
        self.assertEqual(open_ports(manifests, "kube-system", {}), {8600, METRICS})
        self.assertEqual(open_ports(manifests, "monitoring", member), {METRICS})

        on_openshift = render(PROTOCOLS, CHART, "--api-versions=security.openshift.io/v1")
        self.assertEqual(open_ports(on_openshift, "openshift-dns", {}), {8600, METRICS})

    def test_without_lookups_only_the_value_removes_the_policy(self) -> None:
        self.assertFalse(has_policy({"networkPolicy": {"enabled": False}}))
        for credentials in CREDENTIALS:
            self.assertTrue(has_policy(credentials), credentials)

    def test_members_leave_an_ambient_mesh_only_for_the_policy(self) -> None:
        label = "istio.io/dataplane-mode"
        cases: list[tuple[Manifest, str | None]] = [
            ({}, "none"),
            ({"networkPolicy": {"enabled": False}}, None),
            ({"pod": {"labels": {label: "ambient"}}}, "ambient"),
        ]
        for values, expected in cases:
            labels = first(render(values), "StatefulSet")["spec"]["template"]["metadata"]["labels"]
            self.assertEqual(labels.get(label), expected)

            spec = first(render({**values, "tls": {"mode": "Disabled"}}, CLUSTER_CHART), "ConclaveCluster")["spec"]
            self.assertEqual(spec.get("pod", {}).get("labels", {}).get(label), expected)

    def test_the_operators_cluster_has_a_policy_unless_it_has_tls(self) -> None:
        plain = {"tls": {"mode": "Disabled"}}
        self.assertTrue(has_policy(plain, CLUSTER_CHART))
        self.assertFalse(has_policy({**plain, "networkPolicy": {"enabled": False}}, CLUSTER_CHART))
        self.assertFalse(has_policy({}, CLUSTER_CHART))

    def test_an_exposed_service_needs_credentials_or_source_ranges(self) -> None:
        listed = "networkPolicy.clients[0].ipBlock.cidr=10.0.0.0/8"
        plaintext = "discovery.consul=true,discovery.plaintext=true"
        for chart, values, reason in [
            (CHART, f"service.type=LoadBalancer,{listed}", "without source ranges needs credentials"),
            (CHART, f"{RANGES},service.type=NodePort,{listed}", "a node port needs credentials"),
            (CHART, f"{RANGES},service.allocateLoadBalancerNodePorts=true", "a node port needs credentials"),
            (CHART, "service.type=NodePort,auth.rootPassword=of-root", ""),
            (CHART, "service.type=LoadBalancer,tls.existingSecret=own,tls.requireClientCertificates=true", ""),
            (CLUSTER_CHART, f"tls.mode=Disabled,service.type=LoadBalancer,{listed}", "without source ranges needs TLS"),
            (CLUSTER_CHART, f"tls.mode=Disabled,{RANGES},service.type=NodePort", "a node port needs TLS"),
            (CLUSTER_CHART, f"service.type=NodePort,{plaintext}", "would open the consul port"),
            (CLUSTER_CHART, f"service.type=NodePort,{plaintext},auth=Enabled", ""),
            (CLUSTER_CHART, "service.type=LoadBalancer", ""),
        ]:
            command = [os.environ["HELM"], "template", str(chart), f"--set={values}"]
            result = subprocess.run(command, capture_output=True, text=True, check=False)
            self.assertEqual(result.returncode != 0, bool(reason), values)
            self.assertIn(reason, result.stderr)

    def test_the_default_policy_admits_the_load_balancers_callers_until_its_replacement_works(self) -> None:
        for chart, values in [(CHART, {}), (CLUSTER_CHART, {"tls": {"mode": "Disabled"}})]:
            policy = first(render(values, chart, f"--set={RANGES}"), "NetworkPolicy")
            [_peers, clients, _metrics] = policy["spec"]["ingress"]
            self.assertIn({"ipBlock": {"cidr": "192.0.2.0/24"}}, clients["from"])
            self.assertEqual(policy["metadata"]["annotations"], {"argocd.argoproj.io/sync-options": "PruneLast=true"})


class Upgrades(ControlPlane):
    def test_no_upgrade_cuts_clients_off_unasked(self) -> None:
        # The parts share one API server, which takes seconds to start.
        self.previous_charts = self.unpack_previous_charts()
        self.previous_chart = self.previous_charts / "conclave"
        for check in [
            self.check_new,
            self.check_without_policy,
            self.check_protected,
            self.check_added_password,
            self.check_empty_password,
            self.check_open_load_balancer,
            self.check_old_members,
            self.check_operated,
        ]:
            with self.subTest(check.__name__):
                self.enter_namespace(check.__name__.replace("_", "-"))
                check()

    def accept(self, *flags: str, chart: Path = CHART) -> None:
        result = self.helm("upgrade", "--install", "--disable-openapi-validation", "shop", str(chart), *flags)
        self.assertEqual(result.returncode, 0, result.stderr)

    def refuse(self, reason: str, *flags: str, chart: Path = CHART) -> None:
        result = self.helm("upgrade", "--install", "shop", str(chart), *flags)
        self.assertNotEqual(result.returncode, 0, flags)
        self.assertIn(reason, result.stderr)

    def policy_count(self) -> int:
        return len(self.call("GET", f"/apis/networking.k8s.io/v1/namespaces/{self.namespace}/networkpolicies")["items"])

    def check_new(self) -> None:
        self.accept(chart=self.previous_chart)
        self.accept("--reuse-values")
        self.assertEqual(self.policy_count(), 1)

        self.namespace = "not-created-yet"
        self.accept("--create-namespace", "--set=auth.rootPassword=of-root,service.type=LoadBalancer")
        self.assertEqual(self.policy_count(), 0)

    def check_without_policy(self) -> None:
        self.accept("--set=networkPolicy.enabled=false", chart=self.previous_chart)
        self.accept("--reset-then-reuse-values")
        self.assertEqual(self.policy_count(), 0)
        self.refuse("networkPolicy.enabled=true", "--reset-values")
        self.accept("--set=networkPolicy.enabled=true")
        self.assertEqual(self.policy_count(), 1)

    def check_protected(self) -> None:
        self.accept("--set=auth.rootPassword=of-root,service.type=NodePort", chart=self.previous_chart)
        service = self.call("GET", "services/shop-conclave")["spec"]
        self.accept("--reset-then-reuse-values")
        self.assertEqual(self.policy_count(), 0)
        self.assertEqual(self.call("GET", "services/shop-conclave")["spec"], service)
        self.refuse("networkPolicy.enabled=true", "--reset-values")

    def check_added_password(self) -> None:
        self.accept()
        self.restart_members("shop-conclave", 0, 1, 2)
        self.accept("--set=auth.rootPassword=of-root")
        self.assertEqual(self.policy_count(), 1)

        opening = ["--reset-then-reuse-values", "--set=networkPolicy.enabled=false,service.type=LoadBalancer"]
        self.restart_members("shop-conclave", 2, 1)
        self.refuse("still serve callers without credentials", *opening)
        self.restart_members("shop-conclave", 0)
        self.accept(*opening)
        self.assertEqual(self.policy_count(), 0)

    def check_empty_password(self) -> None:
        self.call("POST", "secrets", {"metadata": {"name": "own"}, "stringData": {"password": ""}})
        self.refuse("would ask for no password", "--set=auth.existingSecret=own")

    def check_open_load_balancer(self) -> None:
        listed = "--set=service.type=LoadBalancer,networkPolicy.clients[0].ipBlock.cidr=192.0.2.0/24"
        self.accept(listed, chart=self.previous_chart)
        self.refuse("service.loadBalancerSourceRanges", "--reset-then-reuse-values")
        self.accept("--reset-then-reuse-values", "--set=auth.rootPassword=of-root", "--dry-run=server")

        self.accept("--reset-then-reuse-values", f"--set={RANGES}")
        [port] = self.call("GET", "services/shop-conclave")["spec"]["ports"]
        self.assertNotIn("nodePort", port)

    def check_old_members(self) -> None:
        self.accept("--set=networkPolicy.enabled=true,image.tag=0.6.0", chart=self.previous_chart)
        self.refuse("too old for a rolling upgrade", "--reset-values")

        members = f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/shop-conclave"
        self.call("PATCH", members, {"spec": {"replicas": 0}})
        self.accept("--reset-values", "--force-conflicts")
        self.assertEqual(self.call("GET", members)["spec"]["replicas"], 3)

    def check_operated(self) -> None:
        self.install_definitions()
        self.accept("--set=tls.mode=Disabled", chart=self.previous_charts / "conclave-cluster")
        self.refuse("networkPolicy.enabled=true", "--reset-then-reuse-values", chart=CLUSTER_CHART)
        for is_enabled in ["true", ""]:
            self.accept(f"--set=tls.mode=Disabled,networkPolicy.enabled={is_enabled}", chart=CLUSTER_CHART)
            self.assertEqual(self.policy_count(), 1)
        self.refuse("uninstall the release", "--reset-values", chart=CLUSTER_CHART)

        self.enter_namespace("with-tls")
        self.accept(chart=self.previous_charts / "conclave-cluster")
        self.accept("--set=service.type=LoadBalancer", chart=CLUSTER_CHART)
        self.assertEqual(self.policy_count(), 0)
