"""A cluster in the operator's own namespace is restored: by creating it again, and in place with the plugin.

`kubectl-conclave` must be beside CONCLAVE_BIN.
"""

import base64
import json
import os
import re
import shlex
import shutil
import signal
import subprocess
from datetime import UTC, datetime, timedelta
from pathlib import Path

from operated import CLUSTER, RESOURCES, Operated, now
from pods import Manifest, Pod

CLAIMS = "persistentvolumeclaims"
CA = "secrets/orders-authority"
OPERATIONS = f"{RESOURCES}/conclaveoperations"
SKIPPED = "False RestoreSkipped"
# The operator tidies up during the wait, and reports only what then remains of it.
LONG_WAIT = "--wait-seconds=12"


def restore_from(claim: str) -> Manifest:
    return {"bootstrap": {"restore": {"place": {"claim": claim}}}}


def program(name: str) -> str:
    return str(Path(os.environ["CONCLAVE_BIN"]).with_name(name))


class WithMember(Operated):
    def ctl(self, *arguments: str) -> str:
        result = self.try_ctl(*arguments)
        self.assertEqual(result.returncode, 0, result.stderr)
        return result.stdout.strip()

    def try_ctl(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        assert self.member
        return self.member.try_ctl(
            f"--endpoints=https://{self.member.address}:2379", *arguments, without=("ENDPOINTS",)
        )

    def events(self, reason: str) -> list[str]:
        return [event["message"] for event in self.call("GET", f"events?fieldSelector=reason={reason}")["items"]]

    def request(self, kind: str, name: str, spec: Manifest) -> str:
        """Creates a resource, and returns its path."""
        manifest = {"apiVersion": "conclave.dev/v1alpha1", "kind": kind, "metadata": {"name": name}, "spec": spec}
        self.call("POST", f"{RESOURCES}/{kind.lower()}s", manifest)
        return f"{RESOURCES}/{kind.lower()}s/{name}"


class Restores(WithMember):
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

    def start(self, readiness: str = "True ") -> None:
        self.has_cluster = True
        self.until_reported(CLUSTER, "True ", "Available")
        self.until_reported(CLUSTER, readiness)

    def delete(self) -> None:
        self.has_cluster = False
        self.call("DELETE", CLUSTER)
        # No garbage collector runs.
        self.call("DELETE", "pods")
        assert self.member
        self.member.kill()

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
        backup = self.find(CLUSTER)["status"]["restoredBackup"]
        self.assertTrue((self.directory("monday") / f"{backup['name']}.archive").exists())
        self.assertIn(
            f"{backup['name']} at revision 2, with the writes up to {backup['time']}", self.events("Restored")[0]
        )

        for claim, flag, readiness in [("tuesday", "restoreSkipped", SKIPPED), ("monday", "restored", "True ")]:
            self.change({"bootstrap": None})
            self.change(restore_from(claim))
            self.until_reported(CLUSTER, readiness)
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
        self.create(restore_from("monday"))
        # These disks came from the same `bootstrap`, so there is nothing to decide.
        self.start()
        self.assert_state("monday", "restoreSkipped")

        self.delete()
        self.create(restore_from("tuesday"))
        self.start(SKIPPED)
        self.assertEqual(self.claim_uid(), kept)
        self.assert_state("monday", "restoreSkipped")
        self.until("an Event follows the status", lambda: self.events("RestoreSkipped"))

        spec = {"cluster": "orders", "place": {"claim": "wednesday"}, "schedule": "0 3 1 1 *"}
        schedule = self.request("ConclaveBackupSchedule", "orders", spec)
        self.until_reported(schedule, SKIPPED, "Scheduled")

        def messages() -> str:
            return str([backup.get("status") for backup in self.call("GET", f"{RESOURCES}/conclavebackups")["items"]])

        self.until("the first backup waits", lambda: "no backup starts" in messages())
        self.assertEqual(list(self.directory("wednesday").iterdir()), [])
        self.call("DELETE", schedule)
        self.call("DELETE", f"{RESOURCES}/conclavebackups")

        self.change({"bootstrap": None})
        self.until_reported(CLUSTER, "True ")
        self.until_reported(
            self.request("ConclaveBackup", "later", {"cluster": "orders", "place": spec["place"]}), "True "
        )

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


class InPlace(WithMember):
    # A restore stops no Pod that is only minutes old.
    start_time = "2026-01-01T00:00:00Z"

    def test_the_plugin_restores_a_cluster_in_place(self) -> None:
        # Each part continues from the one before, because the API server takes seconds to start.
        self.install_cluster()
        self.back_up_and_damage()
        first_member = self.member_uid
        self.check_refusals_of_the_plugin()
        self.check_refusals_of_the_operator()
        self.check_that_a_wrong_backup_fails()
        self.check_that_only_an_agreement_continues()
        self.assertEqual((self.member_uid, self.plan()), (first_member, "bad"))
        self.until_reported(CLUSTER, "True ")

        undo = self.check_a_restore()
        self.check_an_undo_without_a_leader(undo)
        self.check_that_a_repeated_restore_repeats_its_report()
        self.check_that_a_reinstall_without_values_keeps_the_users()

    def install_cluster(self) -> None:
        self.enter_namespace("coordination")
        self.run_operator({})
        claim = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        self.call("POST", CLAIMS, {"metadata": {"name": "backups"}, "spec": claim})
        keys = {name: base64.b64encode(name.encode().ljust(32)).decode() for name in ["right", "wrong"]}
        metadata = {"name": "keys", "labels": {"conclave.dev/cluster": "orders"}}
        self.call("POST", "secrets", {"metadata": metadata, "stringData": {**keys, "web": "first"}})

        self.place = {"claim": "backups", "encryptionKeySecret": {"name": "keys", "key": "right"}}
        self.values: Manifest = {
            "replicas": 1,
            "tls": {"hosts": [self.address("member")]},
            "update": {"minReadySeconds": 0},
        }
        users = {name: [{"access": "ReadWrite", "prefix": name}] for name in ["web", "retired"]}
        more = {
            "auth": "Enabled",
            "users": users,
            "passwordSecrets": {"web": {"name": "keys", "key": "web"}},
            "backup": {"schedule": "0 3 1 1 *", "place": self.place},
        }
        self.release("orders", "conclave-cluster", {**self.values, **more})
        self.has_cluster = True
        self.until_reported(CLUSTER, "True ")
        self.until_reported(f"{RESOURCES}/conclaveusers/web", "True ")

    def back_up_and_damage(self) -> None:
        def has_first_backup() -> bool:
            backups = self.call("GET", f"{RESOURCES}/conclavebackups")["items"]
            return any(backup.get("status", {}).get("phase") == "Succeeded" for backup in backups)

        self.until("the schedule has stored its first backup", has_first_backup)
        self.ctl("put", "plan", "good")
        self.good = self.plugin("backup", "orders").split(":")[0]
        taken = now()
        # A backup's time has whole seconds.
        self.until("the next second", lambda: now() > taken)
        self.before_damage = now()
        self.until("the next second", lambda: now() > self.before_damage)
        # This backup has the same data, but is too late for that time. No report may name it.
        self.plugin("backup", "orders")

        self.ctl("put", "plan", "bad")
        self.ctl("user", "add", "by-hand", "--no-password")
        self.call("DELETE", f"{RESOURCES}/conclaveusers/retired")
        at_once = "conclave.dev/apply-at-once"
        self.call(
            "PATCH", "secrets/keys", {"metadata": {"annotations": {at_once: "true"}}, "stringData": {"web": "second"}}
        )
        self.until("the password has changed", self.has_second_password)
        self.call("PATCH", "secrets/keys", {"metadata": {"annotations": {at_once: None}}})

    def plan(self) -> str:
        return self.ctl("get", "plan", "--print-value-only")

    def revision(self) -> int:
        return int(json.loads(self.ctl("get", "plan", "--write-out=json"))["header"]["revision"])

    def has_second_password(self) -> bool:
        return self.try_ctl("--user=web:second", "put", "web", "value").returncode == 0

    def start_plugin(self, *arguments: str) -> subprocess.Popen[bytes]:
        command = [program("kubectl-conclave"), *arguments]
        if "--namespace=coordination" not in arguments:
            command += ["--namespace=coordination", "--kubeconfig=kubeconfig"]
        logs = self.directory("logs")
        with (logs / "stdout").open("wb") as stdout, (logs / "stderr").open("wb") as stderr:
            process = subprocess.Popen(command, cwd=self.root, stdin=subprocess.PIPE, stdout=stdout, stderr=stderr)
        self.enterContext(process)
        self.addCleanup(process.kill)
        return process

    def output(self, stream: str) -> str:
        return (self.directory("logs") / stream).read_text()

    def plugin(self, *arguments: str, answer: str = "", error: str = "") -> str:
        """Runs the plugin, which must fail if and only if `error` is given. Returns its standard output."""
        process = self.start_plugin(*arguments)
        assert process.stdin
        if answer:
            process.stdin.write(answer.encode())
        process.stdin.close()
        self.until("the plugin exits", lambda: process.poll() is not None)
        self.assertEqual(process.returncode, 1 if error else 0, self.output("stderr"))
        self.assertIn(error, self.output("stderr"))
        return self.output("stdout")

    def refuse(self, error: str, *flags: str, answer: str = "") -> str:
        """Checks that a restore fails, and leaves no operation or claim behind."""

        def claims() -> set[str]:
            return {claim["metadata"]["name"] for claim in self.call("GET", CLAIMS)["items"]}

        before = claims(), len(self.call("GET", OPERATIONS)["items"])
        output = self.plugin("restore", "orders", *flags, answer=answer, error=error)
        self.until("the restore has ended", lambda: "running" in self.find(CLUSTER)["status"]["progress"]["stage"])
        self.assertEqual((claims(), len(self.call("GET", OPERATIONS)["items"])), before)
        return output

    def check_refusals_of_the_plugin(self) -> None:
        self.refuse("helm install NEW-NAME", "orders-new", "--yes")
        self.refuse("helm install NEW-NAME", "--members-secret=new", "--to-end")
        self.refuse("may already hold the damage\n  --backup=conclave-", "--yes")
        self.assertIn(self.good, self.output("stderr"))
        self.refuse("is in the future", "--to-time=2100-01-01T00:00:00Z")
        self.refuse("no PersistentVolumeClaim mistyped", "--to-end", "--claim=mistyped")
        self.refuse("no Secret mistyped", "--to-end", "--encryption-key-secret=mistyped/right")

        self.call("PATCH", CLUSTER, {"spec": {"paused": True}})
        self.refuse("kubectl conclave resume orders", "--to-end")
        self.call("PATCH", CLUSTER, {"spec": {"paused": False}})

    def check_refusals_of_the_operator(self) -> None:
        old_cluster = self.request("ConclaveCluster", "old", {"version": "0.7.0", "paused": True})
        soon = (datetime.now(UTC) + timedelta(hours=1)).strftime("%Y-%m-%dT%H:%M:%SZ")
        valid = {"place": self.place, "replaces": self.find(CLUSTER)["status"]["clusterId"], "notAfter": soon}
        for cluster, change, reason in [
            ("orders", {"replaces": "c1"}, "but the cluster's ID is"),
            ("orders", {"notAfter": self.before_damage}, "did not begin before"),
            ("old", {}, "needs members of version 0.8.0"),
        ]:
            path = self.request(
                "ConclaveOperation", "refused", {"cluster": cluster, "task": {"restore": valid | change}}
            )
            self.until_reported(path, reason, "Stalled")
            self.call("DELETE", path)
        self.call("DELETE", old_cluster)

    def check_that_a_wrong_backup_fails(self) -> None:
        mistyped = self.good[:-16] + "0" * 16
        self.refuse(mistyped, f"--backup={mistyped}", "--yes")
        self.refuse("key", f"--backup={self.good}", "--encryption-key-secret=keys/wrong", "--yes")
        self.refuse("early enough", "--to-time=2020-01-01T00:00:00Z", "--yes")
        self.refuse("set `bumpRevision` to 1000000", f"--backup={self.good}", "--bump-revision=1", "--yes")

        # An earlier state is not offered in silence if a later backup should have been there.
        stamp = re.sub("[-:]", "", self.before_damage)
        damaged = self.directory("backups") / f"conclave-{stamp}-{2:019}-{'0' * 16}.json"
        damaged.write_text("cut off")
        self.refuse(f"the damaged backup {damaged.stem}", f"--to-time={self.before_damage}")
        damaged.unlink()

    def check_that_only_an_agreement_continues(self) -> None:
        # Only the lease of a lock counts for the wait, even if it has more keys than a list of leases shows.
        data_lease, lock_lease = (self.ctl("lease", "grant", ttl).split()[1] for ttl in ["3600", "90"])
        self.ctl("put", "event", "expires", f"--lease={data_lease}")
        for key in ["a", "b", "c", f"lock/{int(lock_lease, 16):x}"]:
            self.ctl("put", key, "", f"--lease={lock_lease}")

        preview = self.refuse(
            "nothing was restored", f"--to-time={self.before_damage}", "--wait-seconds=5", answer="no\n"
        )
        self.assertRegex(preview, rf"Backup +{self.good}\n +Time +20\S+Z\n +Revision +2\n")
        self.assertIn(f"No increments reach {self.before_damage}. This is the last stored state before it.", preview)
        self.assertIn("about 120 s, of which 90 s", preview)
        self.ctl("lease", "revoke", lock_lease)

        self.refuse("agree with --yes", f"--backup={self.good}")
        self.refuse(f"use --backup={self.good} --to-index=", f"--to-time={self.before_damage}", "--yes")

        process = self.start_plugin("restore", "orders", f"--backup={self.good}")
        self.until("the plugin asks", lambda: "type the cluster's name" in self.output("stderr"))
        process.send_signal(signal.SIGINT)
        self.until("the plugin exits", lambda: process.poll() is not None)
        self.assertEqual(self.call("GET", OPERATIONS)["items"], [])

    def check_a_restore(self) -> str:
        """Returns the command that undoes it."""

        def lasting_objects() -> list[str]:
            return [self.find(path)["metadata"]["uid"] for path in ["services/orders", CA, "secrets/orders-user-web"]]

        before = lasting_objects()
        old_id, old_revision = self.find(CLUSTER)["status"]["clusterId"], self.revision()
        output = self.plugin("restore", "orders", f"--to-time={self.before_damage}", LONG_WAIT, answer="orders\n")
        self.assertIn("12 s to pass, so that clients give up their locks", self.output("stderr"))
        self.assertIn(f"restored {self.good} at revision 2", output)
        self.assertIn(f"lacks the writes after revision {old_revision}", output)

        status = self.find(CLUSTER)["status"]
        self.assertEqual(
            (self.plan(), status["restoredBackup"]["name"], lasting_objects()), ("good", self.good, before)
        )
        self.assertNotEqual(status["clusterId"], old_id)
        self.assertGreater(self.revision(), old_revision)
        self.assertIn(self.good, self.events("Restored")[0])
        self.assertIn("conclave.dev/kept", self.find(f"{CLAIMS}/orders-0")["metadata"]["labels"])

        # A changed password would usually wait for longer than the test does.
        self.until("the declared password applies", self.has_second_password)
        self.assertEqual(self.ctl("user", "list").split(), ["members", "root", "web"])

        # A second attempt finds the backups of the cluster's earlier ID.
        self.assertIn(self.good, self.refuse("nothing was restored", f"--to-time={self.before_damage}", answer="no\n"))
        [undo] = re.findall("^  kubectl conclave (restore .*)$", output, re.MULTILINE)
        return str(undo)

    def check_an_undo_without_a_leader(self, undo: str) -> None:
        assert self.member
        revision = self.revision()
        self.member.kill()
        self.until("the leader is gone", lambda: "leader" not in self.find(CLUSTER)["status"])
        self.plugin(*shlex.split(undo.replace(LONG_WAIT, "")), "--yes", error="set --wait-seconds")

        self.plugin(*shlex.split(undo.replace(LONG_WAIT, "--wait-seconds=2")), "--yes")
        self.assertIn("the cluster has no leader, so no backup is taken", self.output("stderr"))
        self.assertEqual(self.plan(), "bad")
        self.assertGreater(self.revision(), revision)

    def check_that_a_repeated_restore_repeats_its_report(self) -> None:
        old_id = json.loads((self.directory("backups") / f"{self.good}.json").read_text())["cluster"]
        source = [f"--from=file://{self.directory('backups')}", f"--encryption-key-file={self.directory('keys')}/right"]
        point = [f"--cluster-id={old_id}", f"--to-time={self.before_damage}", "--or-earlier"]
        reports = []
        for _ in range(2):
            self.ctl(
                "backup",
                "restore",
                *source,
                *point,
                "--once",
                f"--data-dir={self.root}/twice",
                f"--report={self.root}/report",
            )
            reports.append(json.loads((self.root / "report").read_text()))
            # This one follows the clock.
            del reports[-1]["first_revision"]
        self.assertEqual(reports[0], reports[1])
        self.assertEqual((reports[0]["name"], reports[0]["root_users"]), (self.good, ["root", "members"]))

    def check_that_a_reinstall_without_values_keeps_the_users(self) -> None:
        self.has_cluster = False
        self.assertEqual(self.helm("uninstall", "orders").returncode, 0)
        # No garbage collector runs.
        self.call("DELETE", "pods")
        self.release("orders", "conclave-cluster", self.values)
        self.has_cluster = True
        self.until_reported(CLUSTER, "True AuthStillEnabled", "Stalled")
        self.assertTrue(self.has_second_password())

        # An application without a certificate learns why it is refused.
        command = [program("conclavectl"), f"--endpoints=https://{self.address('member')}:2379"]
        command += [f"--cacert={self.directory('orders-members')}/ca.crt", "--command-timeout=1s"]
        work = ["lock", "web", "--ready-url=http://127.0.0.1:0", "--", "true"]
        standby = Pod(self, "standby", {"containers": [{"command": command, "args": work}]}).start()
        self.until("the standby logs the TLS alert", lambda: "CertificateRequired" in standby.log.read_text())
