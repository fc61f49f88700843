"""How the operator admits the applications of another namespace. ETCDCTL names etcd's own client."""

import os
import subprocess
from pathlib import Path

from operated import CLUSTER, RESOURCES, Operated, now
from pods import TIMEOUT_SECONDS, Manifest, Pod

USER = f"{RESOURCES}/conclaveusers/web"
SHOP = "/api/v1/namespaces/shop"
SECRET = f"{SHOP}/secrets/orders-user-web"
BUNDLE = f"{SHOP}/configmaps/orders-ca"
ACCOUNTS = [{"namespace": "shop", "name": "web"}]
WITH_DELIVERY = {"delivery": {"enabled": True}}


class Applications(Operated):
    def test_applications_log_in_from_another_namespace(self) -> None:
        # Each part continues from the one before, because the API server and the cluster take seconds to start.
        self.install_cluster()
        first_member = self.member_uid
        self.check_that_delivery_needs_its_value_and_consent()
        self.check_that_foreign_objects_stay()
        self.check_etcdctl_through_a_renewal()
        self.check_that_a_rotation_waits_for_copies()
        self.check_passwords()
        self.check_service_accounts()
        self.assertEqual(self.member_uid, first_member, "the member was restarted")
        self.check_withdrawals()

    def install_cluster(self) -> None:
        self.enter_namespace("shop")
        self.call("POST", "serviceaccounts", {"metadata": {"name": "web"}})
        self.enter_namespace("coordination")
        metadata = {"name": "passwords", "labels": {"conclave.dev/cluster": "orders"}}
        self.call("POST", "secrets", {"metadata": metadata, "stringData": {"web": "first"}})
        self.run_operator({})

        values = {
            "replicas": 1,
            "auth": "Enabled",
            "tls": {"clientCertificates": "Optional", "hosts": [self.address("member")]},
            "update": {"minReadySeconds": 0},
            "users": {"web": [{"access": "ReadWrite", "prefix": "web"}]},
            "passwordSecrets": {"web": {"name": "passwords", "key": "web"}},
            "serviceAccounts": {"web": ACCOUNTS},
            "secretNamespaces": {"web": ["shop"]},
        }
        self.release("orders", "conclave-cluster", values)
        self.has_cluster = True
        self.until_reported(CLUSTER, "True ")

    def accept_from(self, clusters: str | None) -> None:
        self.call("PATCH", SHOP, {"metadata": {"annotations": {"conclave.dev/accept-from": clusters}}})

    def until_copies(self, *paths: str) -> None:
        self.until(f"the copies are {paths}", lambda: tuple(filter(self.find, [BUNDLE, SECRET])) == paths)

    def connection(self, directory: str) -> list[str]:
        endpoint = f"--endpoints=https://{self.address('member')}:2379"
        # A slow machine must not look like a refusal.
        return [endpoint, f"--cacert={self.root / directory}/ca.crt", "--dial-timeout=30s", "--command-timeout=30s"]

    def can_write(self, *command: str, key: str = "web") -> bool:
        with (self.directory("logs") / "client").open("wb") as log:
            arguments = [*command, "put", key, "value"]
            return subprocess.call(arguments, cwd=self.root, stdout=log, stderr=log, timeout=TIMEOUT_SECONDS) == 0

    def etcdctl_can_write(self, key: str = "web") -> bool:
        self.mount(self.find(SECRET), "copy")
        certificate = ["--cert=copy/tls.crt", "--key=copy/tls.key"]
        return self.can_write(os.environ["ETCDCTL"], *self.connection("copy"), *certificate, key=key)

    def conclavectl(self, *login: str) -> list[str]:
        self.mount(self.find(BUNDLE), "bundle")
        return [str(Path(os.environ["CONCLAVE_BIN"]).with_name("conclavectl")), *self.connection("bundle"), *login]

    def check_that_delivery_needs_its_value_and_consent(self) -> None:
        self.until_reported(USER, "False NotDelivered: cannot deliver Secret")
        self.call("PATCH", USER, {"spec": {"secretNamespaces": []}})
        self.until_reported(USER, "True Known: the permissions apply, but Pods need their own copy of the CA")
        self.call("PATCH", USER, {"spec": {"secretNamespaces": ["shop"]}})
        self.until_reported(USER, "delivery.enabled=true")
        self.run_operator(WITH_DELIVERY)
        self.until_reported(USER, "kubectl annotate namespace shop conclave.dev/accept-from=coordination/orders")

        self.accept_from("orders,*,other/orders,coordination/orders-2")
        self.until_reported(USER, "add coordination/orders to")
        self.assertFalse(self.find(SECRET) or self.find(BUNDLE))

    def check_that_foreign_objects_stay(self) -> None:
        # The ConfigMap is a duplicate of another namespace's copy.
        duplicate = {
            "name": "orders-ca",
            "labels": {"conclave.dev/source-cluster": "orders", "conclave.dev/source-namespace": "coordination"},
            "annotations": {"conclave.dev/delivered-as": "other/orders-ca"},
        }
        foreign = {
            BUNDLE: self.call("POST", f"{SHOP}/configmaps", {"metadata": duplicate}),
            SECRET: self.call("POST", f"{SHOP}/secrets", {"metadata": {"name": "orders-user-web"}}),
        }
        self.accept_from("other/orders, coordination/orders")
        for path, original in foreign.items():
            self.until_reported(USER, f"{original['metadata']['name']} already exists")
            self.assertEqual(self.find(path), original)
            self.call("DELETE", path)

        self.until_reported(USER, "True Known")
        self.assertEqual(list(self.find(BUNDLE)["data"]), ["ca.crt"])

    def check_etcdctl_through_a_renewal(self) -> None:
        self.assertTrue(self.etcdctl_can_write())
        self.assertFalse(self.etcdctl_can_write("other"))

        before = self.call("PATCH", SECRET, {"metadata": {"labels": {"team": "shop"}}})
        self.call("DELETE", "secrets/orders-user-web")
        self.until("the copy is renewed", lambda: self.find(SECRET)["data"]["tls.crt"] != before["data"]["tls.crt"])
        self.assertEqual(self.find(SECRET)["metadata"]["labels"]["team"], "shop")
        self.assertTrue(self.etcdctl_can_write())

    def check_that_a_rotation_waits_for_copies(self) -> None:
        old_ca = self.call("PATCH", BUNDLE, {"immutable": True})["data"]["ca.crt"]
        rotation = {
            "apiVersion": "conclave.dev/v1alpha1",
            "kind": "ConclaveOperation",
            "metadata": {"name": "rotation"},
            "spec": {"cluster": "orders", "task": {"rotateAuthority": {"clientSeconds": 0}}},
        }
        self.call("POST", f"{RESOURCES}/conclaveoperations", rotation)
        self.until_reported(CLUSTER, "ConfigMap shop/orders-ca to be renewed", "CertificatesReady")
        self.until_reported(USER, "immutable")
        self.assertTrue(self.etcdctl_can_write())

        self.call("DELETE", BUNDLE)
        self.until_reported(f"{RESOURCES}/conclaveoperations/rotation", "True ")
        self.until("the bundle loses the old CA", lambda: old_ca not in self.find(BUNDLE)["data"]["ca.crt"])
        self.assertTrue(self.etcdctl_can_write())

    def working_passwords(self) -> list[str]:
        return [word for word in ["first", "second"] if self.can_write(*self.conclavectl(f"--user=web:{word}"))]

    def pending_passwords(self) -> list[Manifest]:
        return list(self.find(CLUSTER)["status"].get("pendingPasswords", []))

    def check_passwords(self) -> None:
        self.call("PATCH", "secrets/passwords", {"stringData": {"web": "second"}})
        self.until_reported(USER, "False PasswordPending")
        self.until("the change is recorded", self.pending_passwords)
        self.assertEqual(self.working_passwords(), ["first"])

        # The due time passes while no operator runs. Waiting again would exceed the test's timeout.
        assert self.operator
        self.operator.kill()
        self.call("PATCH", f"{CLUSTER}/status", {"status": {"pendingPasswords": [{"user": "web", "dueAt": now()}]}})
        self.operator.start()
        self.until("the change is applied", lambda: not self.pending_passwords())
        self.assertEqual(self.working_passwords(), ["second"])

        self.call("PATCH", "secrets/passwords", {"stringData": {"web": "first"}})
        self.until_reported(USER, "False PasswordPending")
        self.call("PATCH", "secrets/passwords", {"metadata": {"annotations": {"conclave.dev/apply-at-once": "true"}}})
        self.until_reported(USER, "True Known")
        self.assertEqual(self.working_passwords(), ["first"])

        self.call("PATCH", "secrets/passwords", {"stringData": {"web": "third\n"}})
        self.until_reported(USER, "True Known: the permissions apply, but the Secret's password has a line end")
        self.assertTrue(self.can_write(*self.conclavectl("--user=web:third\n")))

    def check_service_accounts(self) -> None:
        (self.root / "token").write_text(self.token("shop", "web", self.find(USER)["status"]["audience"]))
        client = self.conclavectl(f"--token-file={self.root / 'token'}")
        self.until("the member has loaded the keys", lambda: self.can_write(*client))
        self.assertFalse(self.can_write(*client, key="other"))

        work = ["lock", "--ttl=5", "web-leader", "--", "sh", "-c", "echo leading; exec sleep 600"]
        leader = Pod(self, "leader", {"containers": [{"command": client, "args": work}]}).start()
        self.until("the application leads", lambda: "leading" in leader.log.read_text())
        self.call("PATCH", USER, {"spec": {"serviceAccounts": []}})
        self.assertNotEqual(leader.exit_code(), 0)
        self.until_copies(SECRET)

        self.call("PATCH", USER, {"spec": {"serviceAccounts": ACCOUNTS}})
        self.until_reported(USER, "True Known")
        self.assertTrue(self.can_write(*client))

    def check_withdrawals(self) -> None:
        self.accept_from(None)
        self.until_copies()
        self.accept_from("coordination/orders")
        self.until_copies(BUNDLE, SECRET)

        self.call("PATCH", CLUSTER, {"spec": {"paused": True}})
        self.until_reported(CLUSTER, "`paused`", "Progressing")
        self.assertTrue(self.find(BUNDLE) and self.find(SECRET))
        self.accept_from(None)
        self.until_copies()
        self.accept_from("coordination/orders")
        self.call("PATCH", CLUSTER, {"spec": {"paused": False}})
        self.until_copies(BUNDLE, SECRET)

        user = self.find(USER)
        self.call("DELETE", USER)
        self.until_copies()
        self.call("POST", f"{RESOURCES}/conclaveusers", {**user, "metadata": {"name": "web"}})
        self.until_copies(BUNDLE, SECRET)

        self.call("PATCH", CLUSTER, {"spec": {"auth": "Disabled", "tls": {"clientCertificates": "Required"}}})
        self.until_copies(BUNDLE)

        self.call("DELETE", CLUSTER)
        self.until_copies()
