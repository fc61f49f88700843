//! Tests alarms, the quota, downgrades and automatic compaction through `etcdctl` and probes, against etcd and on three
//! members.

use std::net::{SocketAddr, TcpStream};

use anyhow::{Context, Result, ensure};
use bytes::Bytes;
use conclave_tests::{
    client::Client,
    cluster::{Cluster, Layout, eventually},
    corruption::tamper,
    etcdctl::{Ctl, FORMATS, Printed},
    http1::Connection,
    process::{Kind, Options, Server, run_to_end},
};
use conclave_wire::etcdserverpb::{self as pb, alarm_request::AlarmAction};

const NO_SPACE: i32 = 1;
const CORRUPT: i32 = 2;

/// An etcd and a conclave with the same flags.
struct Pair {
    servers: [Server; 2],
    ctls: [Ctl; 2],
}

impl Pair {
    async fn start(flags: &[&str]) -> Result<Self> {
        let options = Options { flags: flags.iter().map(|flag| (*flag).to_owned()).collect(), ..Options::default() };
        let servers = [Server::start(Kind::Etcd, &options)?, Server::start(Kind::Conclave, &options)?];
        servers.iter().try_for_each(Server::wait_for_versions)?;
        let ctls = [Ctl::new(&servers[0]).await?, Ctl::new(&servers[1]).await?];
        Ok(Self { servers, ctls })
    }

    fn same(&self, command: &str) -> Result<String> {
        self.same_input(command, "")
    }

    fn same_input(&self, command: &str, stdin: &str) -> Result<String> {
        let args: Vec<_> = command.split(' ').collect();
        let [a, b] = [self.ctls[0].run(&args, stdin)?, self.ctls[1].run(&args, stdin)?];
        ensure!(a == b, "etcdctl {command}\netcd:     {a:#?}\nconclave: {b:#?}");
        Ok(a.out)
    }

    /// Compares all formats except protobuf, which contains member IDs.
    fn same_in_all_formats(&self, command: &str) -> Result<()> {
        FORMATS
            .iter()
            .filter(|format| **format != "protobuf")
            .try_for_each(|format| self.same(&format!("{command} --write-out={format}")).map(drop))
    }

    fn same_page(&self, path: &str) -> Result<String> {
        let [a, b] = [get(self.servers[0].client, path)?, get(self.servers[1].client, path)?];
        ensure!(a == b, "GET {path}\netcd:     {a}\nconclave: {b}");
        Ok(a)
    }

    async fn alarm(&mut self, action: AlarmAction, kind: i32, own: bool) -> Result<()> {
        let mut responses = Vec::new();
        for ctl in &mut self.ctls {
            let id = ctl.client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner();
            let member_id = if own { id.members[0].id } else { 0 };
            let request = pb::AlarmRequest { action: action.into(), member_id, alarm: kind };
            let response = ctl.client.maintenance.alarm(request).await?.into_inner();
            responses
                .push(response.alarms.iter().map(|one| (one.member_id == member_id, one.alarm)).collect::<Vec<_>>());
        }
        ensure!(responses[0] == responses[1], "{action:?} {kind}: {responses:?}");
        Ok(())
    }

    /// Compares the status, ignoring sizes, times and indexes.
    async fn same_status(&mut self) -> Result<pb::StatusResponse> {
        let mut found = Vec::new();
        for ctl in &mut self.ctls {
            let status = ctl.client.maintenance.status(pb::StatusRequest {}).await?.into_inner();
            let errors = status.errors.iter().map(|error| without_spaces(&ctl.renamed(error))).collect();
            found.push(pb::StatusResponse {
                header: None,
                db_size: 0,
                db_size_in_use: 0,
                leader: 0,
                raft_index: 0,
                raft_term: 0,
                raft_applied_index: 0,
                errors,
                ..status
            });
        }
        ensure!(found[0] == found[1], "status\netcd:     {:#?}\nconclave: {:#?}", found[0], found[1]);
        Ok(found.swap_remove(1))
    }
}

/// Normalizes whitespace, which Go's protobuf deliberately varies.
fn without_spaces(text: &str) -> String {
    text.split_whitespace().collect::<Vec<_>>().join(" ")
}

