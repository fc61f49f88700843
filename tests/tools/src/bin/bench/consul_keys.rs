//! Compares keys and locks with Consul, through its HTTP API: CPU time per operation, and memory for blocked queries.

use std::{process::Command, time::Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    consul::{Connection, Ports, Reply},
    process::{Kind, Options, Server, script},
};

use super::{
    Plan,
    discovery::{cpu_us, raise_file_limit, resident_mb},
    page::{Page, first_line, interleaved},
};

const CLIENTS: u32 = 16;
const KEYS: u32 = 1000;
const VALUE_BYTES: usize = 256;
const BLOCKED_QUERIES: u32 = 10_000;

type Operation = fn(&System) -> Result<f64>;

struct System {
    ports: Ports,
    pid: u32,
    seconds: u32,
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
    let systems = [(ours, conclave.pid()), (theirs, consul.pid())].map(|(ports, pid)| System {
        ports,
        pid,
        seconds: plan.seconds,
    });
    systems.iter().try_for_each(System::fill)?;

    // Memory comes first, so that it does not depend on how many writes each side completed.
    let queries = BLOCKED_QUERIES / plan.shrink;
    let name = format!("Resident MB with {queries} blocked queries");
    if plan.has(&name) {
        let values = [vec![systems[0].blocked_mb(queries)?], vec![systems[1].blocked_mb(queries)?]];
        page.measurement_with_goal(&name, Some(0.25), values);
    }
    let operations: [(&str, Operation); 3] = [
        ("CPU µs per key write", System::write_us),
        ("CPU µs per key read", System::read_us),
        ("CPU µs per lock handover", System::handover_us),
    ];
    for (name, measure) in operations.into_iter().filter(|(name, _)| plan.has(name)) {
        page.measurement_with_goal(name, Some(0.5), interleaved(plan.rounds, |side| measure(&systems[side]))?);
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

    /// Repeats an operation for the length of a measurement, and returns the count.
    fn repeat(&self, mut operation: impl FnMut() -> Result<()>) -> Result<u32> {
        let started = Instant::now();
        let mut count = 0;
        while started.elapsed().as_secs() < u64::from(self.seconds) {
            operation()?;
            count += 1;
        }
        Ok(count)
    }

    fn write_us(&self) -> Result<f64> {
        cpu_us(self.pid, CLIENTS, |_| {
            let mut connection = self.connect()?;
            self.repeat(|| write_key(&mut connection, rand::random_range(0..KEYS)))
        })
    }

    fn read_us(&self) -> Result<f64> {
        cpu_us(self.pid, CLIENTS, |_| {
            let mut connection = self.connect()?;
            self.repeat(|| {
                let reply = get(&mut connection, &key_path(rand::random_range(0..KEYS)))?;
                ensure!(reply.body.len() > VALUE_BYTES, "{reply:?}");
                Ok(())
            })
        })
    }

    /// Each client passes a lock between two sessions. The waiter blocks on the key, as Consul's Go client does.
    fn handover_us(&self) -> Result<f64> {
        cpu_us(self.pid, CLIENTS, |_| {
            let key = format!("kv/locks/{}", rand::random::<u64>());
            let mut holder = (self.connect()?, self.create_session()?);
            let mut waiter = (self.connect()?, self.create_session()?);
            put(&mut holder.0, &format!("{key}?acquire={}", holder.1), "")?;
            self.repeat(|| {
                let index = get(&mut waiter.0, &key)?.index;
                waiter.0.send("GET", &format!("{key}?index={index}"), "")?;
                put(&mut holder.0, &format!("{key}?release={}", holder.1), "")?;
                ensure!(!waiter.0.receive()?.ok()?.body.contains(&holder.1), "the waiter missed the release");
                put(&mut waiter.0, &format!("{key}?acquire={}", waiter.1), "")?;
                std::mem::swap(&mut holder, &mut waiter);
                Ok(())
            })
        })
    }

    fn create_session(&self) -> Result<String> {
        let session = self.ports.call("PUT", "session/create", r#"{"TTL":"1h"}"#)?.ok()?.json()?;
        Ok(session["ID"].as_str().context("the session has no ID")?.to_owned())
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
