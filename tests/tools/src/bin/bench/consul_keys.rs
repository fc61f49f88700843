//! Compares the memory that Conclave and Consul need for blocked queries of keys.

use std::process::Command;

use anyhow::{Result, ensure};
use conclave_tests::{
    consul::{Connection, Ports, Reply},
    process::{Kind, Options, Server, script},
};

use super::{
    Plan,
    discovery::{raise_file_limit, resident_mb},
    page::{Page, first_line},
};

const KEYS: u32 = 1000;
const VALUE_BYTES: usize = 256;
const BLOCKED_QUERIES: u32 = 10_000;

struct System {
    ports: Ports,
    pid: u32,
}

pub(super) fn run(plan: &Plan) -> Result<Page> {
    raise_file_limit()?;
    let program = script("scripts/applications.sh", &["consul"])?;
    let mut page = Page { versions: vec![first_line(Command::new(&program).arg("version"))?], ..Page::default() };

    let ours = Ports::free()?;
    let flags = [ours.flags(), vec![format!("--max-connections-per-address={}", 2 * BLOCKED_QUERIES)]].concat();
    let conclave = Server::start(Kind::Conclave, &Options { flags, ..Options::default() })?;
    ours.wait_until_writable()?;
    let theirs = Ports::free()?;
    let dir = tempfile::tempdir()?;
    let consul = theirs.start_consul(&program, dir.path())?;
    let systems = [(ours, conclave.pid()), (theirs, consul.pid())].map(|(ports, pid)| System { ports, pid });
    systems.iter().try_for_each(System::fill)?;

    let queries = BLOCKED_QUERIES / plan.shrink;
    let name = format!("Resident MB with {queries} blocked queries");
    if plan.has(&name) {
        let values = [vec![systems[0].blocked_mb(queries)?], vec![systems[1].blocked_mb(queries)?]];
        page.measurement_with_goal(&name, Some(0.25), values);
    }
    Ok(page)
}

impl System {
    fn connect(&self) -> Result<Connection> {
        Connection::open(self.ports.http)
    }

    fn fill(&self) -> Result<()> {
        let mut connection = self.connect()?;
        (0..KEYS).try_for_each(|key| write_key(&mut connection, key))
    }

    /// Blocks queries on their own connections, measures, and then checks that each was waiting for its key to change.
    fn blocked_mb(&self, queries: u32) -> Result<f64> {
        let mut blocked = Vec::new();
        for path in (0..queries).map(|query| key_path(query % KEYS)) {
            let mut connection = self.connect()?;
            let index = get(&mut connection, &path)?.index;
            connection.send("GET", &format!("{path}?index={index}"), "")?;
            blocked.push((connection, index));
        }
        let megabytes = resident_mb(self.pid)?;

        self.fill()?;
        for (mut connection, index) in blocked {
            ensure!(connection.receive()?.ok()?.index > index, "a query did not block");
        }
        Ok(megabytes)
    }
}

fn key_path(key: u32) -> String {
    format!("kv/keys/{key:04}")
}

/// The value is new, because both servers skip an identical write.
fn write_key(connection: &mut Connection, key: u32) -> Result<()> {
    put(connection, &key_path(key), &format!("{:0VALUE_BYTES$}", rand::random::<u128>()))
}

fn put(connection: &mut Connection, path: &str, value: &str) -> Result<()> {
    let reply = connection.send("PUT", path, value)?.receive()?;
    ensure!(reply.body.trim() == "true", "{path}: {reply:?}");
    Ok(())
}

fn get(connection: &mut Connection, path: &str) -> Result<Reply> {
    connection.send("GET", path, "")?.receive()?.ok()
}
