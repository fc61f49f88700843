"""Runs the Deployments of docs/kubernetes/examples, and the members of the Compose file."""

import re
import socket
import struct
import unittest

import yaml
from pods import ROOT, Manifest, Pod, Site, first, render

EXAMPLES = ROOT / "docs/kubernetes/examples"


def pod_spec(example: str) -> Manifest:
    manifests = list(yaml.safe_load_all((EXAMPLES / example).read_text()))
    return first(manifests, "Deployment")["spec"]["template"]["spec"]


class Deployments(Site):
    def setUp(self) -> None:
        """Starts one member, with the users that the operator would create from the examples' values."""
        super().setUp()
        wanted = yaml.safe_load((EXAMPLES / "values.yaml").read_text())
        values = {
            "replicas": 1,
            "auth": {"rootPassword": "secret"},
            "tls": {"issuerRef": {"name": "authority"}, "requireClientCertificates": True},
            "discovery": {"dns": wanted["discovery"]["dns"]},
            "server": {"extraArgs": [f"--registry-anonymous-user={wanted['discovery']['anonymousUser']}"]},
        }
        manifests = render(values)
        [self.member] = self.install(manifests)
        self.addresses["orders"] = self.member.address
        self.issue_rendered_certificate(manifests)
        self.run_until_ready([self.member])

        for user, grants in wanted["users"].items():
            self.member.ctl("user", "add", user, "--no-password")
            self.member.ctl("role", "add", user)
            for grant in grants:
                self.member.ctl("role", "grant-permission", user, "--prefix", grant["access"].lower(), grant["prefix"])
            self.member.ctl("user", "grant-role", user, user)

    def is_in_dns(self, pod: Pod) -> bool:
        header = struct.pack(">6H", 1, 0, 1, 0, 0, 0)
        address_query = header + b"\x07web-web\x07service\x08conclave\x00" + struct.pack(">2H", 1, 1)
        with socket.socket(type=socket.SOCK_DGRAM) as resolver:
            resolver.settimeout(60)
            resolver.sendto(address_query, (self.member.address, 8600))
            return socket.inet_aton(pod.address) in resolver.recv(512)

    def test_one_scheduler_leads_at_a_time(self) -> None:
        def tokens(pod: Pod) -> list[int]:
            return [int(token) for token in re.findall(r"leading with fencing token (\d+)", pod.log.read_text())]

        self.issue("orders-user-scheduler", "scheduler", "authority")
        leader = Pod(self, "leader", pod_spec("scheduler.yaml")).start()
        self.until("one Pod leads", lambda: tokens(leader))
        standby = Pod(self, "standby", pod_spec("scheduler.yaml")).start()
        self.until("both are ready", lambda: leader.passes("readinessProbe") and standby.passes("readinessProbe"))
        self.assertEqual(len(self.member.ctl("get", "scheduler-shop/", "--prefix", "--keys-only").split()), 2)
        self.assertEqual(tokens(standby), [])

        leader.stop()
        self.until("it takes over with a higher token", lambda: tokens(standby) > tokens(leader))

    def test_a_service_outlives_its_certificate(self) -> None:
        # The first certificate has a CA of its own, so that the test decides when it stops being valid.
        self.issue("expiring", "expiring")
        self.issue("conclave-client", "web", "expiring")
        self.trust("conclave-client", "authority")
        self.trust("shop-conclave-tls", "authority", "expiring")
        # The lab runs web.yaml with its token. Here it has a certificate, and no lock that could end the Pod.
        spec = pod_spec("web-without-policy.yaml")
        [container] = spec["containers"]
        del container["command"][: container["command"].index("--") + 1]
        container["env"][-1:] = [
            {"name": "CONCLAVECTL_CERT", "value": "/run/conclave/tls.crt"},
            {"name": "CONCLAVECTL_KEY", "value": "/run/conclave/tls.key"},
        ]
        spec["volumes"][-1] = {"name": "conclave-login", "secret": {"secretName": "conclave-client"}}
        web = Pod(self, "web", spec, "web").start()
        self.until("DNS lists the Pod", lambda: self.is_in_dns(web))

        self.member.kill()
        self.issue("conclave-client", "web", "authority")
        self.trust("shop-conclave-tls", "authority")
        self.run_until_ready([self.member])
        for lease in self.member.ctl("lease", "list").splitlines()[1:]:
            # The lease may also expire by itself.
            result = self.member.try_ctl("lease", "revoke", lease)
            self.assertRegex(result.stdout + result.stderr, "revoked|lease not found")
        self.until("the Pod registers again", lambda: web.address in self.member.ctl("get", "web-web/", "--prefix"))
        self.until("DNS lists it again", lambda: self.is_in_dns(web))

        web.stop()
        self.until("DNS drops the Pod", lambda: not self.is_in_dns(web))


