//! Compares single-key reads and writes with ZooKeeper and Consul.

use std::{
    fs,
    net::TcpStream,
    path::Path,
    process::{Child, Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::eventually,
    consul::Ports,
    process::{Kind, Options, Server, free_ports, skip},
};

use super::{
    Plan,
    one::{GET, PUT},
    page::{Page, first_line, interleaved},
    sample::{Load, Target, generate, measure, target_flags},
};

/// The path in Debian's package.
const ZOOKEEPER: &str = "/usr/share/java/zookeeper.jar";
const ROWS: [(&str, Load); 3] =
    [("put 256 B, 1 client", Load { clients: 1, ..PUT }), ("put 256 B, 64 clients", PUT), ("get, 64 clients", GET)];
/// Warm-up seconds per load, for Java's JIT compiler.
const WARM: u32 = 5;

/// A ZooKeeper or Consul server.
struct Other {
    child: Child,
    endpoint: String,
    version: String,
}

impl Drop for Other {
    fn drop(&mut self) {
        let _ = (self.child.kill(), self.child.wait());
    }
}

/// Starts a server, or returns `None` if it is not installed.
type Start = fn(&Path) -> Result<Option<Other>>;

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::default();
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    for (name, start) in [("ZooKeeper", zookeeper as Start), ("Consul", consul)] {
        let dir = tempfile::tempdir()?;
        let Some(other) = start(dir.path())? else {
            skip(&format!("no {name}"));
            continue;
        };
        page.versions.push(other.version.clone());
        let mut flags = target_flags(std::slice::from_ref(&other.endpoint), &[other.child.id()], dir.path())?;
        flags.push(format!("-system={}", name.to_lowercase()));
        runtime.block_on(eventually(name, async || {
            TcpStream::connect(&other.endpoint)?;
            generate(&flags, Load { clients: 1, keys: 1, ..PUT }, None, 1)
        }))?;
        let ours = Server::start(Kind::Conclave, &Options::default())?;
        for (row, load) in ROWS.into_iter().filter(|(row, _)| plan.has(row)) {
            generate(&flags, load, None, WARM)?;
            let samples = interleaved(plan.rounds, |side| match side {
                0 => measure(&Target::of(&ours), load, None, plan.seconds),
                _ => generate(&flags, load, None, plan.seconds),
            });
            page.row(&format!("{name}: {row}"), &[], samples?)?;
        }
    }
    Ok(page)
}

fn quietly(command: &mut Command) -> Result<Child> {
    command
        .stdin(Stdio::null())
        .stdout(Stdio::null())
        .stderr(Stdio::null())
        .spawn()
        .with_context(|| format!("{command:?}"))
}

fn zookeeper(dir: &Path) -> Result<Option<Other>> {
    if !Path::new(ZOOKEEPER).exists() {
        return Ok(None);
    }
    let java = |class: &str| {
        let mut java = Command::new("java");
        java.args(["-cp", ZOOKEEPER, &format!("org.apache.zookeeper.{class}")]);
        java
    };
    let (address, settings) = (free_ports()?.0, dir.join("zoo.cfg"));
    let (dir, port) = (dir.display(), address.port());
    let lines = format!("dataDir={dir}\nclientPortAddress=127.0.0.1\nclientPort={port}\nadmin.enableServer=false\n");
    fs::write(&settings, lines)?;
    let version = first_line(&mut java("version.VersionInfoMain"))?;
    ensure!(!version.is_empty(), "{ZOOKEEPER} does not run");
    let child = quietly(java("server.ZooKeeperServerMain").arg(settings))?;
    Ok(Some(Other { child, endpoint: address.to_string(), version }))
}

fn consul(dir: &Path) -> Result<Option<Other>> {
    let Ok(version) = first_line(Command::new("consul").arg("version")) else { return Ok(None) };
    let ports = Ports::free()?;
    let child = quietly(&mut ports.consul_command(Path::new("consul"), dir)?)?;
    Ok(Some(Other { child, endpoint: ports.http.to_string(), version }))
}
