"""A cluster in the operator's own namespace is deleted and created again, with and without a restore."""

import shutil

from operated import CLUSTER, RESOURCES, Operated
from pods import Manifest

CLAIMS = "persistentvolumeclaims"
CA = "secrets/orders-authority"


def restore_from(claim: str) -> Manifest:
    return {"bootstrap": {"restore": {"place": {"claim": claim}}}}


class Restores(Operated):
    def test_a_recreated_cluster_reports_whether_it_was_restored(self) -> None:
        # Each part continues from the one before, because the API server takes seconds to start.
        self.enter_namespace("coordination")
        self.run_operator({})
        self.create({"storage": {"whenDeleted": "Delete"}})
        self.start()
        for day in ["monday", "tuesday"]:
            self.ctl("put", "day", day)
            self.ctl("backup", "create", f"--to=file://{self.directory(day)}")

        self.check_that_an_immediate_successor_is_restored()
        self.check_that_a_paused_cluster_follows_its_policy()
        self.check_that_kept_claims_skip_the_restore()
        self.check_that_a_second_attempt_restores_its_own_backup()

    def create(self, spec: Manifest) -> None:
        tls = {"hosts": [self.address("member")]}
        spec = {"version": "0.8.0", "replicas": 1, "tls": tls, "update": {"minReadySeconds": 0}, **spec}
        cluster = {"apiVersion": "conclave.dev/v1alpha1", "kind": "ConclaveCluster", "metadata": {"name": "orders"}}
        self.call("POST", f"{RESOURCES}/conclaveclusters", {**cluster, "spec": spec})

    def start(self) -> None:
        self.has_cluster = True
        self.until_reported(CLUSTER, "True ")

    def delete(self) -> None:
        self.has_cluster = False
        self.call("DELETE", CLUSTER)
        # No garbage collector runs.
        self.call("DELETE", "pods")
        assert self.member
        self.member.kill()

    def ctl(self, *arguments: str) -> str:
        assert self.member
        endpoint = f"--endpoints=https://{self.member.address}:2379"
        result = self.member.try_ctl(endpoint, *arguments, without=("ENDPOINTS",))
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout.strip()

    def assert_state(self, day: str, *flags: str) -> None:
        """Checks the data, and which of `restored` and `restoreSkipped` are set."""
        status = self.find(CLUSTER)["status"]
        self.assertEqual(tuple(flag for flag in ["restored", "restoreSkipped"] if status.get(flag)), flags)
        self.assertEqual(self.ctl("get", "day", "--print-value-only"), day)

    def claim_uid(self) -> str:
        return str(self.find(f"{CLAIMS}/orders-0").get("metadata", {}).get("uid", ""))

    def change(self, spec: Manifest) -> None:
        self.call("PATCH", CLUSTER, {"spec": spec})

    def check_that_an_immediate_successor_is_restored(self) -> None:
        old = self.claim_uid()
        self.delete()
        self.create(restore_from("monday"))
        self.until("the claim is replaced", lambda: self.claim_uid() not in ["", old])
        shutil.rmtree(self.directory("orders-0"))
        self.start()
        self.assert_state("monday", "restored")

        for claim, flag in [("tuesday", "restoreSkipped"), ("monday", "restored")]:
            self.change({"bootstrap": None})
            self.change(restore_from(claim))
            self.until_reported(CLUSTER, "True ")
            self.assert_state("monday", flag)

    def check_that_a_paused_cluster_follows_its_policy(self) -> None:
        self.change({"storage": {"whenDeleted": "Delete"}})
        self.until("the cluster owns the CA", lambda: "ownerReferences" in self.find(CA)["metadata"])
        self.change({"paused": True})
        self.change({"storage": {"whenDeleted": "Retain"}})
        self.until("the CA is released", lambda: "ownerReferences" not in self.find(CA)["metadata"])

    def check_that_kept_claims_skip_the_restore(self) -> None:
        kept = self.claim_uid()
        self.delete()
        self.create(restore_from("tuesday"))
        self.start()
        self.assertEqual(self.claim_uid(), kept)
        self.assert_state("monday", "restoreSkipped")
        self.change({"bootstrap": None})

    def check_that_a_second_attempt_restores_its_own_backup(self) -> None:
        self.delete()
        self.call("DELETE", CLAIMS)
        # The directory of orders-0 still holds Monday, as if this restore had run but its member had not started.
        self.create(restore_from("monday"))
        self.until("the first Pod exists", lambda: self.find("pods/orders-0"))
        first = self.call("PATCH", f"{CLAIMS}/orders-0", {"spec": {"volumeName": "data"}})["metadata"]["uid"]
        self.delete()

        self.create(restore_from("monday"))
        self.until("the same restore continues on that claim", lambda: self.find("pods/orders-0"))
        self.delete()

        self.create(restore_from("tuesday"))
        self.start()
        self.assert_state("tuesday", "restored")
        self.assertEqual(self.claim_uid(), first)
        self.assertIn("conclave.dev/kept", self.find(f"{CLAIMS}/orders-0")["metadata"]["labels"])
