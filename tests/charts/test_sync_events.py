"""What the sync says about Services that cannot work. One test has them all, so that they share the wait of 30 s."""

import re
from urllib.parse import quote

from synced import EXPORT, IMPORT, PORT, Synced, endpoint, record

MACHINE = "10.1.0.1"
POD = "10.2.0.1"
IMPORTED = ("payments", "paymnets", "Payments", "pg", "primary.pg", "staged", "sick", "named", "six", "both", "idle")

# The reason and a part of the note, by Service.
FAILING = {
    "mistyped-name": ("NoEndpoints", 'it has "payments"'),
    "other-case": ("NoEndpoints", 'exact name, which is "payments"'),
    "dns-tag": ("NoEndpoints", "import-tag: primary"),
    "unknown-tag": ("NoEndpoints", 'has the tag "master"'),
    "exposed": ("NoEndpoints", "service expose"),
    "unhealthy": ("NoEndpoints", "unhealthy"),
    "host-name": ("NoEndpoints", "host names"),
    "other-family": ("NoEndpoints", "ipFamilies: [IPv6]"),
    "selector": ("LeftoverSelector", "patch service selector"),
    "renamed": ("OtherInstallation", "EndpointSlice renamed-former"),
    "mistyped-key": ("IgnoredAnnotation", '"conclave.dev/imports"; the most similar one is conclave.dev/import'),
    "label": ("IgnoredAnnotation", "not a label"),
    "no-selector": ("NoInstances", "no selector"),
    "target-port": ("NoInstances", "targetPort"),
    "unready": ("NoInstances", "is ready"),
    "no-balancer": ("NoInstances", "no address"),
}
HARMLESS = {
    "idle-import": ("NoEndpoints", "scaled to zero"),
    "idle-export": ("NoInstances", "scaled to zero"),
    "stopping": ("NoInstances", "scaled to zero"),
    "both-families": ("WrongAddressFamily", "IPv6"),
}
QUIET = ("good-import", "good-export", "moving", "pods-import", "plain")


