//! A member that has lived a little, and everything that it can be asked.

use std::{
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use conclave_proto::etcdserverpb as pb;
use prost::Message as _;
use rand::{Rng, RngExt};

use crate::{
    chaos::watchers,
    client::Client,
    cluster::eventually,
    growing::Growing,
    process::{Kind, Options, Server},
};

/// Flags by which a log soon has several segments, is cut, and takes files again.
pub const SHORT_LOG: [&str; 4] =
    ["--log-segment-bytes=65536", "--max-request-bytes=16384", "--snapshot-count=400", "--snapshot-catchup-entries=50"];
/// Writes of each of its lives.
const WRITES: usize = 250;
const KEYS: usize = 200;
const LEASE: i64 = 7;

/// The only member of a cluster, which does not run: what it loses nobody gives back, so nothing hides a wrong answer.
pub(super) struct Subject {
    growing: Growing,
    /// Its data folder with a `backup` in it, and the same as it was in an earlier life.
    pub(super) sound: PathBuf,
    pub(super) earlier: PathBuf,
    /// What it said before anything was damaged.
    pub(super) answers: Vec<Vec<u8>>,
}

impl Subject {
    /// `killed`: its last writes are in the log alone. Otherwise it was stopped, and flushed its state.
    pub(super) async fn make(killed: bool, rng: &mut impl Rng) -> Result<Self> {
        let mut growing = Growing::begin(Kind::Conclave, &SHORT_LOG)?;
        let data = growing.members[0].data_dir.clone();
        let (sound, earlier) = (data.with_extension("sound"), data.with_extension("earlier"));
        // So that it knows a peer.
        let learner = growing.add(0, true).await?;
        growing.remove(0, growing.has_started(0, learner).await?).await?;
        growing.kill(learner)?;
        furnish(&growing).await?;
        for life in 0..3 {
            write(&mut growing.client(0).await?, WRITES, life == 1, rng).await?;
            if life == 2 {
                // A flush that the list of files ends with, on whose word the log is cut.
                fill_log(&growing.client(0).await?, &data).await?;
            }
            let mut server = growing.members[0].server.take().context("it runs")?;
            // Beside this runtime, which has connections to close that the member waits for.
            ensure!(
                tokio::task::spawn_blocking(move || server.stop()).await??.success(),
                "the member did not end well"
            );
            copy(&data, if life < 2 { &earlier } else { &sound })?;
            growing.start(0)?;
        }
        if killed {
            write(&mut growing.client(0).await?, WRITES, false, rng).await?;
            growing.kill(0)?;
            // A start marks all that it finds as durable. What no mark names yet is not told from a torn tail, by design.
            growing.start(0)?;
        }
        let mut answers = Vec::new();
        ask(&growing.urls()[0], &mut answers).await?;
        let backup = data.with_extension("backup");
        growing.ctl(0, &["snapshot", "save", &backup.display().to_string()])?;
        growing.kill(0)?;
        if killed {
            copy(&data, &sound)?;
        }
        fs::rename(backup, sound.join("backup"))?;
        Ok(Self { growing, sound, earlier, answers })
    }

    /// Starts it on a copy of its folder.
    pub(super) fn start(&self, data: &Path) -> Result<Server> {
        let options = self.growing.members[0].options.clone();
        Server::start(Kind::Conclave, &Options { data_dir: Some(data.to_owned()), log: None, ..options })
    }
}

/// A data folder without its ballast, in the place of what was there.
pub(super) fn copy(from: &Path, to: &Path) -> Result<()> {
    let _ = (fs::remove_file(from.join("ballast")), fs::remove_dir_all(to));
    ensure!(Command::new("cp").arg("-a").args([from, to]).status()?.success(), "cp failed");
    Ok(())
}

/// What [`ask`] asks for beside keys.
pub(super) async fn furnish(growing: &Growing) -> Result<()> {
    growing.client(0).await?.lease.lease_grant(pb::LeaseGrantRequest { ttl: 86_400, id: LEASE }).await?;
    growing.ctl(0, &["role", "add", "reader"])?;
    growing.ctl(0, &["role", "grant-permission", "reader", "read", "key/", "--prefix"])?;
    Ok(())
}

pub(super) async fn write(client: &mut Client, writes: usize, compacts: bool, rng: &mut impl Rng) -> Result<()> {
    for n in 0..writes {
        let key = format!("key/{:03}", rng.random_range(0..KEYS)).into();
        if n % 10 == 9 {
            client.kv.delete_range(pb::DeleteRangeRequest { key, ..Default::default() }).await?;
            continue;
        }
        let value = (0..rng.random_range(0..200)).map(|_| rng.random_range(b'a'..b'e')).collect();
        let lease = if n % 7 == 0 { LEASE } else { 0 };
        let done = client.kv.put(pb::PutRequest { key, value, lease, ..Default::default() }).await?.into_inner();
        if compacts && n == writes / 2 {
            let revision = done.header.context("a header")?.revision;
            client.kv.compact(pb::CompactionRequest { revision, physical: false }).await?;
        }
    }
    Ok(())
}

/// Writes entries that change no key until the segments that the log has now are cut, and their files are gone or taken again.
///
/// # Errors
/// If that does not come about.
pub async fn fill_log(client: &Client, data: &Path) -> Result<()> {
    let heads = || -> Result<Vec<Vec<u8>>> {
        let files = fs::read_dir(data.join("log"))?.filter_map(|file| fs::read(file.ok()?.path()).ok());
        Ok(files.filter(|bytes| bytes.starts_with(b"CNCLVLOG")).map(|bytes| bytes[..64].to_vec()).collect())
    };
    let (before, kv) = (heads()?, &client.kv);
    eventually("cut of the log", async || {
        for _ in 0..20 {
            kv.clone()
                .delete_range(pb::DeleteRangeRequest { key: vec![b'x'; 400].into(), ..Default::default() })
                .await?;
        }
        let now = heads()?;
        ensure!(!before.iter().any(|head| now.contains(head)), "a segment is still there");
        Ok(())
    })
    .await
}

/// Reads every table of the state. Each answer is added as it comes, so that those in front of an error can be judged.
pub(super) async fn ask(url: &str, answers: &mut Vec<Vec<u8>>) -> Result<()> {
    let mut client = Client::connect(url).await?;
    let all = pb::RangeRequest { key: "\0".into(), range_end: "\0".into(), ..Default::default() };
    let now = client.kv.range(all.clone()).await?.into_inner();
    let last = now.header.context("a header")?.revision;
    answers.extend([last.encode_to_vec(), pb::RangeResponse { header: None, ..now }.encode_to_vec()]);
    let hash = client.maintenance.hash_kv(pb::HashKvRequest { revision: 0 }).await?.into_inner();
    answers.push(pb::HashKvResponse { header: None, ..hash }.encode_to_vec());
    let first = hash.compact_revision + 1;
    let past = [first, first.midpoint(last)].map(|revision| pb::RangeRequest { revision, ..all.clone() });
    let single =
        (0..KEYS).step_by(20).map(|n| pb::RangeRequest { key: format!("key/{n:03}").into(), ..Default::default() });
    for range in single.chain(past).chain([pb::RangeRequest { count_only: true, ..all }]) {
        answers.push(pb::RangeResponse { header: None, ..client.kv.range(range).await?.into_inner() }.encode_to_vec());
    }
    answers.extend(watchers::everything(url, first, last).await?.iter().map(prost::Message::encode_to_vec));
    let lease = client.lease.lease_time_to_live(pb::LeaseTimeToLiveRequest { id: LEASE, keys: true }).await?;
    answers.push(pb::LeaseTimeToLiveResponse { header: None, ttl: 0, ..lease.into_inner() }.encode_to_vec());
    let role = client.auth.role_get(pb::AuthRoleGetRequest { role: "reader".to_owned() }).await?.into_inner();
    answers.push(pb::AuthRoleGetResponse { header: None, ..role }.encode_to_vec());
    let members = client.cluster.member_list(pb::MemberListRequest { linearizable: true }).await?.into_inner();
    answers.push(pb::MemberListResponse { header: None, ..members }.encode_to_vec());
    Ok(())
}
