"""Uses py-consul, with the same arguments and output as ../consul-go."""

import sys
import time

import consul
import requests


def register(client: consul.Consul) -> None:
    """Registers an instance and takes it through each state."""

    def passing() -> int:
        return len(client.health.service("python", passing=True, tag="blue")[1])

    agent = client.agent
    assert agent.service.register("python", port=80, tags=["blue"], check=consul.Check.ttl("10m"))
    assert passing() == 0
    assert agent.check.ttl_pass("service:python", notes="all good")
    assert passing() == 1
    assert agent.checks()["service:python"]["Output"] == "all good"
    assert agent.check.register("disk", consul.Check.ttl("10m"), service_id="python")
    assert passing() == 0
    assert agent.check.deregister("disk")
    assert passing() == 1
    assert agent.service.maintenance("python", "true", "upgrade")
    assert passing() == 0
    assert agent.service.deregister("python")
    assert "python" not in client.catalog.services()[1]


def watch(client: consul.Consul) -> None:
    """Prints the passing addresses after each change. Requests may fail during an election."""
    index = None
    for _ in range(1000):
        try:
            index, entries = client.health.service("web", passing=True, index=index)
        except (consul.ConsulException, requests.RequestException):
            time.sleep(0.1)
            continue
        addresses = " ".join(sorted(entry["Service"]["Address"] for entry in entries))
        print(f"[{addresses}]", flush=True)


if __name__ == "__main__":
    host, port = sys.argv[2].split(":")
    {"register": register, "watch": watch}[sys.argv[1]](consul.Consul(host=host, port=int(port)))