class Namespaces(Site):
    def start_web(self, namespace: str) -> Pod:
        spec = pod_spec("web-without-operator.yaml")
        [container] = spec["containers"]
        container["env"][-2:] = [{"name": "CONCLAVECTL_ENDPOINTS", "value": f"{self.address('shop-conclave-0')}:2379"}]
        spec["volumes"][-1] = {"name": "conclave-login", "emptyDir": {}}
        return Pod(self, namespace, spec, namespace).start()

    def test_copies_wait_for_conclave_and_then_lead_side_by_side(self) -> None:
        [member] = self.install(render({"replicas": 1}))
        pods = [self.start_web("production"), self.start_web("staging")]
        self.until("both wait", lambda: all("trying again" in pod.log.read_text() for pod in pods))
        self.assertFalse(any(pod.passes("readinessProbe") for pod in pods))

        self.run_until_ready([member])
        expected = [f"web-{pod.namespace}/{pod.address}:8080" for pod in pods]

        def instances() -> list[str]:
            return [key for key in member.ctl("get", "web-", "--prefix", "--keys-only").split() if ":8080" in key]

        self.until("each leads its own service", lambda: instances() == expected)
        for pod in pods:
            pod.stop()


class Copies(unittest.TestCase):
    def test_the_two_long_web_examples_differ_only_in_how_they_connect(self) -> None:
        with_operator = pod_spec("web-without-policy.yaml")
        environment = with_operator["containers"][0]["env"]
        environment[3:5] = [{"name": "CONCLAVECTL_ENDPOINTS", "value": "demo-conclave:2379"}]
        [_ca, token] = with_operator["volumes"][-1]["projected"]["sources"]
        token["serviceAccountToken"]["audience"] = "demo-conclave.default.svc"
        with_operator["volumes"][-1]["projected"]["sources"] = [token]

        self.assertEqual(pod_spec("web-without-operator.yaml"), with_operator)

    def test_no_example_pins_its_node(self) -> None:
        for example in ["scheduler.yaml", "web-without-operator.yaml", "web-without-policy.yaml"]:
            manifests = list(yaml.safe_load_all((EXAMPLES / example).read_text()))
            annotations = first(manifests, "Deployment")["spec"]["template"]["metadata"]["annotations"]
            [local] = [volume["name"] for volume in pod_spec(example)["volumes"] if "emptyDir" in volume]
            self.assertEqual(annotations["cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"], local)

    def test_the_service_imports_what_its_namespace_registers(self) -> None:
        metadata = yaml.safe_load((EXAMPLES / "web-service.yaml").read_text())["metadata"]
        command = pod_spec("web.yaml")["containers"][0]["command"]
        registered = command[command.index("register") + 1].replace("$(POD_NAMESPACE)", metadata["namespace"])
        self.assertEqual(metadata["annotations"]["conclave.dev/import"], registered)

    def test_the_short_example_adds_four_lines_apart_from_its_probe_and_account(self) -> None:
        lines = (EXAMPLES / "web.yaml").read_text().splitlines()
        self.assertLessEqual(sum(line.endswith("# +") for line in lines), 4)

        plain = "\n".join(line for line in lines if "# +" not in line)
        self.assertNotIn("conclave", plain.lower())
        self.assertEqual(first(list(yaml.safe_load_all(plain)), "Deployment")["spec"]["replicas"], 2)


class Compose(Site):
    def test_the_three_members_form_one_cluster(self) -> None:
        pods = []
        for name, service in yaml.safe_load((ROOT / "packaging/compose.yaml").read_text())["services"].items():
            volume, path = service["volumes"][0].split(":")
            container = {
                "command": ["conclave"],
                "args": service["command"],
                "env": [{"name": key, "value": value} for key, value in service["environment"].items()],
                "volumeMounts": [{"name": volume, "mountPath": path}],
            }
            volumes = [{"name": volume, "persistentVolumeClaim": {"claimName": volume}}]
            pods.append(Pod(self, name, {"containers": [container], "volumes": volumes}).start())

        endpoints = [f"--endpoints={pod.address}:2379" for pod in pods]
        self.until("all are healthy", lambda: pods[0].try_ctl(*endpoints, "endpoint", "health").returncode == 0)
        pods[0].ctl(endpoints[0], "put", "greeting", "hello")
        self.assertEqual([pods[0].ctl(endpoint, "get", "greeting") for endpoint in endpoints], ["greeting\nhello"] * 3)
