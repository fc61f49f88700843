"""What charts/conclave refuses or warns about, depending on what is installed."""

from control_plane import ControlPlane
from pods import ROOT, Manifest

UPGRADE = ["upgrade", "--install", "--reset-values", "shop", str(ROOT / "charts/conclave")]
DRY_RUN = "--dry-run=server"


class Mistakes(ControlPlane):
    def test_a_mistake_is_refused_or_names_its_cure(self) -> None:
        # The parts share one API server, which takes seconds to start.
        for check in [self.check_quorum, self.check_passwords, self.check_bitnami, self.check_leftover_claims]:
            with self.subTest(check.__name__):
                check()

    def accept(self, values: str, *flags: str) -> str:
        """Returns Helm's notes."""
        result = self.helm(*UPGRADE, f"--set={values}", *flags)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout.partition("NOTES:")[2]

    def refuse(self, values: str, reason: str) -> None:
        result = self.helm(*UPGRADE, f"--set={values}")
        self.assertNotEqual(result.returncode, 0, values)
        self.assertIn(reason, result.stderr)

    def set_members(self, states: str) -> None:
        """Each member's Pod is ready (R), unready (u) or absent (-)."""
        self.call("DELETE", "pods")
        for ordinal, state in enumerate(states):
            if state == "-":
                continue
            name = f"shop-conclave-{ordinal}"
            spec = {"containers": [{"name": "main", "image": "unused"}]}
            self.call("POST", "pods", {"metadata": {"name": name}, "spec": spec})
            conditions = [{"type": "Ready", "status": str(state == "R")}]
            self.call("PATCH", f"pods/{name}/status", {"status": {"conditions": conditions}})

    def check_quorum(self) -> None:
        for size, safe, unsafe in [
            (1, ["R"], []),
            (5, ["uRRRR", "uRRRu"], ["uRuRR"]),
            (3, ["RRR", "RRu", "uuu"], ["R-R", "uRR"]),
        ]:
            self.enter_namespace(f"size{size}")
            self.accept(f"replicas={size}")
            for states in safe:
                self.set_members(states)
                self.accept(f"replicas={size},image.tag=next", DRY_RUN)
            for states in unsafe:
                self.set_members(states)
                self.refuse(f"replicas={size},image.tag=next", "would end the quorum")

        # The first member is still down. Only a change of the Pods needs the override.
        self.accept("service.annotations.owner=shop")
        self.assertIn("back to false", self.accept("image.tag=next,allowDowntime=true"))
        self.refuse("replicas=5", "cannot change replicas")
        self.refuse("fromBitnami=true", "was installed without fromBitnami")
        self.refuse("storage.size=9Gi", "To grow the volumes")
        self.refuse("storage.storageClassName=fast", "storage class must stay")
        self.accept("storage.size=8192Mi,image.tag=next", DRY_RUN)

    def check_passwords(self) -> None:
        self.enter_namespace("passwords")
        self.call("POST", "secrets", {"metadata": {"name": "own"}, "stringData": {"password": "old", "next": "new"}})
        self.assertIn("kubectl delete pod", self.accept("auth.rootPassword=old"))

        mutual_tls = "tls.existingSecret=own,tls.requireClientCertificates=true"
        notes = self.helm(
            "install", "other", UPGRADE[-1], DRY_RUN, f"--set={mutual_tls},auth.serviceAccountTokens=true"
        ).stdout
        self.assertIn("WARNING: A Pod cannot connect", notes)

        with_dns = "auth.rootPassword=old,discovery.dns=true"
        for values in ["auth.existingSecret=own", f"{with_dns},discovery.anonymousUser=dns"]:
            self.assertNotIn("WARNING", self.accept(values, DRY_RUN))
        for values, cure in [
            ("auth.rootPassword=new", "user passwd root"),
            ("auth.existingSecret=own,auth.existingSecretPasswordKey=next", "user passwd root"),
            ("auth.rootPassword=,networkPolicy.enabled=true", "auth disable"),
            (with_dns, "discovery.anonymousUser"),
        ]:
            self.assertIn(cure, self.accept(values, DRY_RUN).partition("WARNING")[2], values)

    def add_claims(self, *specs: Manifest) -> None:
        """Creates claims as the StatefulSet's controller does, with these additions."""
        members = self.call("GET", f"/apis/apps/v1/namespaces/{self.namespace}/statefulsets/shop-conclave")
        [template] = members["spec"]["volumeClaimTemplates"]
        for ordinal, spec in enumerate(specs):
            metadata = {**template["metadata"], "name": f"data-shop-conclave-{ordinal}"}
            self.call("POST", "persistentvolumeclaims", {"metadata": metadata, "spec": {**template["spec"], **spec}})

    def claims(self) -> list[str]:
        return [claim["metadata"]["uid"] for claim in self.call("GET", "persistentvolumeclaims")["items"]]

    def check_leftover_claims(self) -> None:
        self.enter_namespace("leftovers")
        self.accept("replicas=5,storage.storageClassName=mistyped,tls.existingSecret=own")
        self.add_claims({}, {}, {}, {}, {})
        self.assertEqual(self.helm("uninstall", "shop").returncode, 0)
        self.accept("replicas=3")
        self.assertEqual(self.claims(), [])

        # With the same values, the claims may be getting their volumes, so they stay. Other values discard them.
        for values in ["storage.storageClassName=-", "storage.storageClassName=fast", "storage.size=9Gi", "replicas=3"]:
            self.add_claims({})
            self.assertEqual(self.helm("uninstall", "shop").returncode, 0)
            self.accept(values)
            self.assertEqual(self.claims(), [], values)

            self.add_claims({})
            claims = self.claims()
            self.assertEqual(self.helm("uninstall", "shop").returncode, 0)
            self.accept(values)
            self.assertEqual(self.claims(), claims, values)
            self.call("DELETE", "persistentvolumeclaims")

        # An installed StatefulSet keeps even a claim without a volume.
        snapshot = {"apiGroup": "snapshot.storage.k8s.io", "kind": "VolumeSnapshot", "name": "monday"}
        self.add_claims({"volumeName": "with-data"}, {"dataSource": snapshot}, {})
        claims = self.claims()
        self.accept("replicas=3")
        self.assertEqual(self.claims(), claims)

        self.assertEqual(self.helm("uninstall", "shop").returncode, 0)
        self.refuse("replicas=1", "If no member ever became ready")
        self.accept("replicas=3,storage.storageClassName=fast")
        self.assertEqual(self.claims(), claims[:2])

        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        metadata = {"name": "data-shop-zookeeper-0", "labels": {"app.kubernetes.io/name": "zookeeper"}}
        self.call("POST", "persistentvolumeclaims", {"metadata": metadata, "spec": spec})
        self.refuse("fullnameOverride=shop-zookeeper", "comes from a chart for ZooKeeper")

    def check_bitnami(self) -> None:
        self.enter_namespace("bitnami")
        self.assertEqual(self.helm("install", "shop", str(ROOT / "tests/lab/bitnami")).returncode, 0)
        address = self.call("GET", "services/shop-etcd")["spec"]["clusterIP"]
        members = "/apis/apps/v1/namespaces/bitnami/statefulsets/shop-etcd"
        etcd = self.call("GET", members)["spec"]
        for ordinal in range(3):
            metadata = {"name": f"data-shop-etcd-{ordinal}", "labels": etcd["selector"]["matchLabels"]}
            claim = {"metadata": metadata, "spec": etcd["volumeClaimTemplates"][0]["spec"]}
            self.call("POST", "persistentvolumeclaims", claim)

        move = "fromBitnami=true,fullnameOverride=shop-etcd"
        self.refuse(move, "belongs to another chart")
        self.call("DELETE", members)
        self.refuse("fullnameOverride=shop-etcd", "set fromBitnami=true")
        self.refuse("fromBitnami=true", "but found none")
        self.refuse(f"{move},replicas=1", "needs exactly the claims data-shop-etcd-0,")
        self.refuse(f"{move},restore.backup=monday,restore.place.claim=backups", "a restore needs new volumes")

        self.refuse(move, "networkPolicy.enabled=true")
        self.accept(f"{move},auth.rootPassword=of-root", DRY_RUN)
        self.accept(f"{move},networkPolicy.enabled=true")
        self.assertEqual(self.call("GET", "services/shop-etcd")["spec"]["clusterIP"], address)
        [peer_urls] = [flag for flag in etcd["template"]["spec"]["containers"][0]["command"] if "advertise-peer" in flag]
        self.assertIn(peer_urls, self.call("GET", members)["spec"]["template"]["spec"]["containers"][0]["args"])
        self.refuse("fullnameOverride=shop-etcd", "keep fromBitnami=true")