/// Status line and body.
fn get(address: SocketAddr, path: &str) -> Result<String> {
    let response = Connection::new(TcpStream::connect(address)?).get(address, path)?;
    Ok(format!("{}\n", response.status_line) + &response.text()?)
}

/// Compares typical requests while an alarm is active.
fn requests(pair: &Pair) -> Result<()> {
    for command in ["put a 2", "get a", "del b", "put b 1", "lease grant 60", "alarm list"] {
        if command.starts_with("lease") {
            // The server chooses the ID, so compare only success.
            let [x, y] =
                [pair.ctls[0].run(&["lease", "grant", "60"], "")?, pair.ctls[1].run(&["lease", "grant", "60"], "")?];
            ensure!((x.success, &x.errors) == (y.success, &y.errors), "{x:?} {y:?}");
        } else {
            pair.same(command)?;
        }
    }
    pair.same_input("txn", "value(\"a\") = \"x\"\n\nput a 3\n\nget a\n\n")?;
    pair.same_input("txn", "\n\ndel c\n\n\n")?;
    for path in
        ["/health", "/health?exclude=NOSPACE", "/health?exclude=CORRUPT&exclude=NOSPACE", "/livez", "/readyz?verbose"]
    {
        // etcd lists the checks in map order.
        let sorted = |page: String| {
            let mut lines: Vec<_> = page.lines().map(str::to_owned).collect();
            lines.sort();
            lines
        };
        let [a, b] = [get(pair.servers[0].client, path)?, get(pair.servers[1].client, path)?];
        ensure!(sorted(a.clone()) == sorted(b.clone()), "GET {path}\netcd:     {a}\nconclave: {b}");
    }
    Ok(())
}

#[tokio::test]
async fn alarms_match_etcd() -> Result<()> {
    let mut pair = Pair::start(&[]).await?;
    for command in ["put a 1", "put b 1", "put c 1", "alarm list", "alarm disarm"] {
        pair.same(command)?;
    }
    for (kind, own) in [(NO_SPACE, true), (CORRUPT, true), (CORRUPT, false)] {
        pair.alarm(AlarmAction::Get, kind, own).await?;
        pair.alarm(AlarmAction::Activate, kind, own).await?;
        pair.alarm(AlarmAction::Activate, kind, own).await?;
        pair.same_in_all_formats("alarm list")?;
        let status = pair.same_status().await?;
        ensure!(status.errors.len() == 1, "{status:?}");
        requests(&pair)?;
        pair.same("compaction 3")?;
        pair.alarm(AlarmAction::Get, kind, own).await?;
        pair.alarm(AlarmAction::Get, 3 - kind, own).await?;
        pair.alarm(AlarmAction::Deactivate, kind, !own).await?;
        ensure!(pair.same("alarm disarm")?.lines().count() == 1, "one alarm is disarmed");
        requests(&pair)?;
    }
    // Alarm types unknown to the server.
    pair.alarm(AlarmAction::Activate, 0, true).await?;
    pair.alarm(AlarmAction::Activate, 7, true).await?;
    pair.same_page("/health")?;
    pair.same_status().await?;
    pair.alarm(AlarmAction::Deactivate, 0, true).await?;
    pair.alarm(AlarmAction::Deactivate, 7, true).await?;
    pair.same("alarm list")?;
    let [a, b] = [pair.ctls[0].run(&["defrag"], "")?, pair.ctls[1].run(&["defrag"], "")?];
    // Ignore the reported duration.
    let words = |printed: &Printed| printed.out.rsplit_once(' ').map(|(words, _)| words.to_owned());
    ensure!(a.success && b.success && words(&a) == words(&b), "{a:?} {b:?}");
    Ok(())
}

