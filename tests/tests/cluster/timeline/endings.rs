//! Causes each kind of ending with real clients, all at once in one cluster.

use std::{fs, process::Stdio};

use anyhow::{Context, Result, ensure};
use chrono::{DateTime, SecondsFormat, TimeDelta, Utc};
use conclave_client::{Client, KeyValue, Keys, Session};
use conclave_state::state::LEVEL;
use conclave_tests::{
    cluster::{Cluster, eventually},
    consul_keys::KeyClient,
    process::{Kind, Process, root},
};
use conclave_wire::{etcdserverpb as pb, v3lockpb::LockRequest};
use futures::future::{join_all, try_join_all};
use rustix::process::Signal;
use serde_json::{Value, json};

use super::{PATIENT, only_span, present, run, spans, time_of};

const ADDRESS: &str = "192.0.2.7:80";
/// The TTL of the leases that must expire. A busy machine can use them before that.
const SHORT_TTL_S: i64 = 6;

/// How a `conclavectl` command is made to end.
#[derive(Clone, Copy)]
enum Trigger {
    Signal(Signal),
    /// Creates the file `NAME.end`, after which its program runs these words.
    Program(&'static str),
    /// Creates that file, which fails its check.
    Check,
}

/// Each case runs both as a lock and as a service. It has the cause, a part of the detail, and the trigger.
const COMMANDS: [(&str, &str, Trigger); 6] = [
    ("released", "", Trigger::Signal(Signal::TERM)),
    ("program_exited", "exit code 3", Trigger::Program("exit 3")),
    ("program_killed", "signal 9", Trigger::Program("kill -9 $$")),
    ("failed_check", "", Trigger::Check),
    ("connection_closed", "", Trigger::Signal(Signal::KILL)),
    ("fell_silent", "", Trigger::Signal(Signal::STOP)),
];

/// The expected record of the only holder or instance of a name.
#[derive(Debug)]
struct Expected {
    name: String,
    /// JSON pointers into the span, and their values.
    fields: Vec<(&'static str, Value)>,
    detail: &'static str,
    /// A time before the start, one between the start and the end, and one after the end.
    times: [DateTime<Utc>; 3],
}

impl Expected {
    fn new(name: &str, cause: &str) -> Self {
        let fields = vec![("/ending/cause", json!(cause))];
        Self { name: name.to_owned(), fields, detail: "", times: [Utc::now(); 3] }
    }

    fn with(&mut self, pointer: &'static str, value: impl Into<Value>) {
        self.fields.push((pointer, value.into()));
    }

    fn with_process(&mut self, pid: u32) -> Result<()> {
        self.with("/client/pid", pid);
        self.with("/client/host", fs::read_to_string("/proc/sys/kernel/hostname")?.trim());
        Ok(())
    }

    /// Waits for the name's key, and returns it.
    async fn begin(&mut self, client: &Client) -> Result<KeyValue> {
        let key = eventually(&self.name, async || self.keys(client).await?.pop().context("no key yet")).await?;
        self.with("/token", key.create_revision);
        self.mark_held().await?;
        Ok(key)
    }

    async fn mark_held(&mut self) -> Result<()> {
        self.times[1] = present().await.parse()?;
        Ok(())
    }

    async fn end(mut self, client: &Client) -> Result<Self> {
        eventually(&format!("end of {}", self.name), async || {
            ensure!(self.keys(client).await?.is_empty());
            Ok(())
        })
        .await?;
        self.times[2] = Utc::now();
        Ok(self)
    }

    async fn keys(&self, client: &Client) -> Result<Vec<KeyValue>> {
        Ok(client.list(&Keys::prefix(format!("{}/", self.name))).await?.kvs)
    }

    fn check(&self, span: &Value) -> Result<()> {
        for (pointer, value) in &self.fields {
            ensure!(span.pointer(pointer) == Some(value), "{pointer} is not {value}");
        }
        ensure!(span["ending"]["detail"].as_str().is_some_and(|detail| detail.contains(self.detail)), "wrong detail");
        let text = span["ending"]["text"].as_str().context("no text")?;
        let page = fs::read_to_string(root().join("docs/timeline.md"))?;
        let mut causes =
            page.lines().filter(|line| line.starts_with("| `")).flat_map(|row| row.split('`').skip(1).step_by(2));
        ensure!(causes.any(|cause| text.starts_with(cause)), "the manual does not list the cause");

        // While writes arrive together, a time may be up to a second late.
        let [before, held, after] = self.times;
        let is_between = |time, from: DateTime<Utc>, to| {
            (from - TimeDelta::milliseconds(1)..=to + TimeDelta::seconds(1)).contains(&time)
        };
        ensure!(is_between(time_of(&span["end"]["time"])?, held, after), "wrong end");
        if span["ending"]["cause"] == "restore" {
            ensure!(span["start"]["time"].is_null(), "the restored cluster cannot know the start");
        } else {
            ensure!(is_between(time_of(&span["start"]["time"])?, before, held), "wrong start");
        }
        Ok(())
    }
}

struct Site {
    cluster: Cluster,
    client: Client,
    consul: KeyClient,
}

impl Site {
    /// Starts three members from a snapshot in which a lock is held. Its holder does not return.
    async fn restore() -> Result<(Self, Expected)> {
        let origin = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
        origin.wait_for_feature_level(LEVEL).await?;
        let mut expected = Expected::new("restored", "restore");
        let holder = Process::spawn(origin.conclavectl(0, "lock restored")?.stdout(Stdio::null()))?;
        expected.begin(&origin.root(0).await?).await?;

        let mut cluster = Cluster::plan(Kind::Conclave, 3, 1)?;
        let snapshot = cluster.dir().join("snapshot").display().to_string();
        run(&origin, 0, &format!("snapshot save {snapshot}")).await?;
        drop((holder, origin));
        for n in 0..3 {
            run(&cluster, n, &format!("snapshot restore {snapshot} {}", cluster.restore_flags(n))).await?;
        }

        let consul = KeyClient::plan(&mut cluster, 1)?;
        cluster.resume(0..3).await?;
        cluster.wait_for_feature_level(LEVEL).await?;
        let client = cluster.root(0).await?;
        Ok((Self { cluster, client, consul }, expected))
    }

