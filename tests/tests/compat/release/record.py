#!/usr/bin/env python3
"""Records the fixtures of a release with its own programs. Usage: record.py VERSION [FIXTURE...]"""

import base64
import http.client
import json
import os
import re
import socket
import subprocess
import sys
import tarfile
import tempfile
import time
from collections.abc import Callable
from contextlib import ExitStack, closing
from pathlib import Path

from kazoo.client import KazooClient
from kazoo.security import make_digest_acl

VERSION = sys.argv[1] if len(sys.argv) >= 2 else sys.exit(__doc__)
ROOT = Path(__file__).resolve().parents[4]
RELEASES = [row.split() for row in (ROOT / "tests/releases.txt").read_text().splitlines() if not row.startswith("#")]
COMMIT, LEVEL = {name: (commit, int(level)) for name, commit, level in RELEASES}[VERSION]
# Level 3 added large values, znodes and the service registry.
HAS_LEVEL_3 = LEVEL >= 3
FRONT_ENDS = ["zookeeper-urls=zk://", "consul-urls=http://", "xds-urls=http://", "dns="]
OUT = Path(__file__).resolve().parent / COMMIT
ALL_KEYS = {"key": "AA==", "range_end": "AA=="}
PAGES = ["/version", "/health", "/livez", "/readyz", "/metrics", "/debug/vars"]
BACKUP = "--to=backups --encryption-key-file=key --increments-every=1s"
BEFORE_BACKUP = [
    "put changed first",
    "put changed second",
    "compaction 3",
    "put deleted gone",
    "put grüße 世界",
    "user add root:secret",
    "user grant-role root root",
    "queue create jobs",
    "queue put jobs first-job",
    "topic create orders --partitions=1 --keep-for=876000h",
    "topic append orders anna consumed",
    "topic consume orders billing --count=1",
]
AFTER_BACKUP = [
    "put changed third",
    "del deleted",
    "put leased value --lease=7",
    "role add reader",
    "role grant-permission reader read /app/ --prefix",
    "quota set /limited/ --keys=1",
    "put /limited/one 1",
    "queue put jobs second-job",
    "topic append orders anna pending",
    "ring create users --slots=16",
    "ring plan users db1 db2 db3",
    "flag set shop cart 50 --always=anna --never=bert",
]
READS: list[tuple[str, object]] = [
    ("/v3/kv/range", ALL_KEYS),
    ("/v3/kv/range", {**ALL_KEYS, "revision": 4}),
    ("/v3/kv/range", {**ALL_KEYS, "revision": 2}),
    ("/v3/lease/leases", {}),
    ("/v3/auth/user/get", {"name": "root"}),
    ("/v3/auth/role/get", {"role": "reader"}),
]
LOOKUPS = [
    f"{command} {name}"
    for command in ["ring owner users", "flag test shop cart"]
    for name in ["anna", "bert", "carl", "dora"]
]
if HAS_LEVEL_3:
    BEFORE_BACKUP += [
        f"put large/kept {'a' * 4000}",
        f"put large/changed {'b' * 4000}",
        "service register payments 127.0.0.1:8080 --tag=stable --detach",
    ]
    AFTER_BACKUP += [
        f"put large/changed {'c' * 4000}",
        "service register payments 127.0.0.2:8080 --tag=canary --ttl=1h",
    ]
    LOOKUPS += ["service list payments", "service health payments", "zookeeper ls --recursive"]
    LOOKUPS += [
        f"zookeeper {command} /{parent}/{name}"
        for command in ["get", "stat"]
        for parent in ["before", "after"]
        for name in ["large", "protected"]
    ]
if LEVEL >= 4:
    BEFORE_BACKUP += ["quota storage 3GiB"]
    AFTER_BACKUP += ["quota storage 4GiB"]
    LOOKUPS += ["quota storage", "service health before", "service health after"]
if LEVEL >= 5:
    AFTER_BACKUP += [
        "user add deploy --no-password",
        "user bind deploy --issuer=https://ci.example.com --subject=billing",
    ]
    LOOKUPS += ["user bindings"]
if LEVEL >= 6:
    BEFORE_BACKUP += ["user add former --no-password", "user delete former"]
    AFTER_BACKUP += ["user add latter --no-password", "user delete latter"]
    LOOKUPS += ["user list"]


def output(*command: str | Path, cwd: Path = OUT.parent) -> str:
    return subprocess.check_output(command, cwd=cwd, text=True, timeout=60)


