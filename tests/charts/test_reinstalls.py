"""A cluster of the operator fails, is installed again, and has its CA renewed, as under Flux and cert-manager."""

import os
import subprocess

from operated import CLUSTER, RESOURCES, Operated
from pods import ROOT, Manifest, Site, first, render, required_values

CLAIM = "persistentvolumeclaims/orders-0"
CA = "secrets/orders-authority"


class Labels(Site):
    def test_every_version_of_a_chart_gives_valid_labels(self) -> None:
        for chart in ["conclave-operator", "conclave-cluster", "conclave-sync"]:
            for version in ["0.8.0+4fda46fd8c4e", "0.8.0-" + "a." * 40 + "b+1", "0.8.0-a" + "-" * 70]:
                arguments = [str(ROOT / "charts" / chart), f"--version={version}", f"--app-version={version}"]
                subprocess.run(
                    [os.environ["HELM"], "package", *arguments], cwd=self.root, check=True, capture_output=True
                )
                for manifest in render(required_values(chart), self.root / f"{chart}-{version}.tgz"):
                    for value in manifest["metadata"]["labels"].values():
                        self.assertRegex(value, r"^[A-Za-z0-9]([\w.-]{0,61}[A-Za-z0-9])?$")

    def test_the_test_pod_takes_its_own_settings(self) -> None:
        resources = {"requests": {"cpu": "100m"}}
        values = {"pod": {"labels": {"sidecar.istio.io/inject": "true"}}, "test": {"resources": resources}}
        pod = first(render(values, ROOT / "charts/conclave-cluster"), "Pod")

        self.assertEqual(pod["metadata"]["labels"]["sidecar.istio.io/inject"], "false")
        for container in pod["spec"]["initContainers"] + pod["spec"]["containers"]:
            self.assertEqual(container["resources"], resources)


