"""The life of a cluster from charts/conclave."""

import base64
import json
import os
import re
import shutil

from pods import Manifest, Pod, Site, first, render

PASSWORD = "a: \"b\" $(POD_NAME) 'c'"
EXIT_IDENTITY = 78
EXIT_REMOVED = 79


def lose_volume(pod: Pod) -> None:
    pod.kill()
    shutil.rmtree(pod.volume("data"))


class Members(Site):
    def assert_serves_only_root(self, pod: Pod, scheme: str, expected: str) -> None:
        read = [f"--endpoints={scheme}://{pod.address}:2379", "get", "greeting", "--print-value-only"]
        self.assertIn("user name is empty", pod.try_ctl(*read, without=("USER", "PASSWORD")).stderr)
        self.assertEqual(pod.ctl(*read, f"--password={PASSWORD}"), expected)

    def lose_and_replace(self, lost: Pod, survivor: Pod) -> None:
        lose_volume(lost)
        self.assertEqual(lost.start().exit_code(), EXIT_IDENTITY)
        self.until("the leader misses the member", lambda: "SILENT" in survivor.try_ctl("cluster", "progress").stdout)
        survivor.ctl("cluster", "replace", lost.name)
        self.run_until_ready([lost])

        members = json.loads(survivor.ctl("member", "list", "-w", "json"))["members"]
        self.assertEqual([member.get("isLearner", False) for member in members], [False] * 3)

    def test_lost_volumes_never_start_a_second_cluster(self) -> None:
        pods = self.install(render({"auth": {"rootPassword": PASSWORD}}))
        self.run_until_ready(pods)
        self.assert_serves_only_root(pods[0], "http", "")
        pods[0].ctl("put", "greeting", "hello")
        self.lose_and_replace(pods[0], pods[1])

        # The replacement restarts with the same flags, and its vote makes the quorum.
        for pod in pods:
            pod.kill()
        self.run_until_ready(pods[:2])
        self.assert_serves_only_root(pods[0], "http", "hello")

        # Two empty members wait for the one that has data, which then refuses them.
        emptied = pods[:2]
        for pod in emptied:
            lose_volume(pod)
        for pod in emptied:
            pod.start()
        self.until("both wait", lambda: all("waiting for more initial" in pod.log.read_text() for pod in emptied))
        self.assertTrue(all(pod.passes("livenessProbe") and not pod.passes("readinessProbe") for pod in emptied))
        survivor = pods[2].start()
        # The first has the ID that its replacement removed.
        self.assertIn(emptied[0].exit_code(), [EXIT_IDENTITY, EXIT_REMOVED])
        self.assertEqual(emptied[1].exit_code(), EXIT_IDENTITY)

        survivor.kill()
        data = f"--data-dir={survivor.volume('data')}/data"
        survivor.ctl("recover", "--new-cluster", "--yes-the-others-are-gone", data)
        self.run_until_ready([survivor])
        survivor.ctl("member", "add", pods[0].name, f"--peer-urls=http://{pods[0].address}:2380")
        self.run_until_ready([pods[0]])
        self.assert_serves_only_root(pods[0], "http", "hello")

    def test_a_backup_restores_into_a_cluster_with_tls_and_a_password(self) -> None:
        (self.directory("encryption") / "key").write_bytes(base64.b64encode(os.urandom(32)))
        (self.directory("login") / "root").write_text(PASSWORD)
        place = {"claim": "backups", "encryptionKeySecret": {"name": "encryption", "key": "key"}}
        values: Manifest = {"backup": {"schedule": "@daily", "place": place, "keep": {"last": 1, "days": 0}}}
        manifests = render({**values, "replicas": 1})
        [single] = self.install(manifests)
        self.run_until_ready([single])
        for greeting in ["pruned", "restored"]:
            single.ctl("put", "greeting", greeting)
            backup = self.back_up(manifests)
        self.assertEqual(len(list(self.directory("backups").glob("*.json"))), 1)
        self.assertIn("is running", single.try_ctl("cluster", "replace", single.name).stderr)
        lose_volume(single)

        values["restore"] = {"backup": backup}
        values["auth"] = {"existingSecret": "login", "existingSecretPasswordKey": "root"}
        values["tls"] = {"issuerRef": {"name": "authority"}}
        manifests = render(values)
        pods = self.install(manifests)
        self.addresses["shop-conclave"] = pods[1].address
        self.issue_rendered_certificate(manifests)
        self.run_until_ready(pods)
        self.assert_serves_only_root(pods[2], "https", "restored")

        # The values still name the backup. It must not come back on an emptied volume, or at a restart.
        pods[0].ctl("put", "greeting", "newer")
        self.back_up(manifests)
        self.lose_and_replace(pods[2], pods[0])
        pods[2].stop()
        self.run_until_ready(pods)
        self.assert_serves_only_root(pods[2], "https", "newer")

        helm_test = Pod(self, "test", first(manifests, "Pod")["spec"])
        endpoints = {"name": "CONCLAVECTL_ENDPOINTS", "value": "https://shop-conclave.shop.svc:2379"}
        self.assertIn(endpoints, helm_test.spec["containers"][0]["env"])
        self.assertEqual(helm_test.start().exit_code(), 0, helm_test.log.read_text())
        self.assertEqual(pods[0].ctl("get", "conclave.dev/test", "--print-value-only"), "written")
        (self.directory("login") / "root").write_text("changed only in the Secret")
        self.assertNotEqual(helm_test.start().exit_code(), 0)
        self.assertIn("invalid user ID or password", helm_test.log.read_text())

    def test_a_trust_bundle_lets_two_authorities_overlap(self) -> None:
        bundle = {"name": "bundle", "key": "ca.crt"}
        tls = {"issuerRef": {"name": "old"}, "trustBundle": bundle, "requireClientCertificates": True}
        manifests = render({"tls": tls, "backup": {"schedule": "@daily", "place": {"claim": "backups"}}})
        pods = self.install(manifests)
        self.addresses["shop-conclave"] = pods[0].address
        self.issue_rendered_certificate(manifests)
        self.issue("new", "new")
        self.trust("bundle", "old", "new")

        # Kubelets update a Secret at different times. Here two members still have the old certificate.
        shutil.copytree(self.directory("shop-conclave-tls"), self.root / "not-updated")
        for pod in pods[:2]:
            pod.spec = json.loads(json.dumps(pod.spec).replace("shop-conclave-tls", "not-updated"))
        names = first(manifests, "Certificate")["spec"]["dnsNames"]
        self.issue("shop-conclave-tls", "shop-conclave", "new", tuple(names))

        self.run_until_ready(pods)
        self.back_up(manifests)
        helm_test = Pod(self, "test", first(manifests, "Pod")["spec"])
        self.assertEqual(helm_test.start().exit_code(), 0, helm_test.log.read_text())

    def back_up(self, manifests: list[Manifest]) -> str:
        job = Pod(self, "backup", first(manifests, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"])
        self.assertEqual(job.start().exit_code(), 0, job.log.read_text())
        return re.findall(r"Backup (\S+) stored", job.log.read_text())[0]