class Cases(Synced):
    def events(self, service: str) -> list[tuple[str, str, str]]:
        selector = f"involvedObject.name={service},reportingComponent=conclave-sync"
        events = self.kubernetes.call("GET", f"events?fieldSelector={selector}")["items"]
        return [(one["type"], one["reason"], one["message"]) for one in events]

    def create_imports(self) -> None:
        self.register("payments", MACHINE)
        self.register("named", "db.example.com")
        self.register("six", "[2001:db8::1]")
        self.register("both", "[2001:db8::1]", MACHINE)
        self.member.ctl("service", "register", "pg", f"{MACHINE}:{PORT}", "--tag=primary", "--detach")
        self.member.ctl("put", "/staging/web/one", record(MACHINE))
        self.member.ctl("service", "expose", "staged", "--prefix=/staging/web/")
        self.member.ctl("put", "sick/one", '{"Op": 0, "Addr": "10.1.0.1:80", "Metadata": {"healthy": false}}')
        for service, name in [
            ("good-import", "payments"),
            ("pods-import", "shop"),
            ("mistyped-name", "paymnets"),
            ("other-case", "Payments"),
            ("dns-tag", "primary.pg"),
            ("exposed", "staged"),
            ("unhealthy", "sick"),
            ("host-name", "named"),
            ("other-family", "six"),
            ("both-families", "both"),
            ("idle-import", "idle"),
            ("renamed", "payments"),
        ]:
            self.kubernetes.create_service(service, {IMPORT: name})
        self.kubernetes.create_service("unknown-tag", {IMPORT: "pg", "conclave.dev/import-tag": "master"})

    def create_exports(self) -> None:
        kubernetes = self.kubernetes
        for service in ["good-export", "target-port", "unready", "idle-export", "stopping"]:
            kubernetes.create_service(service, {EXPORT: "shop"}, selector={"app": service})
            kubernetes.create_pods_slice(service, service, POD)
        kubernetes.call("PATCH", f"{kubernetes.slices_path}/target-port", {"ports": []})
        kubernetes.set_endpoints("unready", endpoint(POD, ready=False))
        kubernetes.set_endpoints("idle-export")
        kubernetes.set_endpoints("stopping", endpoint(POD, ready=False, terminating=True))

        kubernetes.create_service("no-selector", {EXPORT: "shop"})
        balanced = {EXPORT: "shop", "conclave.dev/export-address": "load-balancer"}
        kubernetes.create_service("no-balancer", balanced, selector={"app": "shop"}, type="LoadBalancer")
        kubernetes.create_pods_slice("no-balancer", "no-balancer", POD)

    def create_others(self) -> None:
        kubernetes = self.kubernetes
        kubernetes.create_service("plain", {"prometheus.io/port": "80"})
        kubernetes.create_service("mistyped-key", {"conclave.dev/imports": "payments"})
        kubernetes.create_service("label", {})
        kubernetes.call("PATCH", "services/label", {"metadata": {"labels": {IMPORT: "payments"}}})
        for service, annotations in [("selector", {IMPORT: "payments"}), ("moving", {IMPORT: "shop", EXPORT: "shop"})]:
            kubernetes.create_service(service, annotations, selector={"app": service})
            kubernetes.create_pods_slice(service, service, POD)

        kubernetes.create_pods_slice("renamed-former", "renamed", POD)
        labels = {"endpointslice.kubernetes.io/managed-by": "sync.conclave.dev", "conclave.dev/installation": "former"}
        kubernetes.call("PATCH", f"{kubernetes.slices_path}/renamed-former", {"metadata": {"labels": labels}})

    def repair(self) -> list[str]:
        """Returns the Services that it has repaired."""
        kubernetes = self.kubernetes
        kubernetes.annotate("mistyped-name", IMPORT, "payments")
        kubernetes.annotate("mistyped-key", "conclave.dev/imports", None)
        kubernetes.set_endpoints("unready", endpoint(POD))
        kubernetes.call("PATCH", "services/selector", {"spec": {"selector": None}})
        kubernetes.call("DELETE", f"{kubernetes.slices_path}/selector")

        [selector] = re.findall(r"-l '(\S+)'`", kubernetes.warnings("renamed", "OtherInstallation"))
        deleted = kubernetes.call("DELETE", f"{kubernetes.slices_path}?labelSelector={quote(selector)}")
        self.assertEqual([one["metadata"]["name"] for one in deleted["items"]], ["renamed-former"])
        return ["mistyped-name", "mistyped-key", "unready", "selector", "renamed"]

    def test_each_service_that_cannot_work_says_why_and_reports_its_recovery(self) -> None:
        self.start_member()
        self.add_user("east", exports=("shop",), imports=IMPORTED)
        self.create_imports()
        self.create_exports()
        self.create_others()
        sync = self.start_sync()

        def counts() -> tuple[float, float]:
            return sync.metric("conclave_sync_failing_services"), sync.metric("conclave_sync_empty_services")

        expected = FAILING | HARMLESS
        for service, (reason, text) in expected.items():
            self.until_warned(service, reason, text)
        empty = sum(reason in {"NoEndpoints", "NoInstances"} for reason, _ in expected.values())
        self.until("the metrics count them", lambda: counts() == (len(FAILING), empty))

        repaired = self.repair()
        recoveries = {name: ("Normal", "Recovered", f"the problem {FAILING[name][0]} has ended") for name in repaired}
        self.until("each has recovered", lambda: all(event in self.events(name) for name, event in recoveries.items()))
        self.until("the metrics fall", lambda: counts() == (len(FAILING) - len(repaired), empty - 2))

        self.assertEqual({name: self.events(name) for name in QUIET}, {name: [] for name in QUIET})
        for service in ["mistyped-name", "unready", "renamed"]:
            self.assertEqual(len(self.events(service)), 2, self.events(service))
        for service in HARMLESS:
            self.assertEqual(len(self.events(service)), 1, self.events(service))