class Reinstalls(Operated):
    def test_a_cluster_survives_reinstalls_and_a_new_ca(self) -> None:
        # Each part continues from the one before, because the API server takes seconds to start.
        self.enter_namespace("coordination")
        self.run_operator({})
        self.check_that_a_failed_install_blocks_no_other()
        self.check_that_no_finalizer_outlives_the_operator()
        self.check_that_a_used_claim_is_resumed()
        self.check_that_a_failed_handshake_is_no_lost_quorum()
        self.check_that_only_the_last_policy_deletes_a_claim()

    def install(self, values: Manifest) -> None:
        self.release("orders", "conclave-cluster", {"replicas": 1, "update": {"minReadySeconds": 0}, **values})

    def uninstall(self) -> None:
        result = self.helm("uninstall", "orders")
        self.assertEqual(result.returncode, 0, result.stderr)

    def metadata(self, path: str) -> Manifest:
        return dict(self.find(path).get("metadata", {}))

    def owners(self, path: str) -> list[str]:
        return [owner["uid"] for owner in self.metadata(path).get("ownerReferences", [])]

    def check_that_a_failed_install_blocks_no_other(self) -> None:
        self.install({"storage": {"storageClassName": "mistyped"}, "tls": {"mode": "Disabled"}})
        self.until("the first Pod exists", lambda: self.find("pods/orders-0"))
        unused = self.metadata(CLAIM)["uid"]
        self.uninstall()

        self.install({})
        self.until("the claim is replaced", lambda: self.metadata(CLAIM).get("uid", unused) != unused)
        self.until("the second Pod exists", lambda: self.find("pods/orders-0"))
        # With a volume, the claim may hold writes that the operator knows nothing of.
        bound = self.call("PATCH", CLAIM, {"spec": {"volumeName": "data"}})["metadata"]["uid"]
        self.uninstall()
        # No garbage collector runs.
        self.call("DELETE", "pods")

        self.install({"storage": {"whenDeleted": "Delete"}, "metrics": {"podMonitor": {"enabled": True}}})
        self.has_cluster = True
        self.until_reported(CLUSTER, "True ")
        self.assertEqual(self.metadata(CLAIM)["uid"], bound)
        self.assertNotIn("conclave.dev/seed", self.metadata(CLAIM)["labels"])

    def check_that_no_finalizer_outlives_the_operator(self) -> None:
        cluster = self.metadata(CLUSTER)
        self.until("the cluster owns the CA", lambda: self.owners(CA) == [cluster["uid"]])
        self.assertNotIn("finalizers", cluster)
        # An owner would delete the claim even after a change to Retain that the operator has missed.
        self.assertEqual(self.owners(CLAIM), [])

        self.install({})
        self.until("the CA is released", lambda: not self.owners(CA))

    def store(self, secret: str, *keys: str) -> None:
        """Creates or updates a Secret with files of the directory `SECRET-files`."""
        files = {key: (self.directory(f"{secret}-files") / key).read_text() for key in keys}
        manifest = {"metadata": {"name": secret, "labels": {"conclave.dev/cluster": "orders"}}, "stringData": files}
        if self.find(f"secrets/{secret}"):
            self.call("PATCH", f"secrets/{secret}", manifest)
        else:
            self.call("POST", "secrets", manifest)

    def store_certificate(self, secret: str, common_name: str, issuer: str) -> None:
        self.issue(f"{secret}-files", common_name, issuer, ("orders-peers.coordination.svc",))
        self.store(secret, "tls.crt", "tls.key")

    def store_bundle(self, *issuers: str) -> None:
        self.trust("bundle-files", *issuers)
        self.store("bundle", "ca.crt")

    def check_that_a_used_claim_is_resumed(self) -> None:
        claim = self.metadata(CLAIM)["uid"]
        cluster_id = self.find(CLUSTER)["status"]["clusterId"]
        self.uninstall()
        # No garbage collector runs.
        self.call("DELETE", "pods")

        # The members' certificate has been renewed by a new CA, and the operator's has not.
        for issuer in ["old", "new"]:
            self.issue(issuer, issuer)
        self.store_bundle("old", "new")
        self.store_certificate("members", "members", "new")
        self.store_certificate("client", "root", "old")
        secrets = {"members": "members", "client": "client"}
        bundle = {"name": "bundle", "key": "ca.crt"}
        self.install({"tls": {"mode": "Secrets", "secrets": secrets, "trustBundle": bundle}})

        self.until_reported(CLUSTER, "True ")
        self.assertEqual(self.metadata(CLAIM)["uid"], claim)
        self.assertEqual(self.find(CLUSTER)["status"]["clusterId"], cluster_id)

    def check_that_a_failed_handshake_is_no_lost_quorum(self) -> None:
        self.store_bundle("new")
        self.until_reported(CLUSTER, "rejects the operator's certificate", "CertificatesReady")
        self.until_reported(CLUSTER, "False Unverified", "Available")

        recovery = {
            "apiVersion": "conclave.dev/v1alpha1",
            "kind": "ConclaveOperation",
            "metadata": {"name": "recovery"},
            "spec": {"cluster": "orders", "task": {"recoverQuorum": {"survivor": "orders-0", "acceptDataLoss": True}}},
        }
        self.call("POST", f"{RESOURCES}/conclaveoperations", recovery)
        self.until_reported(f"{RESOURCES}/conclaveoperations/recovery", "Rejected: the cluster may have a quorum")

        self.store_certificate("client", "root", "new")
        self.until_reported(CLUSTER, "True ")

    def check_that_only_the_last_policy_deletes_a_claim(self) -> None:
        def is_deleted(claim: str) -> bool:
            metadata = self.metadata(claim)
            return not metadata or "deletionTimestamp" in metadata

        self.has_cluster = False
        self.release("books", "conclave-cluster", {"replicas": 1, "storage": {"whenDeleted": "Delete"}})
        self.until("the other claim exists", lambda: self.find("persistentvolumeclaims/books-0"))
        for policy in ["Delete", "Retain"]:
            self.call("PATCH", CLUSTER, {"spec": {"storage": {"whenDeleted": policy}}})
        self.call("DELETE", CLUSTER)
        self.call("DELETE", f"{RESOURCES}/conclaveclusters/books")

        # The operator handles deletions in their order.
        self.until("the other claim is deleted", lambda: is_deleted("persistentvolumeclaims/books-0"))
        self.assertFalse(is_deleted(CLAIM))
