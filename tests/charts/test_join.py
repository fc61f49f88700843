"""The join policy of charts/conclave-operator, on a real API server."""

import os
import shutil
import subprocess
import unittest
from http.client import HTTPException

import yaml
from control_plane import ControlPlane
from pods import ROOT, Manifest, first

CHART = ROOT / "charts/conclave-operator"
GROUP = "admissionregistration.k8s.io"
IMAGE = "registry.example.com/conclave:v1"
SETTINGS = "--set=crds.enabled=false,image.repository=registry.example.com/conclave,image.tag=v1"
ENABLE = "--set=joinPolicy.enabled=true"
LABEL = "conclave.dev/join"
EVICTABLE = "cluster-autoscaler.kubernetes.io/safe-to-evict-local-volumes"
HOST = "CONCLAVECTL_ADVERTISE_HOST"
VARIABLES = ["POD_IP", "POD_NAMESPACE", HOST, "CONCLAVECTL_ENDPOINTS", "CONCLAVECTL_CACERT", "CONCLAVECTL_TOKEN_FILE"]


def example(file: str) -> Manifest:
    text = (ROOT / "docs/kubernetes/examples" / file).read_text().replace("CONCLAVE_IMAGE", IMAGE)
    return dict(first(list(yaml.safe_load_all(text)), "Deployment")["spec"]["template"])


def pod(label: str = "orders.shop", **spec: object) -> Manifest:
    defaults = {"serviceAccountName": "app", "containers": [container("app")]}
    return {"metadata": {"labels": {LABEL: label}}, "spec": defaults | spec}


def container(name: str, **fields: object) -> Manifest:
    return {"name": name, "image": "app", **fields}


def names(items: list[Manifest]) -> list[str]:
    return [item["name"] for item in items]


