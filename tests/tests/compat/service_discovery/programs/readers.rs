//! Programs that follow services and keys.

use std::{collections::BTreeSet, fs, io::Write, os::unix::net::UnixStream, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::{
    drop_in::{Started, file_with, retry_until_ok},
    process::{free_ports, root},
};
use serde_json::json;

use super::Site;
use crate::{
    applications::install,
    service_discovery::{Member, get},
};

fn register(site: &Site, address: &str, port: u16) -> Result<()> {
    let check = json!({ "CheckID": address, "TTL": "1h", "Status": "passing" });
    let service = json!({ "Name": "web", "ID": address, "Address": address, "Port": port, "Check": check });
    site.ports.put("agent/service/register", &service.to_string())
}

/// Waits until exactly these addresses are in service in HAProxy.
fn await_backends(site: &Site, expected: &BTreeSet<String>) -> Result<()> {
    const RUNNING: &str = "2";
    retry_until_ok(|| {
        let mut admin = UnixStream::connect(site.path("admin"))?;
        admin.write_all(b"show servers state web\n")?;
        let state = std::io::read_to_string(admin)?;
        let rows = state.lines().map(|line| line.split(' ').collect::<Vec<_>>());
        let found: BTreeSet<_> = rows.filter(|row| row.get(5) == Some(&RUNNING)).map(|row| row[4].to_owned()).collect();
        ensure!(found == *expected, "HAProxy uses {} backends: {found:?}", found.len());
        Ok(())
    })
}

#[tokio::test]
#[ignore = "long: installs HAProxy"]
async fn haproxy_uses_all_of_sixty_backends() -> Result<()> {
    let mut site = Site::start()?;
    let (front, back) = free_ports()?;
    let mut addresses: BTreeSet<_> = (1..=60).map(|n| format!("127.0.1.{n}")).collect();
    addresses.iter().try_for_each(|address| register(&site, address, back.port()))?;
    let binds: Vec<_> = addresses.iter().map(|address| format!("{address}:{}", back.port())).collect();
    let config = format!(
        "global
           maxconn 100
           stats socket unix@admin
         defaults
           mode http
           timeout connect 30s
           timeout client 30s
           timeout server 30s
         resolvers registry
           nameserver one {}
           accepted_payload_size 8192
           hold valid 1s
         frontend instances
           bind {}
           http-request return content-type text/plain lf-string %[dst]
         listen web
           bind {front}
           balance roundrobin
           server-template web 70 _web._tcp.service.conclave resolvers registry resolve-prefer ipv4 init-addr none\n",
        site.ports.dns,
        binds.join(",")
    );
    fs::write(site.path("haproxy.cfg"), config)?;
    let mut command = site.command("haproxy")?;
    command.args(["-db", "-f", "haproxy.cfg"]);
    let mut haproxy = Started::new(command)?;
    await_backends(&site, &addresses)?;

    site.kill_leader().await?;
    retry_until_ok(|| site.ports.put("agent/check/fail/127.0.1.7", ""))?;
    addresses.remove("127.0.1.7");
    await_backends(&site, &addresses)?;

    let reached = (0..3 * addresses.len()).map(|_| Ok(get(front, "/", &[])?.1)).collect::<Result<BTreeSet<_>>>()?;
    assert_eq!(reached, addresses);
    haproxy.stop()?;
    assert_eq!(haproxy.log().matches("going DOWN").count(), 1, "{}", haproxy.log());
    Ok(())
}

#[test]
#[ignore = "long: downloads the Java client"]
fn the_java_client_uses_services_keys_and_locks() -> Result<()> {
    // Compile first, so that the compiler does not use up the time that the calls have.
    let launcher = install("consul-java")?;
    let classes = tempfile::tempdir()?;
    let jars = launcher.with_file_name("../target/dependency/*");
    let class_path = std::env::join_paths([classes.path(), &jars])?;
    let mut javac = Command::new("javac");
    javac.arg("-cp").arg(&class_path).arg("-d").arg(classes.path());
    ensure!(javac.arg(root().join("tests/foreign/consul-java/src/Visit.java")).status()?.success(), "javac failed");

    let member = Member::start(&[])?;
    let mut java = Command::new(launcher);
    java.arg("-cp").arg(class_path).arg("Visit").arg(format!("http://{}", member.ports.http));
    Started::new(java)?.until("all calls succeeded").map(drop)
}

#[tokio::test]
#[ignore = "long: builds consul-template"]
async fn consul_template_renders_keys_and_services() -> Result<()> {
    const TEMPLATE: &str = concat!(
        r#"<{{ keyOrDefault "colour" "none" }}|{{ range tree "app" }}{{ .Key }}={{ .Value }}{{ end }}|"#,
        r#"{{ range service "web" }}{{ .Address }}{{ end }}>"#,
    );
    let mut site = Site::start()?;
    let rendered = site.path("rendered");
    fs::write(site.path("template"), TEMPLATE)?;
    let mut command = site.command("consul-template")?;
    command.args(["-template=template:rendered", "-vault-renew-token=false"]);
    let _template = Started::new(command)?;
    file_with(&rendered, "<none||>")?;

    site.ports.put("kv/colour", "green")?;
    site.ports.put("kv/app/db/port", "5432")?;
    register(&site, "127.0.0.2", 80)?;
    file_with(&rendered, "<green|db/port=5432|127.0.0.2>")?;

    site.kill_leader().await?;
    retry_until_ok(|| site.ports.put("kv/colour", "red"))?;
    site.ports.call("DELETE", "kv/app?recurse", "")?.ok()?;
    site.ports.put("agent/check/fail/127.0.0.2", "")?;
    file_with(&rendered, "<red||>").map(drop)
}
