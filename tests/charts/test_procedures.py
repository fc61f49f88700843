"""Runs the manual's procedures for a release of charts/conclave, with real members.

Commands that need a kubelet or a controller, such as `kubectl exec`, are replaced by what those would do.
"""

import json
import os
import re
import shutil
import subprocess
from pathlib import Path

import yaml
from operated import RESOURCES, Operated
from pods import ROOT, TIMEOUT_SECONDS, Manifest, Pod, first

NAME = "demo-conclave"
MEMBERS = f"/apis/apps/v1/namespaces/coordination/statefulsets/{NAME}"
INSTALL = "helm install demo charts/conclave --set 'server.extraArgs={--bcrypt-cost=4}'"
UPGRADE = "helm upgrade demo charts/conclave --reset-then-reuse-values"
PLACE = "backup.place.claim=backups"
NO_LOGIN = ("USER", "PASSWORD")


def commands(page: str, heading: str, *programs: str) -> list[str]:
    """Returns the commands below a heading that begin with one of `programs`."""
    text = (ROOT / "docs/kubernetes" / page).read_text()
    section = text.partition(f"\n## {heading}\n")[2].partition("\n## ")[0]
    joined = re.sub(r"(\\|(?<=&&))\n +", " ", section)
    return [line.strip() for line in joined.splitlines() if line.startswith("    ") and line.strip().startswith(programs)]


class Procedure(Operated):
    def setUp(self) -> None:
        super().setUp()
        self.enter_namespace("coordination")
        config = json.loads((self.root / "kubeconfig").read_text())
        config["contexts"][0]["context"]["namespace"] = self.namespace
        (self.root / "kubeconfig").write_text(json.dumps(config))
        for name in ["charts", "scripts"]:
            (self.root / name).symlink_to(ROOT / name)

        self.variables = {
            "PATH": f"{Path(os.environ['HELM']).parent}:{self.programs}:{os.environ['PATH']}",
            "HOME": str(self.root),
            "KUBECONFIG": str(self.root / "kubeconfig"),
            "REPOSITORY": "registry.example.com/conclave",
            "PASSWORD": "of-root",
            "PLACE": PLACE,
        }

    def begin(self, command: str) -> subprocess.Popen[str]:
        process = subprocess.Popen(
            ["bash", "-o", "pipefail", "-c", command],
            cwd=self.root,
            env=self.variables,
            stdout=subprocess.PIPE,
            stderr=subprocess.STDOUT,
            text=True,
        )
        self.enterContext(process)
        self.addCleanup(process.kill)
        return process

    def shell(self, command: str, refusal: str = "") -> str:
        process = self.begin(command)
        output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
        self.assertEqual(process.returncode != 0, bool(refusal), f"{command}: {output}")
        self.assertIn(refusal, output)
        return output

    def manifests(self) -> list[Manifest]:
        return [manifest for manifest in yaml.safe_load_all(self.shell("helm get manifest demo")) if manifest]

    def start_members(self) -> list[Pod]:
        pods = self.install(self.manifests())
        self.run_until_ready(pods)
        return pods

    def back_up(self) -> Path:
        """Runs the backup Job, and returns its log."""
        job = Pod(self, "backup", first(self.manifests(), "CronJob")["spec"]["jobTemplate"]["spec"]["template"]["spec"])
        self.assertEqual(job.start().exit_code(), 0, job.log.read_text())
        return job.log


class Password(Procedure):
    def test_clients_are_served_while_a_release_gets_its_password(self) -> None:
        name_user, set_password, remove_user = commands("security-without-operator.md", "Add a password", "helm")
        self.shell(INSTALL)
        self.pods = self.start_members()
        self.restart_members(NAME, 0, 1, 2)

        self.shell(name_user)
        self.shell(set_password, "have no anonymous user yet")
        self.roll_out(())
        self.shell(set_password)
        self.roll_out(NO_LOGIN)

        member = self.pods[0]
        self.assertIn("Authentication Status: true", member.ctl("auth", "status"))
        self.assertIn("--anonymous-user=root is set", member.try_ctl("doctor").stdout)
        self.shell(f"{UPGRADE} --set service.type=NodePort", "a node port needs credentials")

        self.shell(remove_user)
        self.roll_out(())
        self.assertIn("user name is empty", self.pods[0].try_ctl("get", "greeting", without=NO_LOGIN).stderr)
        for setting in [
            "auth.anonymousUser=root",
            "server.extraArgs[0]=--anonymous-user=root",
            "pod.env[0].name=CONCLAVE_ANONYMOUS_USER,pod.env[0].value=root",
        ]:
            self.shell(f"{UPGRADE} --set '{setting}'", "already needs credentials")

    def roll_out(self, without: tuple[str, ...]) -> None:
        """Restarts one member at a time. In between, the new member's client writes through each of them."""
        for ordinal, new in reversed(list(enumerate(self.install(self.manifests())))):
            self.pods[ordinal].stop()
            self.pods[ordinal] = new
            self.run_until_ready(self.pods)
            self.restart_members(NAME, ordinal)

            for pod in self.pods:
                endpoint = f"--endpoints={pod.address}:2379"
                result = new.try_ctl(endpoint, "put", "greeting", "hello", without=("ENDPOINTS", *without))
                self.assertEqual(result.returncode, 0, result.stderr)


