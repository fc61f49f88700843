"""Which Pods reach charts/conclave by default, and how an installed release gets its network policy."""

import os
import subprocess
import unittest

from control_plane import ControlPlane
from pods import ROOT, Manifest, first, render

CHART = ROOT / "charts/conclave"
PROTOCOLS = {"zookeeper": {"enabled": True}, "discovery": {"consul": True, "dns": True}}
CREDENTIALS: list[Manifest] = [
    {"auth": {"rootPassword": "of-root"}},
    {"auth": {"existingSecret": "own"}},
    {"tls": {"existingSecret": "own", "requireClientCertificates": True}},
]
METRICS = 2381


def has_policy(values: Manifest) -> bool:
    return any(manifest["kind"] == "NetworkPolicy" for manifest in render(values))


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

    def test_credentials_replace_the_policy_unless_the_value_is_set(self) -> None:
        self.assertTrue(has_policy({"tls": {"existingSecret": "own"}}))
        self.assertFalse(has_policy({"networkPolicy": {"enabled": False}}))
        for credentials in CREDENTIALS:
            self.assertFalse(has_policy(credentials), credentials)
            self.assertTrue(has_policy({**credentials, "networkPolicy": {"enabled": True}}), credentials)

    def test_an_exposed_service_needs_credentials_or_listed_clients(self) -> None:
        listed = "networkPolicy.clients[0].ipBlock.cidr=10.0.0.0/8"
        for kind in ["LoadBalancer", "NodePort"]:
            for values, is_refused in [
                ("tls.existingSecret=own", True),
                ("networkPolicy.enabled=true", True),
                ("networkPolicy.enabled=false", True),
                (f"networkPolicy.enabled=false,{listed}", True),
                (listed, False),
                ("auth.rootPassword=of-root", False),
                ("tls.existingSecret=own,tls.requireClientCertificates=true", False),
            ]:
                command = [os.environ["HELM"], "template", str(CHART), f"--set=service.type={kind},{values}"]
                result = subprocess.run(command, capture_output=True, text=True, check=False)
                self.assertEqual(result.returncode != 0, is_refused, values)
                self.assertEqual("needs credentials or listed clients" in result.stderr, is_refused, result.stderr)


class Upgrades(ControlPlane):
    def test_no_upgrade_cuts_clients_off_unasked(self) -> None:
        # The parts share one API server, which takes seconds to start.
        self.previous_chart = str(self.unpack_previous_charts() / "conclave")
        for check in [self.check_new, self.check_without_policy, self.check_protected, self.check_old_members]:
            with self.subTest(check.__name__):
                self.enter_namespace(check.__name__.replace("_", "-"))
                check()

    def accept(self, *flags: str, chart: str = str(CHART)) -> None:
        result = self.helm("upgrade", "--install", "shop", chart, *flags)
        self.assertEqual(result.returncode, 0, result.stderr)

    def refuse(self, reason: str, *flags: str) -> None:
        result = self.helm("upgrade", "shop", str(CHART), *flags)
        self.assertNotEqual(result.returncode, 0, flags)
        self.assertIn(reason, result.stderr)

    def policy_count(self) -> int:
        return len(self.call("GET", f"/apis/networking.k8s.io/v1/namespaces/{self.namespace}/networkpolicies")["items"])

    def check_new(self) -> None:
        for flags in [[], ["--reset-then-reuse-values"], ["--reuse-values"]]:
            self.accept(*flags)
            self.assertEqual(self.policy_count(), 1)

    def check_without_policy(self) -> None:
        self.accept(chart=self.previous_chart)
        self.refuse("networkPolicy.enabled=true")
        self.refuse("networkPolicy.enabled=true", "--reset-then-reuse-values")

        for is_enabled in [False, True]:
            self.accept(f"--set=networkPolicy.enabled={str(is_enabled).lower()}")
            self.accept("--reset-then-reuse-values")
            self.assertEqual(self.policy_count(), is_enabled)

    def check_protected(self) -> None:
        self.accept("--set=auth.rootPassword=of-root", chart=self.previous_chart)
        self.accept("--reset-then-reuse-values")
        self.assertEqual(self.policy_count(), 0)
        self.refuse("networkPolicy.enabled=true", "--reset-values")

    def check_old_members(self) -> None:
        self.accept("--set=networkPolicy.enabled=true,image.tag=0.6.0", chart=self.previous_chart)
        self.refuse("too old for a rolling upgrade", "--reset-values")

        members = f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/shop-conclave"
        self.call("PATCH", members, {"spec": {"replicas": 0}})
        self.accept("--reset-values", "--force-conflicts")
        self.assertEqual(self.call("GET", members)["spec"]["replicas"], 3)