class Policy(ControlPlane):
    def start_api_server(self) -> None:
        version = subprocess.check_output([self.programs / "kube-apiserver", "--version"], text=True)
        minor = int(version.split(".")[1])
        served = "v1alpha1" if minor < 34 else "v1beta1" if minor < 36 else "v1"
        if served != "v1":
            gate = "--feature-gates=MutatingAdmissionPolicy=true"
            self.api_server_flags = (gate, f"--runtime-config={GROUP}/{served}=true")
        self.policies = f"/apis/{GROUP}/{served}/mutatingadmissionpolicies"
        super().start_api_server()

    def test_labelled_pods_join(self) -> None:
        """The steps share one API server, because it is slow to start."""
        # A policy finds a namespace only once the API server's cache has it.
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.call("POST", "/api/v1/namespaces", {"metadata": {"name": "restricted", "labels": labels}})
        self.enter_namespace("first")
        self.enable_in_an_older_release()
        for check in [
            self.both_examples_give_the_same_pod,
            self.an_unlabelled_pod_is_untouched,
            self.a_wrong_label_is_refused_with_the_right_form,
            self.the_pods_own_settings_stay,
            self.the_host_is_the_pods_address_unless_it_has_its_own,
            self.another_login_gets_no_token,
            self.a_restricted_pod_stays_restricted,
            self.a_root_pod_can_start,
            self.the_qos_class_stays,
            self.the_tools_do_not_pin_the_node,
            self.a_large_pod_joins,
            self.a_joined_pod_can_be_created_again,
            self.releases_of_one_name_coexist,
        ]:
            with self.subTest(check.__name__):
                check()

    def admit(self, template: Manifest, namespace: str = "default") -> Manifest:
        """Returns the Pod that the API server would store."""
        metadata = {**template["metadata"], "name": "trial"}
        return self.call("POST", f"/api/v1/namespaces/{namespace}/pods?dryRun=All", {**template, "metadata": metadata})

    def joins(self, label: str) -> bool:
        return "initContainers" in self.admit(pod(label))["spec"]

    def run_helm(self, *arguments: str) -> None:
        result = self.helm(*arguments)
        self.assertEqual(result.returncode, 0, result.stderr)

    def enable_in_an_older_release(self) -> None:
        def operator_and_permissions() -> list[object]:
            paths = [f"/apis/rbac.authorization.k8s.io/v1/{kind}" for kind in ["clusterroles", "roles"]]
            selector = "?labelSelector=app.kubernetes.io/instance=conclave"
            rules = [role["rules"] for path in paths for role in self.call("GET", path + selector)["items"]]
            return [self.call("GET", "/apis/apps/v1/namespaces/first/deployments/conclave-operator")["spec"], rules]

        older = shutil.copytree(CHART, self.root / "older")
        values = yaml.safe_load((older / "values.yaml").read_text())
        del values["joinPolicy"]
        (older / "values.yaml").write_text(yaml.safe_dump(values))
        self.run_helm("install", "conclave", str(older), SETTINGS)
        before = operator_and_permissions()

        self.run_helm("upgrade", "conclave", str(CHART), "--reuse-values")
        self.assertEqual(self.call("GET", self.policies)["items"], [])

        self.run_helm("upgrade", "conclave", str(CHART), "--reuse-values", ENABLE)
        self.assertEqual(operator_and_permissions(), before)
        self.until("the policy applies", lambda: self.joins("orders.shop"))

    def both_examples_give_the_same_pod(self) -> None:
        short = self.admit(example("web.yaml"))
        long = self.admit(example("web-without-policy.yaml"))
        self.assertEqual(short["spec"], long["spec"])
        self.assertEqual(short["metadata"]["annotations"], long["metadata"]["annotations"])

    def an_unlabelled_pod_is_untouched(self) -> None:
        spec = self.admit({**pod(), "metadata": {}})["spec"]
        self.assertFalse({"initContainers", "volumes"} & spec.keys())
        self.assertFalse({"env", "volumeMounts"} & spec["containers"][0].keys())

    def a_wrong_label_is_refused_with_the_right_form(self) -> None:
        for label in ["", "true", "orders.shop.svc", "Orders.shop", "orders_shop"]:
            with self.assertRaisesRegex(HTTPException, "no such key: the label conclave.dev/join must be CLUSTER.NAME"):
                self.admit(pod(label))

    def the_pods_own_settings_stay(self) -> None:
        env = [{"name": "URL", "value": "http://$(POD_IP)"}, {"name": "CONCLAVECTL_ENDPOINTS", "value": "own:2379"}]
        mount = {"name": "own", "mountPath": "/run/conclave/"}
        volumes = [{"name": "own", "emptyDir": {}}, {"name": "conclave-tools", "emptyDir": {"medium": "Memory"}}]
        containers = [container("app", env=env, volumeMounts=[mount]), container("second")]
        spec = self.admit(pod(containers=containers, initContainers=[container("migrate")], volumes=volumes))["spec"]

        [app, second] = spec["containers"]
        self.assertEqual(names(app["env"][:5]), [name for name in VARIABLES if name != "CONCLAVECTL_ENDPOINTS"])
        self.assertEqual(app["env"][5:], env)
        self.assertEqual(app["volumeMounts"], [mount, {"name": "conclave-tools", "mountPath": "/conclave"}])
        self.assertEqual(spec["volumes"][:2], volumes)
        self.assertEqual(names(spec["volumes"][2:]), ["conclave-login"])
        self.assertEqual(names(spec["initContainers"]), ["conclave-tools", "migrate"])
        for other in [second, spec["initContainers"][1]]:
            self.assertEqual(names(other["env"]), VARIABLES)
            self.assertEqual(names(other["volumeMounts"]), ["conclave-tools", "conclave-login"])

    def the_host_is_the_pods_address_unless_it_has_its_own(self) -> None:
        def hosts(*env: Manifest) -> list[Manifest]:
            [joined] = self.admit(pod(containers=[container("app", env=env)]))["spec"]["containers"]
            return [variable for variable in joined["env"] if variable["name"] == HOST]

        [added] = hosts({"name": "POD_IP", "value": "own"})
        self.assertEqual(added["valueFrom"]["fieldRef"]["fieldPath"], "status.podIP")
        own = {"name": HOST, "value": "$(POD_IP).example.com"}
        self.assertEqual(hosts(own), [own])

    def another_login_gets_no_token(self) -> None:
        for login in ["CONCLAVECTL_USER", "CONCLAVECTL_CERT"]:
            app = container("app", env=[{"name": login, "valueFrom": {"secretKeyRef": {"name": "a", "key": "b"}}}])
            [joined] = self.admit(pod(containers=[app]))["spec"]["containers"]
            self.assertEqual(names(joined["env"]), [*VARIABLES[:-1], login])

    def a_restricted_pod_stays_restricted(self) -> None:
        with self.assertRaisesRegex(HTTPException, "violates PodSecurity"):
            self.admit(pod(), "restricted")

        # The standard allows these settings on the Pod, as in the example, or on each container.
        on_container = example("web.yaml")
        on_container["spec"]["containers"][0]["securityContext"] |= on_container["spec"].pop("securityContext")
        for template in [example("web.yaml"), on_container]:
            self.assertEqual(names(self.admit(template, "restricted")["spec"]["initContainers"]), ["conclave-tools"])

    def a_root_pod_can_start(self) -> None:
        [tools] = self.admit(pod(securityContext={"runAsUser": 0}))["spec"]["initContainers"]
        self.assertFalse(tools["securityContext"]["runAsNonRoot"])

    def the_qos_class_stays(self) -> None:
        limited = container("app", resources={"limits": {"cpu": "250m", "memory": "1Gi"}})
        self.assertEqual(self.admit(pod(containers=[limited]))["status"]["qosClass"], "Guaranteed")
        self.assertEqual(self.admit(pod())["status"]["qosClass"], "BestEffort")

    def the_tools_do_not_pin_the_node(self) -> None:
        for own, expected in [
            ({"owner": "shop"}, "conclave-tools"),
            ({EVICTABLE: "cache"}, "cache,conclave-tools"),
            ({EVICTABLE: "conclave-tools,cache"}, "conclave-tools,cache"),
        ]:
            template = pod()
            template["metadata"]["annotations"] = own
            self.assertEqual(self.admit(template)["metadata"]["annotations"], own | {EVICTABLE: expected})

    def a_large_pod_joins(self) -> None:
        """The API server limits the cost of each expression."""
        env = [{"name": f"SETTING_{number}", "value": "on"} for number in range(300)]
        containers = [container(f"app-{number}", env=env) for number in range(10)]
        for joined in self.admit(pod(containers=containers))["spec"]["containers"]:
            self.assertEqual(joined["env"][len(VARIABLES) :], env)

    def a_joined_pod_can_be_created_again(self) -> None:
        template = pod(initContainers=[container("migrate")])
        joined = self.admit(template)["spec"]
        self.assertEqual(self.admit({**template, "spec": joined})["spec"], joined)

    def releases_of_one_name_coexist(self) -> None:
        joined = self.admit(pod())["spec"]
        self.enter_namespace("shop")
        self.run_helm("install", "conclave", str(CHART), SETTINGS, ENABLE, "--set=namespace=shop")
        self.assertEqual(len(self.call("GET", self.policies)["items"]), 2)
        self.assertEqual(self.admit(pod())["spec"], joined)

        self.run_helm("uninstall", "conclave", "--namespace=first")
        self.until("only the clusters of `shop` can be joined", lambda: not self.joins("orders.workshop"))
        self.assertEqual(self.admit(pod())["spec"], joined)


class Versions(unittest.TestCase):
    def render(self, *served: str) -> subprocess.CompletedProcess[str]:
        flags = [f"--api-versions={GROUP}/{version}/MutatingAdmissionPolicy" for version in served]
        command = [os.environ["HELM"], "template", str(CHART), ENABLE, "--show-only=templates/join-policy.yaml", *flags]
        return subprocess.run(command, capture_output=True, text=True, check=False)

    def test_the_newest_served_version_is_used(self) -> None:
        for served in [["v1alpha1"], ["v1beta1", "v1alpha1"], ["v1", "v1beta1"]]:
            manifests = yaml.safe_load_all(self.render(*served).stdout)
            self.assertEqual([manifest["apiVersion"] for manifest in manifests], [f"{GROUP}/{served[0]}"] * 2)

    def test_a_kubernetes_without_the_api_is_refused(self) -> None:
        self.assertIn("joinPolicy.enabled needs the MutatingAdmissionPolicy API", self.render().stderr)