#[tokio::test]
async fn downgrades_are_refused() -> Result<()> {
    let mut pair = Pair::start(&["--downgrade-check-time=1s"]).await?;
    pair.same_page("/version")?;
    pair.same_status().await?;
    for target in ["3.5.0", "3.7.0", "3.8", "4.6", "x", "", "3.6.0.0", "3.6-rc"] {
        let mut responses = Vec::new();
        for ctl in &mut pair.ctls {
            let request = pb::DowngradeRequest { action: 0, version: target.to_owned() };
            let response = ctl.client.maintenance.downgrade(request).await;
            responses.push(
                response.map(|response| response.into_inner().version).map_err(|e| (e.code(), e.message().to_owned())),
            );
        }
        ensure!(responses[0] == responses[1], "{target}: {responses:?}");
    }
    pair.same("downgrade cancel")?;
    for action in ["validate", "enable"] {
        let printed = pair.ctls[1].run(&["downgrade", action, "3.6.0"], "")?;
        ensure!(!printed.success && format!("{printed:?}").contains("downgrade is not supported"), "{printed:?}");
    }
    pair.same_page("/version")?;
    pair.same_status().await.map(drop)
}

fn noise(seed: u64, length: usize) -> Bytes {
    use rand::{Rng, SeedableRng};
    let mut bytes = vec![0; length];
    rand_chacha::ChaCha8Rng::seed_from_u64(seed).fill_bytes(&mut bytes);
    bytes.into()
}

async fn put(client: &mut Client, key: String, seed: u64) -> Result<(), tonic::Status> {
    let request = pb::PutRequest { key: key.into(), value: noise(seed, 64 << 10), ..Default::default() };
    client.kv.put(request).await.map(drop)
}

/// Puts until the quota is exceeded, and returns the number of puts.
async fn fill(client: &mut Client, from: u64) -> Result<u64> {
    for number in from..from + 4_000 {
        match put(client, format!("fill/{number:06}"), number).await {
            Ok(()) => {}
            Err(status) => {
                ensure!(status.message() == "etcdserver: mvcc: database space exceeded", "{status:?}");
                ensure!(status.code() == tonic::Code::ResourceExhausted, "{status:?}");
                return Ok(number - from);
            }
        }
    }
    anyhow::bail!("the quota is never reached")
}

/// Follows etcd's procedure for a full quota: delete, compact, defragment, disarm.
async fn free_space(client: &mut Client, each: &mut [Client]) -> Result<()> {
    let delete = pb::DeleteRangeRequest { key: "fill/".into(), range_end: "fill0".into(), ..Default::default() };
    let deleted = client.kv.delete_range(delete).await.context("delete failed")?.into_inner();
    ensure!(deleted.deleted > 0, "nothing was deleted");
    let revision = deleted.header.context("missing header")?.revision;
    let compact = pb::CompactionRequest { revision, physical: true };
    client.kv.compact(compact).await.context("compaction failed")?;
    for one in each {
        // A linearizable read waits until this member has applied the compaction.
        one.kv.range(pb::RangeRequest { key: "fill/".into(), ..Default::default() }).await?;
        one.maintenance.defragment(pb::DefragmentRequest {}).await?;
        let status = one.maintenance.status(pb::StatusRequest {}).await?.into_inner();
        ensure!(status.db_size < status.db_size_quota / 5, "{status:?}");
    }
    Ok(())
}

