"""Takes both cluster charts through each change of their security values, from each installed state.

No Pod is ever replaced, so the old members keep serving beside any new one. The test works out by itself which callers
reach a port that needs no credentials. A change may add only those that it asks for, with Helm and with Argo CD.
"""

import json
import os
import subprocess
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass
from itertools import product

import yaml
from control_plane import ControlPlane
from pods import ROOT, Manifest

Values = dict[str, object]
"""Settings by their full name. `None` removes one."""

Access = set[tuple[str, str]]
"""Pairs of a caller and a port that serves it."""

PLAIN = "conclave"
OPERATED = "conclave-cluster"

# Some network plugins ignore policies, so each caller exists twice.
POD = "a Pod of another namespace"
OUTSIDER = "an unlisted caller outside Kubernetes"
UNCHECKED_POD = f"{POD}, if policies are ignored"
UNCHECKED_OUTSIDER = f"{OUTSIDER}, if policies are ignored"
EVERYONE = {POD, OUTSIDER, UNCHECKED_POD, UNCHECKED_OUTSIDER}

NO_POLICY: Values = {"networkPolicy.enabled": False}
POLICY: Values = {"networkPolicy.enabled": True}
NODE_PORT: Values = {"service.type": "NodePort"}
BALANCER: Values = {"service.type": "LoadBalancer", "service.loadBalancerSourceRanges": []}
RANGES: Values = {"service.type": "LoadBalancer", "service.loadBalancerSourceRanges": ["192.0.2.0/24"]}
ANONYMOUS_ZOOKEEPER: Values = {"zookeeper.enabled": True, "zookeeper.plaintext": True, "zookeeper.allowAnonymous": True}

PASSWORD: Values = {"auth.existingSecret": "mistyped"}
TLS: Values = {"tls.existingSecret": "own"}
CERTIFICATES: Values = {"tls.requireClientCertificates": True}
ANONYMOUS: Values = {"auth.anonymousUser": "root"}

NO_TLS: Values = {"tls.mode": "Disabled"}
AUTH: Values = {"auth": "Enabled"}
PLAINTEXT: Values = {"discovery.consul": True, "discovery.plaintext": True}


def without(values: Values) -> Values:
    return dict.fromkeys(values)


def changed(values: Values, change: Values) -> Values:
    return {name: value for name, value in (values | change).items() if value is not None}


@dataclass
class State:
    chart: str
    running: Values
    """The values with which the members started."""

    pending: Values
    """A later change, which has reached no member."""

    @property
    def values(self) -> Values:
        return changed(self.running, self.pending)


STATES = [
    State(PLAIN, {}, {}),
    State(PLAIN, POLICY, PASSWORD),
    State(PLAIN, RANGES, PASSWORD),
    State(PLAIN, TLS, CERTIFICATES),
    State(PLAIN, ANONYMOUS | PASSWORD, without(ANONYMOUS)),
    State(PLAIN, PASSWORD | BALANCER, {}),
    State(PLAIN, PASSWORD | ANONYMOUS_ZOOKEEPER, {}),
    State(PLAIN, TLS | CERTIFICATES, {}),
    State(OPERATED, NO_TLS, {}),
    State(OPERATED, NO_TLS | RANGES, {}),
    State(OPERATED, PLAINTEXT | POLICY, AUTH),
    State(OPERATED, PLAINTEXT | POLICY, without(PLAINTEXT)),
    State(OPERATED, PLAINTEXT | AUTH | BALANCER, {}),
    State(OPERATED, AUTH | ANONYMOUS_ZOOKEEPER, {}),
]

COMMON_CHANGES = [ANONYMOUS_ZOOKEEPER, without(POLICY), NO_POLICY, NODE_PORT, BALANCER, RANGES]
CHANGES = {
    PLAIN: [
        *COMMON_CHANGES,
        *[PASSWORD, without(PASSWORD), CERTIFICATES, without(CERTIFICATES), ANONYMOUS],
        *[PASSWORD | NODE_PORT, PASSWORD | NO_POLICY],
    ],
    OPERATED: [*COMMON_CHANGES, AUTH, {"auth": "Disabled"}, PLAINTEXT, without(NO_TLS)],
}