def installed(script: str, *arguments: str) -> Path:
    """Runs a script that installs programs, and returns their directory."""
    return Path(subprocess.check_output([ROOT / "scripts" / script, *arguments], text=True).strip())


def wait_for(condition: Callable[[], object]) -> None:
    for _ in range(600):
        try:
            if condition():
                return
        except ConnectionError:
            pass
        time.sleep(0.1)
    raise TimeoutError("the condition did not hold within a minute")


def free_address() -> str:
    with socket.create_server(("127.0.0.1", 0)) as listener:
        return f"127.0.0.1:{listener.getsockname()[1]}"


def request(address: str, path: str, body: object = None, method: str = "POST") -> str:
    with closing(http.client.HTTPConnection(address, timeout=30)) as connection:
        if body is None:
            connection.request("GET", path)
        else:
            connection.request(method, path, json.dumps(body))
        return connection.getresponse().read().decode()


def start(
    stack: ExitStack, work: Path, *command: str | Path
) -> "subprocess.Popen[bytes]":
    """Starts a process that is killed, without a chance to flush, when the stack closes."""
    process = stack.enter_context(subprocess.Popen(command, cwd=work))
    stack.callback(process.kill)
    return process


def start_cluster(
    stack: ExitStack, binaries: Path, work: Path, names: list[str], extra: str = ""
) -> list[str]:
    """Returns the client addresses. The first member gets the flags in `extra`."""
    members = [(name, free_address(), free_address()) for name in names]
    initial = ",".join(f"{name}=http://{peer}" for name, _, peer in members)
    for name, client, peer in members:
        flags = f"""--name={name} --data-dir={name} --initial-cluster={initial}
            --listen-client-urls=http://{client} --advertise-client-urls=http://{client}
            --listen-peer-urls=http://{peer} --initial-advertise-peer-urls=http://{peer}
            --log-segment-bytes=4194304 --log-level=error
            {extra if name == names[0] else ""}"""
        start(stack, work, binaries / "conclave", *flags.split())
    clients = [client for _, client, _ in members]
    wait_for(lambda: all('"true"' in request(one, "/health") for one in clients))
    if HAS_LEVEL_3:
        agreed = f"conclave_feature_level {LEVEL}"
        wait_for(lambda: agreed in request(clients[0], "/metrics"))
    return clients


def write_znodes(address: str, parent: str) -> None:
    client = KazooClient(address)
    client.start()
    client.create(f"{parent}/large", b"first", makepath=True)
    client.set(f"{parent}/large", b"z" * 600)
    client.create(f"{parent}/job-", sequence=True)
    acl = make_digest_acl("anna", "secret", all=True)
    client.create(f"{parent}/protected", b"private", acl=[acl])
    client.stop()


def write_through_consul(address: str, name: str) -> None:
    service = {"Service": name, "Port": 80}
    node = {"Node": name, "Address": "192.0.2.1", "Service": service}
    for path, body in [("catalog/register", node), (f"kv/{name}?flags=7", name)]:
        assert json.loads(request(address, f"/v1/{path}", body, "PUT")) is True


def write_lines(name: str, lines: list[str]) -> None:
    (OUT / name).write_text("".join(f"{line}\n" for line in lines))


def record_data(binaries: Path, work: Path) -> None:
    def ctl(line: str) -> str:
        return output(
            binaries / "conclavectl", f"--endpoints={address}", *line.split(), cwd=work
        )

    (work / "backups").mkdir()
    (work / "key").write_bytes(base64.b64encode(bytes(32)))
    with ExitStack() as stack:
        zookeeper = free_address()
        extra = f"--listen-zookeeper-urls=zk://{zookeeper}" if HAS_LEVEL_3 else ""
        consul = free_address()
        extra += f" --listen-consul-urls=http://{consul}" if LEVEL >= 4 else ""
        [address] = start_cluster(stack, binaries, work, ["default"], extra)
        for line in BEFORE_BACKUP:
            ctl(line)
        if HAS_LEVEL_3:
            write_znodes(zookeeper, "/before")
        if LEVEL >= 4:
            write_through_consul(consul, "before")
        # Flushes the store, so that the directory has table files as well as an unflushed log.
        ctl("defrag")
        time.sleep(3)  # The compaction schedules another flush.
        run = f"--endpoints={address} backup run {BACKUP}".split()
        schedule = start(stack, work, binaries / "conclavectl", *run)
        wait_for(lambda: list(work.glob("backups/*.json")))
        request(address, "/v3/lease/grant", {"ID": 7, "TTL": 86400})
        wait_for(lambda: len(list(work.glob("backups/increments/*"))) > 1)
        for line in AFTER_BACKUP:
            ctl(line)
        if HAS_LEVEL_3:
            write_znodes(zookeeper, "/after")
        if LEVEL >= 4:
            write_through_consul(consul, "after")
        schedule.terminate()
        assert schedule.wait(60) == 0
        ctl("snapshot save snapshot.etcd")
        ctl("snapshot save snapshot.archive --archive")
        reads = [
            [path, body, json.loads(request(address, path, body))]
            for path, body in READS
        ]
        expected = {"reads": reads, "lookups": {line: ctl(line) for line in LOOKUPS}}
    (OUT / "expected.json").write_text(json.dumps(expected) + "\n")
    flushed = ctl("debug store default")
    assert "User(" in flushed and "Role(" not in flushed, "only the log holds the role"
    pack(work, "data.tar.gz")