#[tokio::test]
async fn etcds_procedure_recovers_from_a_full_quota() -> Result<()> {
    const QUOTA: &str = "--quota-backend-bytes=25165824";
    for (kind, flags) in [(Kind::Etcd, &[QUOTA][..]), (Kind::Conclave, &[QUOTA, "--auto-disarm-nospace=false"])] {
        let options = Options { flags: flags.iter().map(ToString::to_string).collect(), ..Options::default() };
        let server = Server::start(kind, &options)?;
        let mut client = Client::connect(&server.url()).await?;
        let first = fill(&mut client, 0).await?;
        // The quota equals 384 values without their keys.
        ensure!(kind == Kind::Etcd || first >= 382, "only {first} puts fit");
        let status = client.maintenance.status(pb::StatusRequest {}).await?.into_inner();
        ensure!(status.db_size_quota == 25_165_824 && status.errors.len() == 1, "{}: {status:?}", kind.name());
        ensure!(status.db_size > 20 << 20, "{}: full at {} bytes", kind.name(), status.db_size);
        // Unless space is freed, the next put raises the alarm again.
        let disarm = pb::AlarmRequest { action: AlarmAction::Deactivate.into(), ..Default::default() };
        let member_id = status.header.context("missing header")?.member_id;
        let disarm = pb::AlarmRequest { member_id, alarm: NO_SPACE, ..disarm };
        ensure!(client.maintenance.alarm(disarm).await?.into_inner().alarms.len() == 1);
        // Merging files saves a few KiB, which can decide whether a 383rd value fits. A 384th never does.
        let two_values = pb::PutRequest { key: "again".into(), value: noise(1, 128 << 10), ..Default::default() };
        ensure!(client.kv.put(two_values).await.is_err(), "{}: a put exceeded the quota", kind.name());
        ensure!(client.maintenance.alarm(pb::AlarmRequest::default()).await?.into_inner().alarms.len() == 1);
        let mut each = [Client::connect(&server.url()).await?];
        free_space(&mut client, &mut each).await?;
        ensure!(
            put(&mut client, "early".to_owned(), 1).await.is_err(),
            "{}: a put succeeded during the alarm",
            kind.name()
        );
        client.maintenance.alarm(disarm).await?;
        let second = fill(&mut client, 10_000).await?;
        eprintln!("{}: {first} puts of 64 KiB, and {second} after freeing space", kind.name());
        ensure!(second * 10 >= first * 8, "{}: too little space was reclaimed: {first}, {second}", kind.name());
    }
    Ok(())
}

#[tokio::test]
async fn a_full_member_stops_all_writes_until_space_is_freed() -> Result<()> {
    let layout = Layout {
        kind: Kind::Conclave,
        size: 3,
        seed: 11,
        flags: vec!["--quota-backend-bytes=16777216".to_owned(), "--auto-disarm-nospace=false".to_owned()],
        dir: None,
        addresses: Vec::new(),
    };
    let mut cluster = Cluster::configure(&layout)?;
    cluster.start_members(&[0, 1, 2])?;
    let mut clients = Vec::new();
    for url in cluster.urls() {
        clients.push(Client::connect(&url).await?);
    }
    let first = fill(&mut clients[0], 0).await?;
    // Once it applies the alarm, every member reports it and rejects writes, regardless of its own size.
    for (n, client) in clients.iter_mut().enumerate() {
        eventually("alarm on every member", async || {
            let mut client = Client::connect(&cluster.members[n].url()).await?;
            let status = client.maintenance.status(pb::StatusRequest {}).await?.into_inner();
            ensure!(status.errors.iter().any(|error| error.ends_with("alarm:NOSPACE")), "{status:?}");
            Ok(())
        })
        .await?;
        let small = pb::PutRequest { key: "small".into(), ..Default::default() };
        let rejected = client.kv.put(small).await.err().context("it must be rejected")?;
        ensure!(rejected.message() == "etcdserver: mvcc: database space exceeded", "{rejected:?}");
        let page = get(cluster.members[n].client, "/health")?;
        ensure!(page.contains("{\"health\":\"false\",\"reason\":\"ALARM NOSPACE\"}"), "{page}");
        ensure!(get(cluster.members[n].client, "/readyz")?.contains("200"), "the member must stay ready for reads");
        let range = pb::RangeRequest { key: "fill/000000".into(), ..Default::default() };
        ensure!(client.kv.range(range).await?.into_inner().count == 1);
    }
    // The alarm is persistent.
    cluster.kill(1)?;
    cluster.spawn(1)?;
    let (mut client, mut each) = (clients.remove(0), clients);
    cluster.members[1].server.as_ref().context("the member is not running")?;
    eventually("restarted member", async || {
        let mut client = Client::connect(&cluster.members[1].url()).await?;
        let rejected = put(&mut client, "small".to_owned(), 1).await;
        ensure!(rejected.is_err_and(|status| status.message() == "etcdserver: mvcc: database space exceeded"));
        Ok(())
    })
    .await?;
    each[0] = Client::connect(&cluster.members[1].url()).await?;
    let own = Client::connect(&cluster.members[0].url()).await?;
    each.push(own);
    free_space(&mut client, &mut each).await?;
    let alarms = client.maintenance.alarm(pb::AlarmRequest::default()).await?.into_inner().alarms;
    ensure!(!alarms.is_empty(), "the alarm must stay until it is disarmed");
    for alarm in alarms {
        let action = AlarmAction::Deactivate.into();
        client.maintenance.alarm(pb::AlarmRequest { action, member_id: alarm.member_id, alarm: alarm.alarm }).await?;
    }
    let second = fill(&mut client, 10_000).await?;
    ensure!(second * 10 >= first * 8, "too little space was reclaimed: {first}, {second}");
    cluster.wait_converged().await.map(drop)
}