@dataclass
class Network:
    service: Manifest
    has_policy: bool

    @staticmethod
    def of(text: str) -> "Network":
        service: Manifest = {}
        has_policy = False
        for manifest in filter(None, yaml.load_all(text, yaml.CSafeLoader)):
            has_policy |= manifest["kind"] == "NetworkPolicy"
            if manifest["kind"] == "ConclaveCluster":
                # The operator's own tests show that it gives an open cluster's load balancer no node ports.
                service = manifest["spec"].get("service", {})
            elif manifest["kind"] == "Service" and "type" in manifest["spec"]:
                service = {"allocateLoadBalancerNodePorts": True, **manifest["spec"]}
        return Network(service, has_policy)

    def callers(self) -> set[str]:
        kind = self.service.get("type")
        has_node_ports = self.service.get("allocateLoadBalancerNodePorts")
        is_restricted = self.service.get("loadBalancerSourceRanges") and not has_node_ports
        is_exposed = kind == "NodePort" or (kind == "LoadBalancer" and not is_restricted)
        # Otherwise the caller has the address of a node, which a policy cannot block.
        keeps_addresses = self.service.get("externalTrafficPolicy") == "Local"

        passes = {
            UNCHECKED_POD: True,
            POD: not self.has_policy,
            UNCHECKED_OUTSIDER: is_exposed,
            OUTSIDER: is_exposed and not (self.has_policy and keeps_addresses),
        }
        return {caller for caller, does_pass in passes.items() if does_pass}


def open_ports(chart: str, values: Values) -> set[str]:
    """Returns the ports on which a member with these values serves every caller."""
    if chart == PLAIN:
        has_credentials = "auth.existingSecret" in values or "tls.requireClientCertificates" in values
        is_open = not has_credentials or "auth.anonymousUser" in values
    else:
        is_open = "tls.mode" in values

    ports = {
        "client": is_open,
        "consul": "discovery.plaintext" in values and values.get("auth") != "Enabled",
        "zookeeper": "zookeeper.allowAnonymous" in values,
    }
    return {port for port, serves_anyone in ports.items() if serves_anyone}


def new_access(state: State, change: Values, before: Network, after: Network | None) -> Access:
    if not after:
        return set()
    old_ports = open_ports(state.chart, state.running) | open_ports(state.chart, state.values)
    ports = old_ports | open_ports(state.chart, changed(state.values, change))
    return set(product(after.callers(), ports)) - set(product(before.callers(), old_ports))


def asked_for(state: State, change: Values) -> Access:
    values = changed(state.values, change)
    if "networkPolicy.enabled" in change and values.get("networkPolicy.enabled") is False:
        return set(product([POD], open_ports(state.chart, values)))
    if change in [without(PASSWORD), without(CERTIFICATES)]:
        return {(UNCHECKED_POD, "client")}
    if change == ANONYMOUS_ZOOKEEPER:
        return set(product(EVERYONE, ["zookeeper"]))
    if change == PLAINTEXT:
        return set(product([POD, UNCHECKED_POD], ["consul"]))
    return set()


def beyond_argo(state: State, change: Values) -> Access:
    """Returns the access that a chart cannot prevent without seeing the members."""
    values = changed(state.values, change)
    callers: set[str] = set()
    if change == ANONYMOUS:
        callers.add(UNCHECKED_POD)

    # Argo CD deletes a policy only after the rest of the change is healthy. With TLS, the operator's chart has none.
    is_default_off = state.chart == OPERATED and change in [without(POLICY), without(NO_TLS)]
    if is_default_off or values.get("networkPolicy.enabled") is False:
        callers.add(POD)

    # Values with credentials may be those of a new release, so they may expose the Service.
    if "service.type" in change and "client" not in open_ports(state.chart, values):
        has_default_policy = state.chart == PLAIN and "networkPolicy.enabled" not in values
        callers |= {UNCHECKED_OUTSIDER} if has_default_policy else {UNCHECKED_OUTSIDER, OUTSIDER}
    return set(product(callers, ["client", "consul", "zookeeper"]))


