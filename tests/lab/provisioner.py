"""Provisions, grows and deletes the volumes of the lab's storage classes: provisioner.py API_URL LAB_STATE

A volume is a directory, and all nodes share one file system. Only the node of its first Pod may use a volume, unless
its class is `movable`.
"""

import json
import shutil
import ssl
import sys
import time
from http.client import HTTPException
from pathlib import Path
from typing import Any
from urllib.request import HTTPSHandler, ProxyHandler, Request, build_opener

URL, STATE = sys.argv[1], Path(sys.argv[2])
TLS = ssl.create_default_context(cafile=STATE / "pki/ca.crt")
TLS.load_cert_chain(STATE / "pki/admin.crt", STATE / "pki/admin.key")
OPENER = build_opener(ProxyHandler({}), HTTPSHandler(context=TLS))


def call(method: str, path: str, body: Any = None) -> Any:
    kind = "application/merge-patch+json" if method == "PATCH" else "application/json"
    data = json.dumps(body).encode() if body else None
    request = Request(f"{URL}/api/v1/{path}", data, {"Content-Type": kind}, method=method)
    with OPENER.open(request, timeout=30) as response:
        return json.load(response)


def provision(name: str, claim: Any, node: str) -> None:
    directory = STATE / "volumes" / name
    directory.mkdir(exist_ok=True)
    storage_class = claim["spec"]["storageClassName"]
    rule = {"operator": "Exists"} if storage_class == "movable" else {"operator": "In", "values": [node]}
    on_node = {"key": "kubernetes.io/hostname", **rule}
    spec = {
        "storageClassName": storage_class,
        "persistentVolumeReclaimPolicy": "Delete",
        "accessModes": claim["spec"]["accessModes"],
        "capacity": claim["spec"]["resources"]["requests"],
        "claimRef": {key: claim["metadata"][key] for key in ("namespace", "name", "uid")},
        # The kubelet applies fsGroup to `local` volumes, but not to `hostPath` volumes.
        "local": {"path": str(directory)},
        "nodeAffinity": {"required": {"nodeSelectorTerms": [{"matchExpressions": [on_node]}]}},
    }
    metadata = {"name": name, "annotations": {"pv.kubernetes.io/provisioned-by": "lab/directories"}}
    call("POST", "persistentvolumes", {"metadata": metadata, "spec": spec})


def reconcile() -> None:
    volumes = call("GET", "persistentvolumes")["items"]
    phases = {volume["metadata"]["name"]: volume["status"]["phase"] for volume in volumes}
    for claim in call("GET", "persistentvolumeclaims")["items"]:
        metadata, requested = claim["metadata"], claim["spec"]["resources"]["requests"]
        name = f"pvc-{metadata['uid']}"
        node = metadata.get("annotations", {}).get("volume.kubernetes.io/selected-node")
        if node and name not in phases:
            provision(name, claim, node)
        elif claim["status"]["phase"] == "Bound" and claim["status"]["capacity"] != requested:
            call("PATCH", f"persistentvolumes/{name}", {"spec": {"capacity": requested}})
            status = f"namespaces/{metadata['namespace']}/persistentvolumeclaims/{metadata['name']}/status"
            call("PATCH", status, {"status": {"capacity": requested}})
    for name, phase in phases.items():
        if phase == "Released":
            shutil.rmtree(STATE / "volumes" / name, ignore_errors=True)
            call("DELETE", f"persistentvolumes/{name}")


while True:
    try:
        reconcile()
    except (OSError, HTTPException) as error:  # Some scenarios kill the API server.
        print(repr(error), file=sys.stderr)
    time.sleep(1)
