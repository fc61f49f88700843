"""What the sync does after failures, restarts and mistakes."""

import base64
import json
import re
import secrets
import shutil
import time

from link import Link
from pods import Pod
from synced import EXPORT, IMPORT, PASSWORD, PORT, Sync, Synced, endpoint

MACHINES = ("10.1.0.1", "10.1.0.2")
PODS = ("10.2.0.1", "10.2.0.2")
NEW_MACHINE = "10.1.0.3"
NEW_POD = "10.2.0.3"
SHORTEST_TTL_SECONDS = 10
RENEWAL = "conclave_sync_last_renewal_timestamp_seconds"


class Cases(Synced):
    """The Service `web` imports two machines, and the Service `shop` exports two Pods."""

    def setUp(self) -> None:
        super().setUp()
        self.start_member()
        self.add_user("east", exports=("shop",), imports=("web",))
        self.register("web", *MACHINES)
        self.kubernetes.create_service("web", {IMPORT: "web"})
        self.kubernetes.export("shop", *PODS)

    def start_and_wait(self, **values: object) -> Sync:
        sync = self.start_sync("sync", "east", **values)
        self.until_imported("web", *MACHINES)
        self.until_exported("shop", *PODS)
        return sync

    def assert_both_directions_work(self) -> None:
        self.register("web", NEW_MACHINE)
        self.kubernetes.set_endpoints("shop", *map(endpoint, (*PODS, NEW_POD)))
        self.until_imported("web", *MACHINES, NEW_MACHINE)
        self.until_exported("shop", *PODS, NEW_POD)

    def written(self) -> object:
        return self.kubernetes.slice_versions("web"), self.records("shop")

    def until_writes(self, sync: Sync, **expected: int) -> None:
        """A sync counts a write when it gets the response, which may be after the test has seen the result."""
        self.until(f"the writes are {expected}", lambda: {side: sync.writes(side) for side in expected} == expected)

    def test_a_new_leader_and_a_restart_write_nothing(self) -> None:
        leader = self.start_and_wait()
        before = self.written()
        standby = self.start_sync("standby")
        self.until("the standby is ready", lambda: standby.passes("readinessProbe"))
        self.assertFalse(standby.leads())

        leader.stop()
        self.until("the standby renews the exports", lambda: standby.metric(RENEWAL))
        self.assert_stays(self.written, before, seconds=1)

        standby.stop()
        leader.start()
        self.until("the restarted sync renews the exports", lambda: leader.metric(RENEWAL))
        self.assert_stays(self.written, before, seconds=1)
        self.assert_both_directions_work()
        self.until_writes(leader, kubernetes=1, conclave=1)

    def test_a_leader_that_has_lost_its_lock_writes_nothing(self) -> None:
        link = Link(self.member.address, 2379)
        self.addCleanup(link.close)
        leader = self.start_and_wait(conclave={"endpoints": [f"http://{link.address}"]})
        self.until_writes(leader, kubernetes=1, conclave=2)
        standby = self.start_sync("standby")
        lock = "conclave-sync/east/leaders"
        self.until("both want the lock", lambda: len(self.records(lock)) == 2)
        entries = self.records(lock)

        # As after a pause, the leader sees its successor's slice before it hears from Conclave.
        link.open.clear()
        self.member.ctl("del", "--prefix", "conclave-sync/east/lock/")
        self.member.ctl("del", min(entries, key=lambda key: entries[key]["create_revision"]))
        self.assert_both_directions_work()
        before = self.written()
        self.assert_stays(self.written, before, seconds=1)

        link.open.set()
        self.until("the former leader stands by", lambda: len(self.records(lock)) == 2)
        self.assertEqual((leader.leads(), standby.leads()), (False, True))
        self.assertEqual((leader.writes("kubernetes"), leader.writes("conclave")), (1, 2))
        self.assertEqual(self.written(), before)

    def test_an_import_follows_each_kind_of_instance_and_repairs_its_slices(self) -> None:
        self.start_and_wait()
        for key, address, metadata in [
            ("draining", "10.1.1.1:80", {"weight": 0}),
            ("unhealthy", "10.1.1.2:80", {"healthy": False}),
            ("admin/nested", "10.1.1.3:80", None),
            ("https://10.1.1.4", "https://10.1.1.4", None),
            ("six", "[2001:db8::1]:80", None),
        ]:
            self.member.ctl("put", f"web/{key}", json.dumps({"Op": 0, "Addr": address, "Metadata": metadata}))
        self.member.ctl("service", "register", "web", f"10.1.1.5:{PORT}", "--detach")
        expected = (*MACHINES, "10.1.1.4", "10.1.1.5", "2001:db8::1")
        self.until_imported("web", *expected)

        first, second, _ = self.kubernetes.slice_versions("web")
        self.kubernetes.call("DELETE", f"{self.kubernetes.slices_path}/{first}")
        self.kubernetes.set_endpoints(second)
        self.until_imported("web", *expected)

        def ports() -> list[tuple[str, int]]:
            slices = self.kubernetes.imported_slices("web")
            return sorted((port["name"], port["port"]) for one in slices for port in one["ports"])

        self.kubernetes.call("PATCH", "services/web", {"spec": {"ports": [{"name": "api", "port": 80}]}})
        self.until("the port is renamed", lambda: ports() == [("api", 80), ("api", 443), ("api", PORT)])

        # A removal that the sync sees happen does not wait for instances to register again.
        self.deregister("web", MACHINES[0])
        self.register("web", NEW_MACHINE)
        self.until("the later change is imported", lambda: NEW_MACHINE in self.kubernetes.imported("web"))
        self.assertEqual(self.kubernetes.imported("web"), sorted([*expected[1:], NEW_MACHINE]))

    def test_services_share_a_name_through_a_new_ttl_and_an_unreadable_namespace(self) -> None:
        self.kubernetes.create_service("canary", {EXPORT: "shop"})
        self.kubernetes.create_pods_slice("canary", "canary", PODS[0], NEW_POD)
        sync = self.start_sync()
        self.until_exported("shop", *PODS, NEW_POD)
        before = self.records("shop")
        sync.stop()

        sync = Sync(self, "longer", self.kubernetes, self.values() | {"exportTtlSeconds": 3600})
        sync.spec["containers"][0]["args"].append("--namespace=forbidden")
        sync.start()
        old_leases = {entry["lease"] for entry in before.values()}
        self.until(
            "the records move", lambda: all(one["lease"] not in old_leases for one in self.records("shop").values())
        )
        self.until("the namespace counts", lambda: sync.metric("conclave_sync_failing_services") == 1)
        created = [
            {key: one["create_revision"] for key, one in each.items()} for each in (before, self.records("shop"))
        ]
        self.assertEqual(created[0], created[1])

        self.kubernetes.annotate("canary", EXPORT, None)
        self.until_exported("shop", *PODS)
        self.kubernetes.annotate("shop", EXPORT, "web")
        self.until_exported("shop")
        self.until_warned("shop", "PermissionDenied", "web/")

    def test_records_outlast_their_ttl_while_the_api_server_is_down(self) -> None:
        sync = self.start_and_wait(exportTtlSeconds=SHORTEST_TTL_SECONDS)
        before = self.records("shop")

        self.kubernetes.api_server.kill()
        try:
            # A sync that starts now has listed nothing, and must still renew the lease.
            sync.stop()
            sync.start()
            self.assert_stays(lambda: self.records("shop"), before, seconds=SHORTEST_TTL_SECONDS + 2)
            self.assertTrue(sync.passes("livenessProbe"))
        finally:
            self.kubernetes.start_api_server()
        self.assert_both_directions_work()

    def test_slices_stay_while_conclave_is_down_or_refuses_the_login(self) -> None:
        sync = self.start_and_wait()
        before = self.kubernetes.slice_versions("web")

        self.member.kill()
        self.assert_stays(lambda: self.kubernetes.slice_versions("web"), before, seconds=2)
        self.assertTrue(sync.passes("livenessProbe") and sync.passes("readinessProbe"))
        self.resume_member()

        sync.stop()
        (self.directory("sync-password") / "password").write_text("wrong")
        sync.start()
        self.until("the log names the cause", lambda: "password" in sync.log.read_text())
        self.assert_stays(lambda: self.kubernetes.slice_versions("web"), before, seconds=1)
        self.assertEqual((sync.passes("livenessProbe"), sync.passes("readinessProbe")), (True, False))

        (self.directory("sync-password") / "password").write_text(PASSWORD)
        self.assert_both_directions_work()
        self.assertTrue(sync.passes("readinessProbe"))

    def test_a_sync_without_a_login_is_unready_while_one_is_needed(self) -> None:
        self.member.ctl("auth", "disable")
        sync = self.start_sync(login={})
        self.until("the sync leads", sync.leads)

        self.member.ctl("auth", "enable")
        self.until("the sync is not ready", lambda: not sync.passes("readinessProbe"))
        self.member.ctl("auth", "disable")
        self.until("the sync is ready again", lambda: sync.passes("readinessProbe"))

    def replace_data(self, snapshot: str = "") -> None:
        self.member.kill()
        shutil.rmtree(self.root / "data")
        if snapshot:
            self.member.ctl("snapshot", "restore", snapshot, f"--data-dir={self.root / 'data'}")
        self.resume_member()

    def test_exports_return_and_imports_wait_when_conclave_is_restored_or_empty(self) -> None:
        snapshot = str(self.root / "snapshot")
        self.deregister("web", MACHINES[1])
        self.member.ctl("snapshot", "save", snapshot)
        self.register("web", MACHINES[1])
        self.start_and_wait()
        before = self.kubernetes.slice_versions("web")

        self.replace_data(snapshot)
        self.until_exported("shop", *PODS)
        self.assert_stays(lambda: self.kubernetes.slice_versions("web"), before, seconds=1)
        self.register("web", MACHINES[1])

        self.replace_data()
        self.until_exported("shop", *PODS)
        self.assert_stays(lambda: self.kubernetes.slice_versions("web"), before, seconds=1)
        self.register("web", MACHINES[0])
        self.until_imported("web", MACHINES[0])

    def test_records_expire_once_the_sync_has_been_gone_for_their_ttl(self) -> None:
        sync = self.start_and_wait(exportTtlSeconds=SHORTEST_TTL_SECONDS)
        self.assertEqual(sync.metric("conclave_sync_export_ttl_seconds"), SHORTEST_TTL_SECONDS)

        killed = time.monotonic()
        sync.kill()
        self.until("a record expires", lambda: self.exported("shop") != list(PODS))
        self.assertGreater(time.monotonic() - killed, SHORTEST_TTL_SECONDS / 2)
        self.until_exported("shop")
        self.assertEqual(self.kubernetes.imported("web"), list(MACHINES))

    def test_installations_export_one_name_and_those_with_one_name_do_not_fight(self) -> None:
        sync = self.start_and_wait()
        before = self.records("shop")

        # This installation's name starts with the other's, and one of its Pods has the same address.
        self.add_user("east-2", exports=("shop",))
        self.kubernetes.enter_new_namespace()
        self.kubernetes.export("shop", PODS[0], NEW_POD)
        self.start_sync("second", "east-2")
        self.until_exported("shop", PODS[0], NEW_POD, installation="east-2")
        both = self.records("shop")
        self.assertEqual({key: both.get(key) for key in before}, before)

        self.kubernetes.enter_new_namespace()
        self.kubernetes.export("shop", "10.3.0.1")
        namesake = self.start_sync("namesake")
        self.until_warned("shop", "ExportFailed", "name east is in use")
        sync.stop()
        self.until("the name lock is free", lambda: not self.records("conclave-sync/east/lock"))
        self.assert_stays(lambda: self.records("conclave-sync/east/lock"), {}, seconds=2)
        sync.start()
        self.until("the first sync leads again", sync.leads)
        self.assertEqual(self.records("shop"), both)

        # The log and the manual give this way to replace an installation.
        sync.stop()
        self.member.ctl("del", "--prefix", "conclave-sync/east/exports/")
        expected = (both.keys() - before.keys()) | {f"shop/east-10.3.0.1:{PORT}"}
        self.until("the namesake takes over", lambda: self.records("shop").keys() == expected)
        self.assertTrue(namesake.passes("readinessProbe"))

    def test_a_second_port_removes_no_healthy_endpoint(self) -> None:
        kubernetes = self.kubernetes

        def set_ports(*names: str) -> None:
            ports = [{"name": name, "port": 80 + index} for index, name in enumerate(names)]
            for service in ["web", "shop"]:
                kubernetes.call("PATCH", f"services/{service}", {"spec": {"ports": ports}})
            kubernetes.call("PATCH", f"{kubernetes.slices_path}/shop", {"ports": [{"name": names[0], "port": PORT}]})

        # Kubernetes makes the first port take a name when the second is added.
        set_ports("")
        sync = self.start_and_wait(exportTtlSeconds=SHORTEST_TTL_SECONDS)
        set_ports("http", "metrics")
        for service in ["web", "shop"]:
            self.until_warned(service, "InvalidAnnotation", "several ports")
        self.assert_both_directions_work()
        self.assertEqual([one["ports"][0]["name"] for one in kubernetes.imported_slices("web")], ["http"])
        self.until_writes(sync, conclave=3)

        sync.stop()
        kubernetes.set_endpoints("shop", *map(endpoint, PODS))
        sync.start()
        self.until_exported("shop", *PODS)
        self.assert_stays(lambda: self.exported("shop"), list(PODS), seconds=SHORTEST_TTL_SECONDS + 1)
        kubernetes.set_endpoints("shop", endpoint(PODS[0]), endpoint(PODS[1], ready=False))
        self.until_exported("shop", PODS[0])
        self.assertEqual(kubernetes.imported("web"), [*MACHINES, NEW_MACHINE])

        kubernetes.annotate("shop", "conclave.dev/port", "http")
        kubernetes.set_endpoints("shop", *map(endpoint, PODS))
        self.until_exported("shop", *PODS)

    def test_a_load_balancer_stays_exported_after_a_mistake_and_never_imports_itself(self) -> None:
        self.kubernetes.annotate("shop", "conclave.dev/export-address", "load-balancer")
        self.kubernetes.call("PATCH", "services/shop", {"spec": {"type": "LoadBalancer"}})
        status = {"loadBalancer": {"ingress": [{"ip": "10.4.0.1"}, {"ip": "10.4.0.2"}]}}
        self.kubernetes.call("PATCH", "services/shop/status", {"status": status})
        sync = self.start_sync()
        self.until_exported("shop", "10.4.0.1:80", "10.4.0.2:80")

        self.kubernetes.annotate("shop", IMPORT, "shop")
        self.until_warned("shop", "InvalidAnnotation", "circle")
        status["loadBalancer"]["ingress"].pop()
        self.kubernetes.call("PATCH", "services/shop/status", {"status": status})
        self.until_exported("shop", "10.4.0.1:80")
        sync.stop()
        sync.start()
        self.until("both directions fail", lambda: sync.metric("conclave_sync_failing_services") == 2)
        self.assert_stays(lambda: (self.exported("shop"), self.kubernetes.imported("shop")), (["10.4.0.1:80"], []), 0.5)
        self.kubernetes.set_endpoints("shop")
        self.until_exported("shop")

    def test_renaming_a_port_keeps_the_records_of_ready_pods(self) -> None:
        sync = self.start_and_wait()
        self.kubernetes.call("PATCH", "services/shop", {"spec": {"ports": [{"name": "api", "port": 80}]}})
        self.assert_stays(lambda: self.exported("shop"), list(PODS), seconds=0.5)
        self.kubernetes.set_endpoints("shop", endpoint(PODS[0]))
        self.until_exported("shop", PODS[0])

        renamed = {"ports": [{"name": "api", "port": PORT}], "endpoints": [endpoint(PODS[0]), endpoint(NEW_POD)]}
        self.kubernetes.call("PATCH", f"{self.kubernetes.slices_path}/shop", renamed)
        self.until_exported("shop", PODS[0], NEW_POD)
        self.until_writes(sync, conclave=4)

    def test_an_event_says_how_to_remove_what_a_selector_left_behind(self) -> None:
        self.kubernetes.create_service("former", {IMPORT: "web"}, selector={"app": "web"})
        self.kubernetes.create_pods_slice("former", "former", MACHINES[0], NEW_POD)
        self.start_and_wait()
        self.until_imported("former", MACHINES[1])
        self.assertEqual(self.kubernetes.warnings("former", "LeftoverEndpoints"), "")

        self.kubernetes.call("PATCH", "services/former", {"spec": {"selector": None}})
        self.until_warned("former", "LeftoverEndpoints", "delete endpoints former")
        [selector] = re.findall(r"-l (\S+)`", self.kubernetes.warnings("former", "LeftoverEndpoints"))
        deleted = self.kubernetes.call("DELETE", f"{self.kubernetes.slices_path}?labelSelector={selector}")
        self.assertEqual([one["metadata"]["name"] for one in deleted["items"]], ["former"])
        self.until_imported("former", *MACHINES)

    def test_a_service_with_both_annotations_reaches_its_own_pods_once(self) -> None:
        self.register("shop", MACHINES[0])
        self.kubernetes.annotate("shop", IMPORT, "shop")
        self.start_and_wait()

        self.register("shop", MACHINES[1])
        self.until_imported("shop", *MACHINES)
        self.assert_stays(lambda: self.exported("shop"), list(PODS), seconds=1)

        for machine in MACHINES:
            self.deregister("shop", machine)
        self.until_imported("shop")
        self.assertEqual(self.exported("shop"), list(PODS))

    def test_unready_and_terminating_pods_are_withdrawn(self) -> None:
        self.start_and_wait()
        entry = self.records("shop")[f"shop/east-{PODS[0]}:8080"]
        self.assertIsNone(json.loads(base64.b64decode(entry["value"]))["Metadata"])

        self.kubernetes.set_endpoints("shop", endpoint(PODS[0], ready=False, serving=False), endpoint(PODS[1]))
        self.until_exported("shop", PODS[1])
        self.kubernetes.set_endpoints("shop", endpoint(PODS[0]), endpoint(PODS[1], ready=False, terminating=True))
        self.until_exported("shop", PODS[0])
        # With publishNotReadyAddresses, Kubernetes calls even a terminating Pod ready.
        self.kubernetes.set_endpoints("shop", endpoint(PODS[0], terminating=True))
        self.until_exported("shop")

    def test_addresses_that_kubernetes_rejects_are_left_out(self) -> None:
        self.register("web", "db.example.com", "127.0.0.1", "169.254.0.9", "0.0.0.0", "[::1]", "[fe80::1]")
        self.start_and_wait()
        self.until("an Event names an instance", lambda: ":8080" in self.kubernetes.warnings("web", "InstanceSkipped"))
        self.assert_both_directions_work()

    def test_a_mistake_or_a_missing_permission_affects_only_its_service(self) -> None:
        self.kubernetes.create_service("misnamed", {IMPORT: ""})
        self.kubernetes.create_service("portless", {EXPORT: "shop", "conclave.dev/port": "grpc"})
        self.kubernetes.create_service("unreadable", {IMPORT: "payroll"})
        self.kubernetes.export("billing", NEW_POD)
        sync = self.start_and_wait(exportTtlSeconds=SHORTEST_TTL_SECONDS)
        self.until_warned("misnamed", "InvalidAnnotation", IMPORT)
        self.until_warned("portless", "InvalidAnnotation", "grpc")
        self.until_warned("unreadable", "PermissionDenied", "payroll/")
        self.until_warned("billing", "PermissionDenied", "billing/")
        self.until("the metric counts them", lambda: sync.metric("conclave_sync_failing_services") == 4)

        self.grant("east", "readwrite", "billing")
        self.until_exported("billing", NEW_POD)

        # A renewal needs permission for every key on the lease.
        self.member.ctl("role", "revoke-permission", "east", "--prefix", "billing/")
        self.until("the metric counts it again", lambda: sync.metric("conclave_sync_failing_services") == 4)
        self.until("the oldest renewal shows", lambda: time.time() - sync.metric(RENEWAL) > SHORTEST_TTL_SECONDS / 2)
        self.assert_stays(lambda: self.exported("shop"), list(PODS), seconds=SHORTEST_TTL_SECONDS - 1)
        self.until_exported("billing")
        self.until("an expired export does not", lambda: time.time() - sync.metric(RENEWAL) < SHORTEST_TTL_SECONDS / 2)
        self.assert_both_directions_work()

    def test_removing_an_annotation_or_a_service_removes_what_the_sync_wrote(self) -> None:
        # Kubernetes itself deletes the slices of a deleted Service.
        collector = [str(self.kubernetes.programs / "kube-controller-manager"), "--controllers=garbagecollector"]
        flags = [f"--kubeconfig={self.kubernetes.root / 'kubeconfig'}", "--leader-elect=false", "--secure-port=0"]
        Pod(self, "garbage-collector", {"containers": [{"command": collector, "args": flags}]}).start()
        self.register("shop", NEW_MACHINE)
        sync = self.start_and_wait()

        def remove_annotations() -> None:
            self.kubernetes.annotate("web", IMPORT, None)
            self.kubernetes.annotate("shop", EXPORT, None)

        def delete_services() -> None:
            self.kubernetes.call("DELETE", "services/web")
            self.kubernetes.call("DELETE", "services/shop")

        for remove in [remove_annotations, delete_services]:
            for is_down in [False, True]:
                if is_down:
                    sync.stop()
                remove()
                if is_down:
                    sync.start()
                self.until("the slices are gone", lambda: not self.kubernetes.imported_slices())
                self.until(
                    "only the machine is left", lambda: list(self.records("shop")) == [f"shop/{NEW_MACHINE}:8080"]
                )

                if remove is remove_annotations:
                    delete_services()
                self.kubernetes.create_service("web", {IMPORT: "web"})
                self.kubernetes.create_service("shop", {EXPORT: "shop"}, selector={"app": "shop"})
                self.until_imported("web", *MACHINES)
                self.until_exported("shop", *PODS)

    def test_removals_continue_and_additions_are_retried_when_there_is_no_space(self) -> None:
        sync = self.start_and_wait(exportTtlSeconds=SHORTEST_TTL_SECONDS)

        self.member.ctl("quota", "set", "shop/", "--keys=1")
        self.kubernetes.set_endpoints("shop", endpoint(PODS[0]), endpoint(NEW_POD))
        self.until_warned("shop", "ExportFailed", "quota")
        self.until_exported("shop", PODS[0])
        self.member.ctl("quota", "set", "shop/", "--keys=10")
        self.until_exported("shop", PODS[0], NEW_POD)

        self.member.ctl("quota", "storage", "1MiB", "--force")
        self.until(
            "the store is full", lambda: self.member.try_ctl("put", "filler", secrets.token_hex(50_000)).returncode
        )
        self.until("the alarm is raised", lambda: "NOSPACE" in self.member.ctl("alarm", "list"))
        self.kubernetes.set_endpoints("shop", *map(endpoint, PODS))
        self.deregister("web", MACHINES[1])
        self.until_exported("shop", PODS[0])
        self.until_imported("web", MACHINES[0])

        # A new process cannot get the lock now, and must still renew the lease.
        sync.stop()
        sync.start()
        self.assert_stays(lambda: self.exported("shop"), [PODS[0]], seconds=SHORTEST_TTL_SECONDS + 2)

        self.member.ctl("quota", "storage", "1GiB")
        self.member.ctl("alarm", "disarm")
        self.until_exported("shop", *PODS)