    /// Runs `conclavectl lock` or `service register` through member `n`, and ends it.
    async fn command(&self, n: usize, kind: &str, case: (&str, &'static str, Trigger)) -> Result<Expected> {
        let (cause, detail, trigger) = case;
        let name = format!("{kind}-{cause}");
        let mut expected = Expected { detail, ..Expected::new(&name, cause) };
        expected.with("/kind", kind);

        let ttl_s = if matches!(trigger, Trigger::Signal(Signal::KILL | Signal::STOP)) { 10 } else { 60 };
        let (line, flags_for_program) = match kind {
            "holder" => (format!("lock {name} --ttl={ttl_s}"), ""),
            _ => (format!("service register {name} {ADDRESS} --session-ttl={ttl_s}s"), " --no-wait"),
        };
        let mut command = match trigger {
            Trigger::Signal(_) => self.cluster.conclavectl(n, &line)?,
            _ => self.cluster.conclavectl(n, &(line + flags_for_program))?,
        };
        match trigger {
            Trigger::Signal(_) => &mut command,
            Trigger::Program(end) => {
                command.args(["--", "sh", "-c", &format!("until test -e {name}.end; do sleep 0.2; done; {end}")])
            }
            Trigger::Check => command
                .args([&format!("--check=exec:test ! -e {name}.end"), "--interval=200ms", "--check-timeout=20s"])
                .args(if kind == "holder" { &["--start-period=1ms"][..] } else { &[] })
                .args(["--", "sleep", "600"]),
        };

        let log = self.cluster.dir().join(format!("{name}.log"));
        let process = Process::spawn_logged(command.stdin(Stdio::null()), &log)?;
        expected.with_process(process.id())?;
        expected.begin(&self.client).await.with_context(|| process.output().unwrap_or_default())?;
        match trigger {
            Trigger::Signal(signal) => process.signal(signal)?,
            _ => fs::write(self.cluster.dir().join(format!("{name}.end")), "")?,
        }
        expected.end(&self.client).await
    }

    /// Another client deletes the holder's key, or revokes its lease.
    async fn forced_release(&self, name: &str) -> Result<Expected> {
        let mut expected = Expected::new(name, "deleted");
        expected.with_process(std::process::id())?;
        let session = Session::begin(&self.cluster.root(1).await?, PATIENT).await?;
        let _guard = session.mutex(name).lock().await?;
        let KeyValue { key, lease, .. } = expected.begin(&self.client).await?;

        let mut other = self.cluster.client(2).await?;
        match name {
            "revoked" => drop(other.lease.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await?),
            _ => drop(other.kv.delete_range(pb::DeleteRangeRequest { key, ..Default::default() }).await?),
        }
        expected.end(&self.client).await
    }

    /// Uses only etcd's API, and revokes the lease or lets it expire.
    async fn etcd_client(&self, kind: &str, cause: &str) -> Result<Expected> {
        let name = format!("etcd-{kind}-{cause}");
        let mut expected = Expected::new(&name, cause);
        let mut etcd = self.cluster.client(2).await?;
        let ttl = if cause == "released" { 600 } else { SHORT_TTL_S };
        let lease = etcd.lease.lease_grant(pb::LeaseGrantRequest { id: 0, ttl }).await?.into_inner().id;
        expected.with("/kind", kind);
        expected.with("/lease", format!("{lease:x}"));

        if kind == "holder" {
            etcd.lock.lock(LockRequest { name: name.into(), lease }).await?;
        } else {
            let (key, value) = (format!("{name}/{ADDRESS}").into(), json!({ "Addr": ADDRESS }).to_string().into());
            etcd.kv.put(pb::PutRequest { key, value, lease, ..Default::default() }).await?;
        }
        expected.begin(&self.client).await?;
        if cause == "released" {
            etcd.lease.lease_revoke(pb::LeaseRevokeRequest { id: lease }).await?;
        }
        expected.end(&self.client).await
    }

    async fn consul_lock(&self, cause: &str) -> Result<Expected> {
        let name = format!("consul/{cause}");
        let mut expected = Expected::new(&name, cause);
        let settings = match cause {
            "failed_check" => {
                // A check of the node would also withdraw the other cases' instances.
                let service = json!({ "Name": "db", "Check": { "TTL": "1h", "Status": "passing" } });
                self.consul.call("PUT", "agent/service/register", &service.to_string())?.ok()?;
                json!({ "Checks": ["service:db"] })
            }
            "lease_not_renewed" => json!({ "TTL": "10s" }),
            _ => json!({}),
        };
        let session = self.consul.create_session(&settings.to_string())?;
        ensure!(self.consul.acquire(&name, &session)?);
        expected.with("/id", &*session);
        expected.mark_held().await?;

        match cause {
            "failed_check" => drop(self.consul.call("PUT", "agent/check/fail/service:db", "")?.ok()?),
            "released" => ensure!(self.consul.release(&name, &session)?),
            _ => {}
        }
        let holder = format!("/consul/~state/holders/{name}");
        eventually(&format!("end of {name}"), async || {
            ensure!(self.client.get(holder.clone()).await?.is_none());
            Ok(())
        })
        .await?;
        expected.end(&self.client).await
    }

    async fn consul_service(&self, cause: &str) -> Result<Expected> {
        let name = format!("consul-{cause}");
        let mut expected = Expected::new(&name, cause);
        expected.with("/kind", "instance");
        let check = json!({ "TTL": "1h", "Status": "passing" });
        let instance = json!({ "Name": name, "Address": "192.0.2.7", "Port": 80, "Check": check });
        self.consul.call("PUT", "agent/service/register", &instance.to_string())?.ok()?;
        expected.begin(&self.client).await?;

        let path = if cause == "released" { "agent/service/deregister/" } else { "agent/check/fail/service:" };
        self.consul.call("PUT", &format!("{path}{name}"), "")?.ok()?;
        expected.end(&self.client).await
    }

    async fn cause_endings(&self, restored: Expected) -> Result<Vec<Expected>> {
        let both_kinds = COMMANDS.into_iter().flat_map(|case| [("holder", case), ("instance", case)]);
        let etcd_cases = ["holder", "instance"].map(|kind| [(kind, "released"), (kind, "lease_not_renewed")]);
        let groups = tokio::try_join!(
            try_join_all([restored.end(&self.client)]),
            try_join_all(both_kinds.enumerate().map(|(n, (kind, case))| self.command(n % 3, kind, case))),
            try_join_all(["deleted", "revoked"].map(|name| self.forced_release(name))),
            try_join_all(etcd_cases.concat().into_iter().map(|(kind, cause)| self.etcd_client(kind, cause))),
            try_join_all(["released", "failed_check", "lease_not_renewed"].map(|cause| self.consul_lock(cause))),
            try_join_all(["released", "failed_check"].map(|cause| self.consul_service(cause))),
        )?;
        Ok(<[_; 6]>::from(groups).into_iter().flatten().collect())
    }

    /// Checks every ending through every member, and reports all that are wrong.
    async fn check(&self, endings: &[Expected]) -> Result<()> {
        let mut problems = Vec::new();
        for expected in endings {
            for span in join_all((0..3).map(|n| only_span(&self.cluster, n, &expected.name))).await {
                let checked = span.and_then(|span| expected.check(&span).with_context(|| span.to_string()));
                problems.extend(checked.err().map(|error| format!("{expected:?}: {error:#}")));
            }
        }
        ensure!(problems.is_empty(), "{}", problems.join("\n"));
        Ok(())
    }
}

#[tokio::test]
async fn every_member_tells_each_ending_after_a_compaction_and_a_restart_of_all() -> Result<()> {
    let (mut site, restored) = Site::restore().await?;
    let endings = site.cause_endings(restored).await?;
    site.check(&endings).await.context("before the restart")?;
    for n in 0..3 {
        site.cluster.wait_for_log(n, "holder-fell_silent").await?;
    }

    let revision = site.client.put("last", "").await?;
    run(&site.cluster, 0, &format!("compaction --physical {revision}")).await?;
    site.cluster.stop(0).await?;
    site.cluster.kill(1)?;
    site.cluster.kill(2)?;
    site.cluster.resume(0..3).await?;
    site.check(&endings).await.context("after the restart")?;

    // This holder's session outlasted its process by seconds.
    let silent = endings.iter().find(|ending| ending.name == "holder-fell_silent").context("no such case")?;
    let [before, held, after] = silent.times;
    let margin = TimeDelta::milliseconds(1_100);
    for (time, holders) in [(before - TimeDelta::milliseconds(1), 0), (held + margin, 1), (after + margin, 0)] {
        let arguments = format!("{} --at={}", silent.name, time.to_rfc3339_opts(SecondsFormat::Millis, true));
        let found = eventually("a time in the past", async || spans(&site.cluster, 2, &arguments).await).await?;
        assert_eq!(found.len(), holders, "{arguments}: {found:#?}");
    }
    Ok(())
}
