"""The sync's chart with the clusters of the other charts, and with each way to log in."""

from http.client import HTTPException

from operated import CLUSTER, RESOURCES
from pods import Manifest, Pod, render
from synced import IMPORT, PASSWORD, Kubernetes, Sync, Synced

AUDIENCE = "orders.example.com"
SUBJECT = "system:serviceaccount:shop:conclave-sync"
MACHINE = "10.1.0.1"
POD = "10.2.0.1"


class Installations(Synced):
    def test_the_pods_meet_the_restricted_standard(self) -> None:
        labels = {"pod-security.kubernetes.io/enforce": "restricted"}
        self.kubernetes.call(
            "PATCH", f"/api/v1/namespaces/{self.kubernetes.namespace}", {"metadata": {"labels": labels}}
        )
        conclave = {"endpoints": ["https://orders:2379"], "ca": {"configMap": "orders-ca"}}
        values = {"installation": "east", "conclave": conclave, "login": {"tokenAudience": AUDIENCE}}
        pod = self.kubernetes.install_sync(values)
        pod["metadata"]["name"] = "sync"

        self.kubernetes.call("POST", "pods?dryRun=All", pod)
        del pod["spec"]["securityContext"]
        with self.assertRaisesRegex(HTTPException, "violates PodSecurity"):
            self.kubernetes.call("POST", "pods?dryRun=All", pod)

    def test_other_namespaces_are_synced_only_on_request(self) -> None:
        self.start_member()
        self.add_user("east", imports=("web",))
        self.register("web", MACHINE)
        namespaces = []
        for _ in range(3):
            self.kubernetes.enter_new_namespace()
            self.kubernetes.create_service("web", {IMPORT: "web"})
            namespaces.append(self.kubernetes.namespace)
        [_, listed, own] = namespaces

        def importers() -> set[str]:
            slices = self.kubernetes.call("GET", "/apis/discovery.k8s.io/v1/endpointslices")["items"]
            return {one["metadata"]["namespace"] for one in slices} & set(namespaces)

        steps = [({}, {own}), ({"namespaces": [own, listed]}, {own, listed}), ({"allNamespaces": True}, {*namespaces})]
        for watch, expected in steps:
            sync = self.start_sync(watch=watch)
            self.until(f"{expected} import", lambda expected=expected: importers() >= expected)
            self.assert_stays(importers, expected, seconds=0.5)
            sync.stop()

    def test_each_login_works_with_the_operators_cluster(self) -> None:
        logins = {
            "token": {"tokenAudience": "orders.coordination.svc"},
            "certificate": {"certificateSecret": "orders-user-certificate"},
            "password": {"user": "password", "passwordSecret": {"name": "passwords", "key": "sync"}},
        }
        url = self.start_operators_cluster(list(logins))
        self.kubernetes.create_service("web", {IMPORT: "web"})
        self.kubernetes.export("shop", POD)

        # Each login is an installation, whose user may take only its own lock.
        for name, login in logins.items():
            ca = {} if name == "certificate" else {"configMap": "orders-ca"}
            values = {"installation": name, "conclave": {"endpoints": [url], "ca": ca}, "login": login}
            sync = Sync(self, name, self.kubernetes, values)
            sync.start()
            self.until_exported("shop", POD, installation=name)
            self.assertTrue(sync.passes("livenessProbe") and sync.passes("readinessProbe"))

            self.member.ctl("del", "web/", "--prefix")
            machine = f"10.1.0.{len(name)}"
            self.register("web", machine)
            self.until(f"{name} imports", lambda machine=machine: machine in self.kubernetes.imported("web"))
            sync.stop()

    def start_operators_cluster(self, users: list[str]) -> str:
        """Returns the cluster's URL, and mounts the files that its users need."""
        kubernetes = self.kubernetes
        kubernetes.enter_namespace("coordination")
        metadata = {"name": "passwords", "labels": {"conclave.dev/cluster": "orders"}}
        kubernetes.call("POST", "secrets", {"metadata": metadata, "stringData": {"sync": PASSWORD}})
        kubernetes.run_operator({"delivery": {"enabled": True}})

        def grants(user: str) -> list[Manifest]:
            return [{"access": "ReadWrite", "prefix": f"{name}/"} for name in [f"conclave-sync/{user}", "shop", "web"]]

        values = {
            "replicas": 1,
            "auth": "Enabled",
            "tls": {"clientCertificates": "Optional", "hosts": [kubernetes.address("member")]},
            "update": {"minReadySeconds": 0},
            "users": {user: grants(user) for user in users},
            "passwordSecrets": {"password": {"name": "passwords", "key": "sync"}},
            "serviceAccounts": {"token": [{"namespace": "coordination", "name": "token-conclave-sync"}]},
        }
        kubernetes.release("orders", "conclave-cluster", values)
        kubernetes.has_cluster = True
        for path in [CLUSTER, *(f"{RESOURCES}/conclaveusers/{user}" for user in users)]:
            kubernetes.until_reported(path, "True ")
        kubernetes.until("the CA is delivered", lambda: kubernetes.find("configmaps/orders-ca"))

        for path in ["configmaps/orders-ca", "secrets/orders-user-certificate", "secrets/passwords"]:
            name = path.split("/")[1]
            kubernetes.mount(kubernetes.call("GET", path), name)
            (self.root / name).symlink_to(kubernetes.directory(name))

        url = f"https://{kubernetes.address('member')}:2379"
        files = self.root / "orders-user-certificate"
        settings = {"ENDPOINTS": url, "CACERT": files / "ca.crt", "CERT": files / "tls.crt", "KEY": files / "tls.key"}
        variables = [{"name": f"CONCLAVECTL_{name}", "value": str(value)} for name, value in settings.items()]
        self.member = Pod(self, "client", {"containers": [{"env": variables}]})
        return url

    def test_two_kubernetes_clusters_with_one_issuer_name_export_one_service(self) -> None:
        east = self.kubernetes
        west = Kubernetes.start(self.addCleanup)
        for kubernetes in [east, west]:
            kubernetes.enter_namespace("shop")
            kubernetes.export("shop", POD)
        self.start_chart_member([self.issuer_flag(east), self.issuer_flag(west) + ",name=west"])

        # Both tokens have the same issuer and subject, and each user may take only its own lock.
        for name, kubernetes, issuer in [("east", east, east.issuer), ("west", west, "west")]:
            self.add_user(name, exports=("shop",))
            self.member.ctl("user", "bind", name, f"--issuer={issuer}", f"--subject={SUBJECT}")
            values = {
                "installation": name,
                "conclave": {
                    "endpoints": [f"https://{self.member.address}:2379"],
                    "ca": {"secret": "shop-conclave-tls"},
                },
                "login": {"tokenAudience": AUDIENCE},
                "serviceAccount": {"name": "conclave-sync"},
            }
            Sync(self, name, kubernetes, values).start()
            self.until_exported("shop", POD, installation=name)

        west.set_endpoints("shop")
        self.until_exported("shop", installation="west")
        self.assertEqual(self.exported("shop", "east"), [POD])

    def issuer_flag(self, kubernetes: Kubernetes) -> str:
        """Any ServiceAccount may read the keys of its API server."""
        kubernetes.call("POST", "serviceaccounts", {"metadata": {"name": "keys"}})
        token = kubernetes.root / "keys-token"
        token.write_text(kubernetes.token(kubernetes.namespace, "keys"))
        source = f"kubernetes=https://{kubernetes.host}:6443,ca={kubernetes.authority},token={token}"
        return f"--oidc-issuer={source},audience={AUDIENCE}"

    def start_chart_member(self, flags: list[str]) -> None:
        values = {
            "replicas": 1,
            "auth": {"rootPassword": PASSWORD},
            "tls": {"issuerRef": {"name": "authority"}},
            "server": {"extraArgs": ["--bcrypt-cost=4", *flags]},
        }
        manifests = render(values)
        [self.member] = self.install(manifests)
        self.issue_rendered_certificate(manifests)
        self.run_until_ready([self.member])