def arguments(chart: str, values: Values) -> tuple[str, ...]:
    settings = [f"--set-json={name}={json.dumps(value)}" for name, value in sorted(values.items())]
    return ("shop", str(ROOT / "charts" / chart), "--disable-openapi-validation", *settings)


class SecurityChanges(ControlPlane):
    def test_no_change_admits_a_caller_unasked(self) -> None:
        self.install_definitions()
        self.rendered: dict[tuple[str, ...], Network | None] = {}
        outcomes = []
        with ThreadPoolExecutor(os.process_cpu_count()) as pool:
            for number, state in enumerate(STATES):
                self.enter_namespace(f"state-{number}")
                installed = self.install_state(state)
                for change in CHANGES[state.chart]:
                    if changed(state.values, change) != state.values:
                        outcome = pool.submit(self.try_change, self.namespace, state, change)
                        outcomes.append((state, change, installed, outcome))

        for state, change, installed, outcome in outcomes:
            with self.subTest(state=state, change=change):
                by_helm, by_argo = outcome.result()
                self.assertLessEqual(new_access(state, change, installed, by_helm), asked_for(state, change))

                synced = self.render(state.chart, state.values)
                assert synced
                allowed = asked_for(state, change) | beyond_argo(state, change)
                self.assertLessEqual(new_access(state, change, synced, by_argo), allowed, "with Argo CD")

    def install_state(self, state: State) -> Network:
        network = self.upgrade(state.chart, state.running)
        if state.chart == PLAIN:
            self.restart_members("shop-conclave", 0, 1, 2)
        else:
            path = f"/apis/conclave.dev/v1alpha1/namespaces/{self.namespace}/conclaveclusters/shop"
            spec = self.call("GET", path)["spec"]
            template = {part: spec[part] for part in spec.keys() & {"version", "discovery", "zookeeper"}}
            status = {"workingTemplate": template, "authEnabled": spec.get("auth") == "Enabled"}
            self.call("PATCH", f"{path}/status", {"status": status})

        if state.pending:
            before, network = network, self.upgrade(state.chart, state.values)
            self.assertLessEqual(network.callers(), before.callers(), state)
        return network

    def upgrade(self, chart: str, values: Values) -> Network:
        result = self.helm("upgrade", "--install", "--reset-values", "--output=json", *arguments(chart, values))
        self.assertEqual(result.returncode, 0, result.stderr)
        return Network.of(json.loads(result.stdout)["manifest"])

    def try_change(self, namespace: str, state: State, change: Values) -> tuple[Network | None, Network | None]:
        """Returns the results with Helm and with Argo CD."""
        values = changed(state.values, change)
        by_argo = self.render(state.chart, values)
        if not by_argo:
            # These values are refused whatever is installed.
            return None, None

        # This looks objects up as `helm upgrade` does, and is faster.
        flags = ["--dry-run=server", "--is-upgrade", f"--namespace={namespace}"]
        return self.unless_refused(self.helm("template", *arguments(state.chart, values), *flags)), by_argo

    def render(self, chart: str, values: Values) -> Network | None:
        """Like Argo CD, this sees nothing that is installed."""
        key = arguments(chart, values)
        if key not in self.rendered:
            self.rendered[key] = self.unless_refused(self.helm("template", *key))
        return self.rendered[key]

    def unless_refused(self, result: subprocess.CompletedProcess[str]) -> Network | None:
        if result.returncode == 0:
            return Network.of(result.stdout)
        self.assertIn("execution error at", result.stderr)
        return None
