//! Runs unmodified third-party clients, with TLS and authentication, against etcd and Conclave and compares their
//! output. Also runs the programs in `docs/clients`.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, bail, ensure};
use conclave_tests::{
    etcdctl::{Bare, Printed, without_numbers},
    process::{Kind, Options, Server, peers, root, run_to_end, skip},
    secured::{Ctl, TestCerts, secure},
};

/// alice can access `a/` and the prefix that one client uses for locks.
const USERS: &[&str] = &[
    "put b 1",
    "user add root --no-password",
    "user grant-role root root",
    "user add alice:wonder",
    "role add a",
    "role grant-permission a readwrite a/ --prefix",
    "role grant-permission a readwrite /locks/ --prefix",
    "user grant-role alice a",
    "auth enable",
];

/// Returns the program's path, or `None` if it cannot be installed.
pub(super) fn foreign(client: &str) -> Result<Option<PathBuf>> {
    let output = Command::new(root().join("scripts/foreign.sh")).arg(client).output()?;
    let text = String::from_utf8_lossy(&output.stdout).trim().to_owned();
    match output.status.code() {
        Some(0) => Ok(Some(text.into())),
        Some(69) => {
            skip(&format!("no {text}: the client {client} is not tested"));
            Ok(None)
        }
        _ => bail!("scripts/foreign.sh {client}: {}", String::from_utf8_lossy(&output.stderr)),
    }
}

/// A server of each kind with the same certificates and users.
fn servers(certs: &TestCerts) -> Result<[Server; 2]> {
    let as_root = certs.of_user("root")?;
    let server = |kind| -> Result<Server> {
        let mut flags = certs.flags("", &certs.good, true);
        flags.push("--bcrypt-cost=4".to_owned());
        let server = secure(kind, flags)?;
        Ctl::new(server.client, certs, Some(&as_root)).all(USERS)?;
        Ok(server)
    };
    Ok([server(Kind::Etcd)?, server(Kind::Conclave)?])
}

/// Returns the host at which `client` reaches a server with TLS. Node.js refuses an IP address as a TLS server name.
fn host_for(client: &str) -> &'static str {
    if client == "node" { "localhost" } else { "127.0.0.1" }
}

fn assert_same_results(program: &Path, client: &str) -> Result<()> {
    let certs = TestCerts::new()?;
    let visit = |server: &Server| -> Result<String> {
        let mut command = Command::new(program);
        command.args([host_for(client), &server.client.port().to_string()]);
        command.args([&certs.ca.file, &certs.good.certificate, &certs.good.key]).args(["alice", "wonder"]);
        let ended = run_to_end(command)?;
        ensure!(ended.status.success(), "{}: {ended:#?}\n{}", server.kind.name(), server.log());
        Ok(ended.stdout)
    };
    let [etcd, conclave] = servers(&certs)?.each_ref().map(visit);
    let (etcd, conclave) = (etcd?, conclave?);
    // Check that the program finished and produced meaningful output.
    ensure!(etcd.ends_with("done\n") && etcd.contains("permission denied") && etcd.lines().count() > 12, "{etcd}");
    for (etcd, conclave) in etcd.lines().zip(conclave.lines()) {
        assert_eq!(etcd, conclave, "etcd, conclave");
    }
    assert_eq!(etcd, conclave);
    Ok(())
}

#[test]
fn the_go_client_sees_no_difference() -> Result<()> {
    assert_same_results(&peers()?.join("visit"), "go")
}

#[test]
fn the_python_client_sees_no_difference() -> Result<()> {
    foreign("python")?.map_or(Ok(()), |program| assert_same_results(&program, "python"))
}

#[test]
fn etcd3gw_receives_large_watch_responses() -> Result<()> {
    let Some(program) = foreign("python")? else { return Ok(()) };
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = Server::start(kind, &Options::default())?;
        let mut command = Command::new(program.with_file_name("python").join("bin/python"));
        command.arg(root().join("tests/foreign/python/gateway.py")).env("no_proxy", "*");
        command.args([server.client.ip().to_string(), server.client.port().to_string()]);

        let ended = run_to_end(command)?;
        let expected = "replay PUT 8000\nlarge PUT 1000000\nprefix DELETE 0\n";
        ensure!(ended.status.success() && ended.stdout == expected, "{}: {ended:#?}", kind.name());
    }
    Ok(())
}

#[test]
fn the_node_client_sees_no_difference() -> Result<()> {
    foreign("node")?.map_or(Ok(()), |program| assert_same_results(&program, "node"))
}

#[test]
fn the_rust_client_sees_no_difference() -> Result<()> {
    foreign("rust")?.map_or(Ok(()), |program| assert_same_results(&program, "rust"))
}

/// Checks that the guide links to a language's files, and contains their output.
/// The first file is shared code.
fn guide(language: &str, files: [&str; 4]) -> Result<()> {
    let page = fs::read_to_string(root().join("docs/clients/etcd.md"))?;
    for file in files {
        ensure!(page.contains(&format!("]({language}/{file})")), "docs/clients/etcd.md does not link to {file}");
    }
    let Some(program) = foreign(&format!("guide-{language}"))? else { return Ok(()) };
    let certs = TestCerts::new()?;
    for kind in [Kind::Etcd, Kind::Conclave] {
        let server = secure(kind, certs.flags("", &certs.good, true))?;
        for file in &files[1..] {
            let mut command = Command::new(&program);
            command.arg(file).env("ETCDCTL_ENDPOINTS", format!("https://{}", server.client));
            command.env("ETCDCTL_CACERT", &certs.ca.file);
            command.env("ETCDCTL_CERT", &certs.good.certificate).env("ETCDCTL_KEY", &certs.good.key);
            let ended = run_to_end(command)?;
            let promised = page.contains(&format!("```\n{}```\n", ended.stdout));
            ensure!(ended.status.success() && promised, "{file} of {}: {ended:#?}\n{}", kind.name(), server.log());
        }
    }
    Ok(())
}