def record_large_values(binaries: Path, work: Path) -> None:
    a, b = "a" * 50_000, "b" * 50_000
    with ExitStack() as stack:
        [address] = start_cluster(stack, binaries, work, ["default"])
        for line in [f"put kept {a}", f"put large {a}", "defrag", f"put large {b}"]:
            output(binaries / "conclavectl", f"--endpoints={address}", *line.split())
    pack(work, "large.tar.gz")


class Members:
    """Members with the names and peer addresses that the tests give them again."""

    def __init__(self, stack: ExitStack, work: Path, size: int) -> None:
        self.stack, self.work = stack, work
        self.peers = {f"m{n}": f"http://127.22.38.{n}:22380" for n in range(1, size + 1)}
        self.clients = {name: free_address() for name in self.peers}
        self.running: dict[str, subprocess.Popen[bytes]] = {}

    def start(self, program: Path, names: str, wal_dir: str = "") -> None:
        """Starts the members, and waits until they serve. `{}` in `wal_dir` stands for a member's name."""
        initial = ",".join(f"{name}={peer}" for name, peer in self.peers.items())
        for name in names.split():
            client, peer = f"http://{self.clients[name]}", self.peers[name]
            flags = f"""--name={name} --data-dir={name} --initial-cluster={initial} --log-level=error
                --listen-client-urls={client} --advertise-client-urls={client}
                --listen-peer-urls={peer} --initial-advertise-peer-urls={peer}""".split()
            flags += [f"--wal-dir={wal_dir.format(name)}"] if wal_dir else []
            flags += ["--log-segment-bytes=4194304"] if program.name == "conclave" else []
            self.running[name] = start(self.stack, self.work, program, *flags)
        wait_for(lambda: all('"true"' in request(self.clients[name], "/health") for name in names.split()))

    def stop(self, names: str) -> None:
        for name in names.split():
            self.running[name].terminate()
            self.running[name].wait(60)

    def run(self, binaries: Path, name: str, *lines: str) -> None:
        for line in lines:
            output(binaries / "conclavectl", f"--endpoints={self.clients[name]}", *line.split())


def record_cluster(binaries: Path, work: Path) -> None:
    with ExitStack() as stack:
        members = Members(stack, work, 3)
        members.start(binaries / "conclave", "m1 m2 m3")
        request(members.clients["m2"], "/v3/lease/grant", {"ID": 7, "TTL": 86400})
        members.run(binaries, "m2", "put changed first", f"put large {'a' * 50_000}", "put deleted gone")
        members.run(binaries, "m2", "put leased value --lease=7", "defrag")
        members.stop("m1")
        members.run(binaries, "m2", "put changed second", "del deleted", "put late value")
        members.run(binaries, "m2", "user add root:secret", "user grant-role root root", "auth enable")
    pack(work, "cluster.tar.gz")


def record_conversion(binaries: Path, work: Path) -> None:
    with ExitStack() as stack:
        members = Members(stack, work, 3)
        members.start(installed("peers.sh") / "etcd", "m1 m2 m3", "{}/member/wal")
        members.stop("m3 m2 m1")
        members.start(binaries / "conclave", "m1 m2", "{}/member/wal")
        members.run(binaries, "m1", "put a 1")
    pack(work, "converted.tar.gz")


def record_two_histories(binaries: Path, work: Path) -> None:
    etcd = installed("peers.sh") / "etcd"
    with ExitStack() as stack:
        members = Members(stack, work, 1)
        for program, line in [(etcd, "get a"), (binaries / "conclave", "put conclave 1"), (etcd, "put etcd 1")]:
            members.start(program, "m1", "{}.wal")
            members.run(binaries, "m1", line)
            members.stop("m1")
    pack(work, "two-histories.tar.gz")


