"""What running the containers cannot show: names, global values and the packed charts."""

import json
import re
import shutil
import subprocess

from pods import ROOT, Site, first, render, required_values


class Rendering(Site):
    def test_a_parent_has_two_clusters_and_sets_global_values(self) -> None:
        parent = self.directory("parent")
        shutil.copytree(ROOT / "charts/conclave", parent / "charts/conclave")
        dependencies = [{"name": "conclave", "version": "*", "alias": alias} for alias in ["conclave", "locks"]]
        chart = {"apiVersion": "v2", "name": "parent", "version": "1.0.0", "dependencies": dependencies}
        (parent / "Chart.yaml").write_text(json.dumps(chart))
        settings = 'kind: Settings\ndata: {endpoints: "{{ include "conclave.endpoints" .Subcharts.locks }}"}'
        (self.directory("parent/templates") / "settings.yaml").write_text(settings)

        shared = {"imageRegistry": "mirror:5000", "imagePullSecrets": ["pull"], "storageClass": "fast", "other": 1}
        manifests = render(
            {"global": shared, "locks": {"enabled": True, "replicas": 1, "image": {"tag": 20270101}}}, parent
        )
        clusters = {one["metadata"]["name"]: one["spec"] for one in manifests if one["kind"] == "StatefulSet"}
        locks = clusters["shop-locks"]
        pod = locks["template"]["spec"]

        self.assertNotEqual(clusters["shop-conclave"]["selector"], locks["selector"])
        self.assertEqual(pod["containers"][0]["image"], "mirror:5000/conclave-dev/conclave:20270101")
        self.assertEqual(pod["imagePullSecrets"], [{"name": "pull"}])
        self.assertEqual(locks["volumeClaimTemplates"][0]["spec"]["storageClassName"], "fast")
        endpoints = first(manifests, "Settings")["data"]["endpoints"]
        self.assertEqual(endpoints, "http://shop-locks-0.shop-locks-headless.shop.svc:2379")

    def test_the_members_names_resolve_and_match_the_certificate(self) -> None:
        manifests = render({"tls": {"issuerRef": {"name": "authority"}}})
        members = first(manifests, "StatefulSet")["spec"]
        [headless] = [one["spec"] for one in manifests if one["metadata"]["name"] == members["serviceName"]]
        self.assertTrue(headless["publishNotReadyAddresses"])
        self.assertLessEqual(headless["selector"].items(), members["template"]["metadata"]["labels"].items())

        domain = f"{members['serviceName']}.shop.svc"
        self.assertEqual(set(re.findall(r"https://(?!0\.)[^.]+\.([^:]+)", json.dumps(members))), {domain})
        self.assertIn(f"*.{domain}", first(manifests, "Certificate")["spec"]["dnsNames"])

    def test_a_platform_can_adapt_client_pods_and_alerts(self) -> None:
        own = {"labels": {"inject": "no", "conclave.dev/member-of": "shop-conclave"}, "annotations": {"inject": "no"}}
        resources = {"requests": {"cpu": "100m"}}
        monitoring = {"serviceMonitor": {"enabled": True}, "prometheusRule": {"enabled": True}}
        manifests = render(
            {
                "backup": {"schedule": "@daily", "place": {"claim": "backups"}, "pod": own},
                "test": {**own, "resources": resources},
                "metrics": {**monitoring, "clusterLabel": "store"},
            }
        )

        test = first(manifests, "Pod")
        self.assertEqual(test["spec"]["containers"][0]["resources"], resources)
        for pod in [test, first(manifests, "CronJob")["spec"]["jobTemplate"]["spec"]["template"]]:
            self.assertEqual([pod["metadata"][field]["inject"] for field in own], ["no", "no"])
            self.assertNotIn("conclave.dev/member-of", pod["metadata"]["labels"])

        [endpoint] = first(manifests, "ServiceMonitor")["spec"]["endpoints"]
        self.assertEqual(endpoint["relabelings"][0]["targetLabel"], "store")
        queries = " ".join(rule["expr"] for rule in first(manifests, "PrometheusRule")["spec"]["groups"][0]["rules"])
        self.assertIn('store="shop-conclave"', queries)
        self.assertNotRegex(queries, r"\bcluster\b")

    def test_packed_charts_use_the_publishers_image(self) -> None:
        image = "registry.example.com/owner/conclave"
        subprocess.run([ROOT / "scripts/pack-charts.sh", image, self.root], check=True, capture_output=True)
        charts = list(self.root.glob("*.tgz"))
        self.assertEqual(len(charts), 4)
        for chart in charts:
            manifests = render(required_values(chart.name), chart)
            workloads = [one for one in manifests if one["kind"] in ["StatefulSet", "Deployment", "ConclaveCluster"]]
            self.assertIn(image, json.dumps(workloads), chart.name)
