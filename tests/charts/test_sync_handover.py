"""Which Pod of the sync works: without the API server, beside a namesake, and beside the previous release."""

import json
import os
import shutil
import subprocess
import unittest

from link import Link
from pods import ROOT, Manifest, first, render
from synced import IMPORT, Sync, Synced

CHART = ROOT / "charts/conclave-sync"
ENDPOINTS = {"conclave": {"endpoints": ["http://conclave:2379"]}}
FIRST, SECOND = "10.1.0.1", "10.1.0.2"
POD = "10.2.0.1"


def installation(deployment: Manifest) -> str:
    arguments = deployment["spec"]["template"]["spec"]["containers"][0]["args"]
    return str(next(one for one in arguments if one.startswith("--installation=")).removeprefix("--installation="))


class Rendering(unittest.TestCase):
    def test_the_default_name_has_the_namespace_and_the_release(self) -> None:
        self.assertEqual(installation(first(render(ENDPOINTS, CHART), "Deployment")), "shop-shop")

    def test_the_token_outlasts_four_hours_without_the_api_server(self) -> None:
        deployment = first(render(ENDPOINTS | {"login": {"tokenAudience": "orders"}}, CHART), "Deployment")
        [source] = deployment["spec"]["template"]["spec"]["volumes"][0]["projected"]["sources"]
        hours = source["serviceAccountToken"]["expirationSeconds"] / 3600

        # The kubelet renews a token when a fifth of its lifetime is left. Members accept 25 hours by default.
        self.assertGreater(hours / 5, 4)
        self.assertLessEqual(hours, 25)


class Handovers(Synced):
    """The Service `web` imports one machine."""

    def setUp(self) -> None:
        super().setUp()
        # A sync that resigns waits only 2 s for its next session, which a busy disk could exceed.
        self.start_member("--unsafe-no-fsync")
        self.add_user("east", exports=("shop",), imports=("web",))
        self.register("web", FIRST)
        self.kubernetes.create_service("web", {IMPORT: "web"})

    def start_behind_link(self, name: str) -> tuple[Sync, Link]:
        link = Link(self.kubernetes.host, 6443)
        self.addCleanup(link.close)
        sync = Sync(self, name, self.kubernetes, self.values() | {"exportTtlSeconds": 10})
        kubeconfig = self.directory(f"credentials-{name}") / "kubeconfig"
        config = json.loads(kubeconfig.read_text())
        config["clusters"][0]["cluster"]["server"] = f"https://{link.address}"
        kubeconfig.write_text(json.dumps(config))
        sync.start()
        self.until(f"{name} is ready", lambda: sync.passes("readinessProbe"))
        return sync, link

    def test_syncs_without_the_api_server_resign_and_keep_everything_until_one_reaches_it(self) -> None:
        self.kubernetes.export("shop", POD)
        leader, leaders_link = self.start_behind_link("leader")
        self.until_imported("web", FIRST)
        self.until_exported("shop", POD)
        standby, standbys_link = self.start_behind_link("standby")
        before = self.kubernetes.slice_versions("web"), self.records("shop")

        leaders_link.open.clear()
        standbys_link.open.clear()
        self.until("both leave the queue", lambda: not self.records("conclave-sync/east/leaders"))
        self.assert_stays(lambda: (self.kubernetes.slice_versions("web"), self.records("shop")), before, seconds=11)
        self.assertTrue(leader.passes("livenessProbe"))

        # Conclave was there all the time, so a departed instance gets no time to return.
        self.deregister("web", FIRST)
        self.register("web", SECOND)
        standbys_link.open.set()
        self.until("the new instance is imported", lambda: SECOND in self.kubernetes.imported("web"))
        self.assertEqual(self.kubernetes.imported("web"), [SECOND])
        self.assertEqual((leader.leads(), standby.leads()), (False, True))

        leaders_link.open.set()
        standby.stop()
        self.until("the former leader leads again", leader.leads)

    def test_a_namesake_that_has_the_lock_stops_no_import(self) -> None:
        namesake = self.start_sync("namesake")
        self.until_imported("web", FIRST)

        self.kubernetes.enter_new_namespace()
        self.kubernetes.create_service("web", {IMPORT: "web"})
        self.kubernetes.export("shop", POD)
        self.start_sync()
        self.until_imported("web", FIRST)
        self.until_warned("shop", "ExportFailed", "name east is in use")
        self.assertEqual(self.exported("shop"), [])

        namesake.stop()
        self.until_exported("shop", POD)

    def test_a_restore_frees_the_name_until_a_sync_exports_again(self) -> None:
        lost = self.start_sync("lost")
        self.kubernetes.export("shop", POD)
        self.until_exported("shop", POD)
        lost.stop()

        snapshot, data = str(self.root / "snapshot"), self.root / "data"
        self.member.ctl("snapshot", "save", snapshot)
        self.member.stop()
        shutil.rmtree(data)
        self.member.ctl("snapshot", "restore", snapshot, f"--data-dir={data}")
        self.resume_member()
        restored = self.records("conclave-sync/east/exports")

        self.kubernetes.enter_new_namespace()
        self.kubernetes.export("shop", "10.2.0.2")
        successor = self.start_sync("successor")
        self.until_exported("shop", "10.2.0.2")
        self.until("the markers are new", lambda: not restored.keys() & self.records("conclave-sync/east/exports").keys())
        successor.stop()

        self.kubernetes.enter_new_namespace()
        self.kubernetes.export("shop", "10.2.0.3")
        self.start_sync("namesake")
        self.until_warned("shop", "ExportFailed", "name east is in use")
        self.assertEqual(self.exported("shop"), ["10.2.0.2"])

    def test_a_sync_of_the_previous_release_and_a_new_one_take_turns(self) -> None:
        released = subprocess.check_output([ROOT / "scripts/released.sh", "latest"], text=True).strip()
        old = Sync(self, "old", self.kubernetes, self.values())
        old.spec["containers"][0]["command"] = [os.path.join(released, "conclave-operator")]
        old.start()
        self.until_imported("web", FIRST)

        new = self.start_sync("new")
        self.until("the new sync queues", lambda: new.passes("readinessProbe"))
        self.assert_stays(lambda: (old.leads(), new.leads()), (True, False), seconds=2)
        old.stop()
        self.until("the new sync leads", new.leads)

        old.start()
        self.until("the old sync queues", lambda: old.passes("readinessProbe"))
        self.assertEqual((old.leads(), new.leads()), (False, True))
        new.stop()
        self.until("the old sync leads", old.leads)

    def test_an_upgrade_without_a_name_keeps_the_installed_one(self) -> None:
        self.kubernetes.install_sync(self.values())
        self.kubernetes.release("east-conclave-sync", "conclave-sync", ENDPOINTS)
        path = f"/apis/apps/v1/namespaces/{self.kubernetes.namespace}/deployments/east-conclave-sync"
        self.assertEqual(installation(self.kubernetes.call("GET", path)), "east")