def record_rollback(binaries: Path, work: Path) -> None:
    with ExitStack() as stack:
        members = Members(stack, work, 1)
        for programs in [binaries, installed("released.sh", "latest"), binaries]:
            members.start(programs / "conclave", "m1")
            members.run(binaries, "m1", "get --prefix k --keys-only")
            members.run(binaries, "m1", *(f"put k{number} {'v' * 2000}" for number in range(100)))
            members.stop("m1")
    (work / "m1").rename(work / "default")
    pack(work, "rolled-back.tar.gz")


def pack(work: Path, name: str) -> None:
    with tarfile.open(OUT / name, "w:gz") as archive:
        for path in sorted(work.rglob("*")):
            # The tests unpack it into another directory.
            if path.is_symlink():
                target = os.path.relpath(path.resolve(), path.parent)
                path.unlink()
                path.symlink_to(target)
            # Reserved space and RocksDB's diagnostics hold no data.
            if not path.name.startswith(("ballast", "LOG", "0.tmp")):
                archive.add(path, path.relative_to(work), recursive=False)


def commands(binaries: Path, words: list[str], inherited: set[str]) -> list[str]:
    """Returns a line for this command and for each subcommand, with its flags."""
    text = output(
        binaries / words[0],
        *words[1:],
        "--help=all" if words == ["conclave"] else "--help",
    )
    found = re.findall(
        r"^(?:  |      )(?:(-\w), )?(--[\w-]+)(?=$|\[| [A-Z< ]| [\w-]+\|)",
        text,
        re.MULTILINE,
    )
    flags = {flag for pair in found for flag in pair} - {"", "-h", "--help"}
    lines = [" ".join(words + sorted(flags - inherited))]
    section = "".join(re.findall(r"Commands:\n((?:  .*\n)+)", text))
    for name in re.findall(r"^  ([\w-]+)", section, re.MULTILINE):
        if name != "help":
            lines += commands(binaries, [*words, name], inherited | flags)
    return lines


def record_interfaces(binaries: Path, work: Path) -> None:
    roots = ["conclave", "conclave gateway", "conclave grpc-proxy", "conclavectl"]
    write_lines(
        "commands.txt",
        [line for root in roots for line in commands(binaries, root.split(), set())],
    )
    with ExitStack() as stack:
        extra = " ".join(f"--listen-{flag}{free_address()}" for flag in FRONT_ENDS)
        members = start_cluster(stack, binaries, work, ["m1", "m2", "m3"], extra)
        request(members[0], "/v3/kv/put", {"key": "YQ=="})
        for page in PAGES:
            request(members[0], page)
        wait_for(
            lambda: "round_trip_time_seconds_bucket" in request(members[0], "/metrics")
        )
        metrics = "".join(request(member, "/metrics") for member in members)
    write_lines(
        "metrics.txt", sorted(set(re.findall(r"^# TYPE (.*)", metrics, re.MULTILINE)))
    )
    gateway = output("git", "show", f"{COMMIT}:server/src/gateway/golden/routes")
    calls = re.findall(r'grpc_method="(\w+)",grpc_service="([\w.]+)"', metrics)
    routes = [f"GET {page}" for page in PAGES]
    routes += [f"POST {line.split()[0]}" for line in gateway.splitlines()]
    routes += sorted({f"GRPC /{service}/{method}" for method, service in calls})
    write_lines("routes.txt", routes)


def record_descriptors(_binaries: Path, work: Path) -> None:
    output("git", "archive", "-o", work / "all.tar", f"{COMMIT}:proto", cwd=ROOT)
    output("tar", "-xf", "all.tar", cwd=work)
    sources = work / "proto"
    files = sorted(path.relative_to(sources) for path in sources.rglob("*.proto"))
    protoc = [sys.executable, "-m", "grpc_tools.protoc", "-Iproto"]
    output(*protoc, f"--descriptor_set_out={OUT / 'descriptors.bin'}", *files, cwd=work)


FIXTURES = {
    "data": record_data,
    "interfaces": record_interfaces,
    "descriptors": record_descriptors,
    "large": record_large_values,
    "cluster": record_cluster,
    "converted": record_conversion,
    "two-histories": record_two_histories,
    "rolled-back": record_rollback,
}

if __name__ == "__main__":
    OUT.mkdir(exist_ok=True)
    for fixture in sys.argv[2:] or ["data", "interfaces", "descriptors"]:
        with tempfile.TemporaryDirectory() as directory:
            FIXTURES[fixture](installed("released.sh", COMMIT), Path(directory))