#[test]
fn the_go_guide_runs_as_documented() -> Result<()> {
    guide("go", ["store/store.go", "lock/main.go", "discovery/main.go", "election/main.go"])
}

#[test]
fn the_python_guide_runs_as_documented() -> Result<()> {
    guide("python", ["store.py", "lock.py", "discovery.py", "election.py"])
}

#[test]
fn the_java_guide_runs_as_documented() -> Result<()> {
    let files = ["Store.java", "FencedLock.java", "Discovery.java", "LeaderElection.java"];
    guide("java", files.map(|file| format!("src/main/java/conclave/example/{file}")).each_ref().map(String::as_str))
}

/// alice's etcdctl commands and their standard input. An older etcdctl rejects unknown ones for both servers alike.
const COMMANDS: &[(&str, &str)] = &[
    ("put a/1 one", ""),
    ("put a/1 uno --prev-kv", ""),
    ("put a/typed", "many\nlines\n"),
    ("get a/ --prefix", ""),
    ("get a/ --prefix --keys-only --sort-by=MODIFY --order=DESCEND", ""),
    ("get a/1 --rev=3 --hex", ""),
    ("get b", ""),
    ("get a c", ""),
    ("put b 2", ""),
    ("txn", "value(\"a/1\") = \"uno\"\n\nput a/txn yes\nget a/1\n\nget b\n\n"),
    ("txn", "value(\"a/1\") = \"uno\"\n\nput a/txn yes\nget a/1\n\ndel a/txn\n\n"),
    ("del a/txn --prev-kv", ""),
    ("lock a/lock echo held", ""),
    ("lock b echo held", ""),
    ("get a/lock --prefix", ""),
    ("user get alice", ""),
    ("user get root", ""),
    ("role get a", ""),
    ("user list", ""),
    ("auth status", ""),
    ("auth disable", ""),
    ("compaction 3", ""),
    ("get a/1 --user=alice:wrong", ""),
    ("get a/1 --user=nobody:wonder", ""),
    ("get a/1 --rev=99", ""),
];

/// Everything that one etcdctl prints of one server.
fn printed_of(server: &Server, certs: &TestCerts, program: Option<&Path>) -> Result<Vec<(String, Printed)>> {
    let mut ctl = Ctl::new(server.client, certs, Some(&certs.good));
    if let Some(program) = program {
        ctl.bare = Bare::new(server.client).by(program.to_owned());
    }
    let mut all = Vec::new();
    let run = |line: &str, typed: &str| -> Result<Printed> {
        let mut words = ctl.args(&line.split(' ').collect::<Vec<_>>());
        if !line.contains("--user=") {
            words.push("--user=alice:wonder");
        }
        ctl.bare.run(&words, typed)
    };
    for (line, typed) in COMMANDS {
        all.push(((*line).to_owned(), run(line, typed)?));
    }
    let granted = run("lease grant 600", "")?.out;
    let id = granted.split(' ').nth(1).with_context(|| format!("no ID in {granted:?}"))?;
    let leased =
        ["put a/leased x --lease=ID", "lease timetolive ID --keys", "lease keep-alive ID --once", "lease revoke ID"];
    for line in leased.into_iter().chain(["get a/leased", "endpoint health", "version"]) {
        let mut printed = run(&line.replace("ID", id), "")?;
        let own = printed.out.replace(id, "ID").replace(&server.client.to_string(), "SERVER");
        printed.out = without_numbers(&own);
        all.push((line.to_owned(), printed));
    }
    let user = ["watch", "a/", "--prefix", "--rev=2", "--user=alice:wonder"];
    let (success, out, errors) = (true, ctl.bare.follow(&ctl.args(&user))?.until("lines")?.join("\n"), Vec::new());
    all.push(("watch".to_owned(), Printed { success, code: None, out, errors }));
    Ok(all)
}

fn assert_same_output(version: &str, program: Option<&Path>) -> Result<()> {
    let certs = TestCerts::new()?;
    let [etcd, conclave] = servers(&certs)?.each_ref().map(|server| printed_of(server, &certs, program));
    let (etcd, conclave) = (etcd?, conclave?);
    for (etcd, conclave) in etcd.iter().zip(&conclave) {
        assert_eq!(etcd, conclave, "etcdctl {version} output differs between etcd and Conclave");
    }
    let healthy = etcd.iter().filter(|(_, printed)| printed.success).count();
    assert!(healthy > 15 && healthy < etcd.len() - 5, "expected both successes and failures: {etcd:#?}");
    Ok(())
}

#[test]
fn etcdctl_3_4_sees_no_difference() -> Result<()> {
    foreign("etcdctl-3.4")?.map_or(Ok(()), |program| assert_same_output("3.4", Some(&program)))
}

#[test]
fn etcdctl_3_5_sees_no_difference() -> Result<()> {
    foreign("etcdctl-3.5")?.map_or(Ok(()), |program| assert_same_output("3.5", Some(&program)))
}

#[test]
fn etcdctl_3_7_sees_no_difference() -> Result<()> {
    assert_same_output("3.7", None)
}
