"""What the operator withholds or leaves alone: a certificate with unintended rights, and a cluster that is too old."""

import os
import subprocess
from http.client import HTTPException
from unittest.mock import patch

from operated import CLUSTER, RESOURCES, Operated
from pods import ROOT, Manifest

READ_ONLY = [{"access": "Read", "prefix": "/billing/"}]


class Refusals(Operated):
    def test_the_operator_grants_and_starts_nothing_unsafe(self) -> None:
        # Each part continues from the one before, because the API server and the cluster take seconds to start.
        self.enter_namespace("coordination")
        self.run_operator({})
        self.check_that_an_old_version_gets_no_objects()
        self.check_that_logins_need_tls()
        self.check_that_a_new_user_waits_for_a_decision()
        self.stop_managing_auth()
        self.check_that_an_issued_certificate_stays()
        self.check_authentication_by_hand()
        self.check_that_old_working_settings_stop_all_changes()

    def test_a_new_operator_keeps_the_member_and_the_certificates(self) -> None:
        self.enter_namespace("coordination")
        programs = subprocess.check_output([ROOT / "scripts/released.sh", "latest"], text=True).strip()
        previous_programs = patch.dict(os.environ, CONCLAVE_BIN=f"{programs}/conclave")
        current_charts, self.charts = self.charts, self.unpack_previous_charts()
        with previous_programs:
            self.run_operator({})
            self.declare("billing", auth="Disabled")
            self.has_cluster = True
            self.until_reported(CLUSTER, "True ")
            self.until("the user has a certificate", lambda: self.find("secrets/orders-user-billing"))
        member, certificate = self.member_uid, self.find("secrets/orders-user-billing")["data"]

        with patch.object(self, "charts", current_charts):
            self.run_operator({})
        self.stop_managing_auth()
        self.declare("billing", "late")
        self.until_withheld("late")
        self.assertEqual(self.find("secrets/orders-user-billing")["data"], certificate)

        self.check_that_an_issued_certificate_stays()
        self.until_reported(CLUSTER, "True ")
        self.assertEqual(self.member_uid, member, "the member was restarted")

    def create(self, name: str, spec: Manifest) -> str:
        cluster = {"apiVersion": "conclave.dev/v1alpha1", "kind": "ConclaveCluster", "metadata": {"name": name}}
        self.call("POST", f"{RESOURCES}/conclaveclusters", {**cluster, "spec": spec})
        return f"{RESOURCES}/conclaveclusters/{name}"

    def declare(self, *users: str, auth: str = "Unmanaged") -> None:
        tls = {"hosts": [self.address("member")]}
        values = {"replicas": 1, "tls": tls, "update": {"minReadySeconds": 0}, "auth": auth}
        self.release("orders", "conclave-cluster", {**values, "users": dict.fromkeys(users, READ_ONLY)})

    def stop_managing_auth(self) -> None:
        """The operator may see a release's new user before its changed cluster, so this is a step of its own."""
        self.declare("billing")
        self.until_reported(CLUSTER, "True ")

    def until_withheld(self, user: str) -> None:
        self.until_reported(f"{RESOURCES}/conclaveusers/{user}", "False Unchecked: no certificate is issued")
        self.assertFalse(self.find(f"secrets/orders-user-{user}"))

    def ctl(self, *arguments: str) -> None:
        assert self.member
        endpoint = f"--endpoints=https://{self.member.address}:2379"
        result = self.member.try_ctl(endpoint, *arguments, without=("ENDPOINTS",))
        self.assertEqual(result.returncode, 0, result.stderr)

    def check_that_an_old_version_gets_no_objects(self) -> None:
        old = self.create("old", {"version": "0.6.0"})
        self.until_reported(old, "True VersionTooOld: version 0.6.0", "Stalled")
        for kind in ["pods", "persistentvolumeclaims", "services", "secrets"]:
            self.assertEqual(self.call("GET", f"{kind}?labelSelector=conclave.dev/cluster=old")["items"], [])
        self.call("DELETE", old)

    def check_that_logins_need_tls(self) -> None:
        logins = {"zookeeper": {"enabled": True}, "server": {"extraArgs": ["--zookeeper-require-auth=digest"]}}
        with self.assertRaisesRegex(HTTPException, "zookeeper-require-auth needs TLS"):
            self.create("open", {"version": "0.7.0", "tls": {"mode": "Disabled"}, **logins})

    def check_that_a_new_user_waits_for_a_decision(self) -> None:
        self.declare("billing")
        self.has_cluster = True
        self.until_reported(CLUSTER, "True ")
        self.until_withheld("billing")

        self.declare("billing", auth="Disabled")
        self.until_reported(f"{RESOURCES}/conclaveusers/billing", "permissions are not enforced")
        self.assertTrue(self.find("secrets/orders-user-billing"))

    def check_that_an_issued_certificate_stays(self) -> None:
        self.declare("billing", "late")
        self.until_withheld("late")

        self.call("DELETE", "secrets/orders-user-billing")
        self.until("the certificate is issued again", lambda: self.find("secrets/orders-user-billing"))

    def check_authentication_by_hand(self) -> None:
        for user in ["root", "members"]:
            self.ctl("user", "add", user, "--no-password")
            self.ctl("user", "grant-role", user, "root")
        self.ctl("auth", "enable")
        self.until_reported(f"{RESOURCES}/conclaveusers/late", "True Known: the permissions apply to the certificate in")

        # The cluster's status still says that authentication is on.
        self.ctl("auth", "disable")
        self.declare("billing", "late", "last")
        self.until_withheld("last")

    def check_that_old_working_settings_stop_all_changes(self) -> None:
        member = self.member_uid
        self.call("PATCH", f"{CLUSTER}/status", {"status": {"workingTemplate": {"version": "0.6.0"}}})
        self.call("PATCH", CLUSTER, {"spec": {"server": {"logLevel": "debug"}}})
        self.until_reported(CLUSTER, "True VersionTooOld: version 0.6.0", "Stalled")
        self.assertEqual(self.find("pods/orders-0")["metadata"]["uid"], member)
        self.assertEqual(self.find(CLUSTER)["status"]["workingTemplate"]["version"], "0.6.0")