class Restore(Procedure):
    def test_nothing_is_deleted_before_the_backup_is_checked(self) -> None:
        page = ("repair-without-operator.md", "Restore a backup")
        list_backups, delete_members = commands(*page, "scripts/")
        [restore] = commands(*page, "helm")
        self.shell(f"{INSTALL} --set replicas=1,backup.schedule=@daily,{PLACE}")
        spec = {"accessModes": ["ReadWriteOnce"], "resources": {"requests": {"storage": "1Gi"}}}
        for ordinal in range(3):
            self.call("POST", "persistentvolumeclaims", {"metadata": {"name": f"data-{NAME}-{ordinal}"}, "spec": spec})

        [member] = self.start_members()
        member.ctl("put", "greeting", "hello")
        [backup] = re.findall(r"Backup (\S+) stored", self.back_up().read_text())
        member.ctl("put", "greeting", "damaged")
        member.kill()
        code, log = self.run_with_pod(list_backups)
        self.assertEqual(code, 0, log)
        self.assertIn(backup, log)

        self.shell(delete_members, "usage")
        self.variables["BACKUP"] = backup[:-1]
        self.assertNotEqual(self.run_with_pod(delete_members)[0], 0)
        self.assertTrue(self.find(MEMBERS))
        self.assertEqual(len(self.call("GET", "persistentvolumeclaims")["items"]), 3)

        self.variables["BACKUP"] = backup
        self.assertEqual(self.run_with_pod(delete_members)[0], 0)
        self.assertEqual(self.call("GET", "persistentvolumeclaims")["items"], [])
        shutil.rmtree(member.volume("data"))
        self.shell(restore)
        [member] = self.start_members()
        self.assertEqual(member.ctl("get", "greeting", "--print-value-only"), "hello")

    def run_with_pod(self, command: str) -> tuple[int, str]:
        """Runs the Pod that the command creates. Returns the command's exit code, and the Pod's log."""
        process = self.begin(command)
        self.until("the script has a Pod", lambda: self.call("GET", "pods")["items"])
        [manifest] = self.call("GET", "pods")["items"]
        pod = Pod(self, "backups", manifest["spec"]).start()

        status = {"name": manifest["spec"]["containers"][0]["name"], "state": {"terminated": {"exitCode": pod.exit_code()}}}
        self.call("PATCH", f"pods/{manifest['metadata']['name']}/status", {"status": {"containerStatuses": [status]}})
        output, _ = process.communicate(timeout=TIMEOUT_SECONDS)
        self.assertEqual(self.call("GET", "pods")["items"], [], output)
        return process.returncode, pod.log.read_text()


class Move(Procedure):
    def test_the_operator_takes_over_the_data_and_the_service(self) -> None:
        self.run_operator({})
        self.shell(f"{INSTALL} --set replicas=1")
        [member] = self.start_members()
        member.ctl("put", "greeting", "hello")

        self.move(member, "tls.mode=Disabled")
        self.assertEqual(self.read(f"--endpoints=http://{self.address('member')}:2379").stdout, "hello\n")
        self.assertTrue(self.find(f"/apis/networking.k8s.io/v1/namespaces/coordination/networkpolicies/{NAME}"))

        self.go_back()
        self.shell(f"{UPGRADE} --set auth.rootPassword=of-root")
        [member] = self.start_members()
        [with_password] = commands("move-to-operator.md", "With a password or TLS", "auth=")
        self.move(member, f"{with_password},tls.hosts[0]={self.address('member')}")

        self.mount(self.find(f"secrets/{NAME}-client"), "client")
        connection = [f"--endpoints=https://{self.address('member')}:2379", f"--cacert={self.root}/client/ca.crt"]
        self.assertEqual(self.read(*connection, "--user=root:of-root").stdout, "hello\n")
        self.assertIn("user name is empty", self.read(*connection).stderr)

    def read(self, *flags: str) -> subprocess.CompletedProcess[str]:
        program = Path(os.environ["CONCLAVE_BIN"]).with_name("conclavectl")
        command = [str(program), *flags, "--command-timeout=60s", "get", "greeting", "--print-value-only"]
        return subprocess.run(command, capture_output=True, text=True, timeout=TIMEOUT_SECONDS, check=False)

    def move(self, member: Pod, security: str) -> None:
        add_place, save_values, uninstall, install = commands("move-to-operator.md", "Move", "helm")
        [find_name] = commands("move-to-operator.md", "Move", "BACKUP=")
        template = self.find(MEMBERS)["spec"]["template"]
        self.shell(f"{add_place} && {save_values}")
        self.assertEqual(self.find(MEMBERS)["spec"]["template"], template)

        find_name = re.sub(r"kubectl logs [^|]+", f"cat {self.back_up()} ", find_name)
        self.shell(uninstall)
        member.stop()
        # The stand-in for the kubelet runs one member, and no backup.
        install = install.replace("tls.mode=Disabled", f"{security},replicas=1,backup.suspend=true")
        self.shell(f"{find_name} && {install}")

        self.has_cluster = True
        self.until_reported(f"{RESOURCES}/conclaveclusters/{NAME}", "True ")
        self.assertIn(2379, [port["port"] for port in self.find(f"services/{NAME}")["spec"]["ports"]])

    def go_back(self) -> None:
        uninstall, install = commands("move-to-operator.md", "Go back", "helm")
        self.has_cluster = False
        self.shell(uninstall)
        assert self.member
        self.member.kill()
        # No garbage collector runs.
        self.shell(f"kubectl delete pod,service,pdb,pvc --selector conclave.dev/cluster={NAME}")
        shutil.rmtree(self.directory(f"{NAME}-0"))
        self.shell(install)