#[tokio::test]
async fn history_is_compacted_automatically() -> Result<()> {
    for kind in [Kind::Etcd, Kind::Conclave] {
        let flags = vec!["--auto-compaction-retention=1s".to_owned()];
        let server = Server::start(kind, &Options { flags, ..Options::default() })?;
        let mut client = Client::connect(&server.url()).await?;
        for number in 0..20 {
            let request = pb::PutRequest { key: "k".into(), value: number.to_string().into(), ..Default::default() };
            client.kv.put(request).await?;
        }
        eventually("automatic compaction", async || {
            let mut client = Client::connect(&server.url()).await?;
            let past = pb::RangeRequest { key: "k".into(), revision: 5, ..Default::default() };
            let rejected = client.kv.range(past).await.err().context("it is still there")?;
            ensure!(rejected.message() == "etcdserver: mvcc: required revision has been compacted", "{rejected:?}");
            let now = pb::RangeRequest { key: "k".into(), ..Default::default() };
            ensure!(client.kv.range(now).await?.into_inner().count == 1);
            Ok(())
        })
        .await
        .with_context(|| kind.name())?;
    }
    Ok(())
}

#[tokio::test]
async fn a_diverged_member_is_detected() -> Result<()> {
    let layout = Layout {
        kind: Kind::Conclave,
        size: 3,
        seed: 12,
        flags: vec!["--corrupt-check-time=1s".to_owned(), "--self-heal=false".to_owned()],
        dir: None,
        addresses: Vec::new(),
    };
    let mut cluster = Cluster::configure(&layout)?;
    cluster.start_members(&[0, 1, 2])?;
    let mut client = Client::connect(&cluster.members[0].url()).await?;
    for number in 0..10 {
        let request = pb::PutRequest { key: format!("k{number}").into(), value: "value".into(), ..Default::default() };
        client.kv.put(request).await?;
    }
    // Compact, so that the hash covers the current values.
    client.kv.compact(pb::CompactionRequest { revision: 11, physical: true }).await?;
    cluster.caught_up().await?;
    let mut changed = Client::connect(&cluster.members[1].url()).await?;
    let status = changed.maintenance.status(pb::StatusRequest {}).await?.into_inner();
    let wrong = status.header.context("missing header")?.member_id;
    cluster.members[1].server.take().context("the member is not running")?.stop()?;
    tamper(&cluster.members[1].data_dir, b"k3")?;

    // With the initial check enabled, it does not start.
    let mut command = cluster.command(1)?;
    command.arg("--feature-gates=InitialCorruptCheck=true");
    let ended = run_to_end(command)?;
    ensure!(ended.status.code() == Some(78) && ended.stderr.contains("data-corrupt"), "{ended:?}");

    // Otherwise its peers detect it and name it in an alarm.
    cluster.spawn(1)?;
    eventually("alarm", async || {
        let mut client = Client::connect(&cluster.members[0].url()).await?;
        let alarms = client.maintenance.alarm(pb::AlarmRequest::default()).await?.into_inner().alarms;
        ensure!(alarms == [pb::AlarmMember { member_id: wrong, alarm: CORRUPT }], "{alarms:?}");
        Ok(())
    })
    .await?;
    let rejected = put(&mut client, "more".to_owned(), 1).await.err().context("it must be rejected")?;
    ensure!(
        (rejected.code(), rejected.message()) == (tonic::Code::DataLoss, "etcdserver: corrupt cluster"),
        "{rejected:?}"
    );
    let page = get(cluster.members[0].client, "/readyz")?;
    ensure!(page.contains("[-]data_corruption failed: alarm activated: CORRUPT"), "{page}");
    ensure!(get(cluster.members[0].client, "/health")?.contains("ALARM CORRUPT"));
    Ok(())
}
