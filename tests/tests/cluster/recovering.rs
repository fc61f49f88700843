//! Tests real members that lost synced data. Each reports the loss, neither votes nor serves, keeps its damaged files,
//! and recovers from its peers.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::Client,
    cluster::{Cluster, Layout, eventually},
    http1,
    process::{Kind, run_to_end},
    writers::Writers,
};
use conclave_wire::etcdserverpb as pb;

const WRITERS: usize = 8;

/// Offsets in a segment; see `docs/internals/disk-format.md`.
const GENERATION: usize = 24;
const MARKS: [usize; 2] = [4096, 8192];
const RECORDS: usize = 12288;
const RECORD_HEAD: usize = 44;
const SLOTS: [usize; 2] = [0, 4096];

#[derive(Clone, Copy, Debug)]
enum Damage {
    /// One bit is flipped in the middle of the synced range.
    Flipped,
    /// The segment is zeroed from that point.
    Erased,
    /// The segment is truncated at that point.
    Truncated,
    /// The newest segment is gone.
    Removed,
    /// The store is deleted and the log is intact.
    StateGone,
    /// The store cannot be opened.
    StateBroken,
}

fn number(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// Returns the store's directory, which is the highest-numbered subdirectory once the store has been replaced.
fn store(data: &Path) -> Result<PathBuf> {
    let kv = data.join("kv");
    let mut newest = None;
    for entry in fs::read_dir(&kv)? {
        newest = newest.max(entry?.file_name().to_string_lossy().parse::<u64>().ok());
    }
    Ok(newest.map_or(kv.clone(), |number| kv.join(number.to_string())))
}

/// Damages a stopped member's store, or its log below the sync watermark.
fn damage(data: &Path, damage: Damage) -> Result<()> {
    if matches!(damage, Damage::StateBroken) {
        return Ok(fs::write(store(data)?.join("CURRENT"), "nonsense")?);
    }
    if matches!(damage, Damage::StateGone) {
        fs::remove_dir_all(data.join("kv"))?;
        return Ok(fs::create_dir(data.join("kv"))?);
    }
    let mut newest = None;
    for entry in fs::read_dir(data.join("log"))? {
        let path = entry?.path();
        let bytes = fs::read(&path)?;
        if path.extension().is_some_and(|e| e == "seg") && bytes.starts_with(b"CNCLVLOG") {
            newest = newest.max(Some((number(&bytes, GENERATION), path, bytes)));
        }
    }
    let (generation, path, mut bytes) = newest.context("no segment")?;
    let marks = MARKS.iter().filter(|at| number(&bytes, **at) == generation);
    let mark = *marks.max_by_key(|at| number(&bytes, **at + 8)).context("no watermark")?;
    let end = usize::try_from(number(&bytes, mark + 16))?;
    let (mut at, mut records) = (RECORDS, Vec::new());
    while at + RECORD_HEAD < end {
        records.push(at);
        at += RECORD_HEAD + u32::from_le_bytes(bytes[at..at + 4].try_into()?) as usize;
    }
    ensure!(records.len() > 10, "only {} records", records.len());
    let middle = records[records.len() / 2];
    match damage {
        Damage::Flipped => bytes[middle + RECORD_HEAD + 3] ^= 4,
        Damage::Erased => bytes[middle..].fill(0),
        Damage::Truncated => bytes.truncate(middle),
        Damage::Removed => return Ok(fs::remove_file(&path)?),
        Damage::StateGone | Damage::StateBroken => unreachable!("handled above"),
    }
    Ok(fs::write(path, bytes)?)
}

/// Returns the oldest live generation. Older segments are spare files awaiting reuse.
fn oldest_generation(hard_state: &[u8]) -> Result<u64> {
    let newest = SLOTS.iter().max_by_key(|at| number(hard_state, **at + 24)).context("no slot")?;
    Ok(number(hard_state, newest + 56))
}

fn log_files(data: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(data.join("log"))? {
        let path = entry?.path();
        let name = path.file_name().context("missing name")?.to_string_lossy().into_owned();
        files.insert(name, fs::read(path)?);
    }
    Ok(files)
}

/// Returns the quarantined log files by their original names.
fn quarantined_files(data: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let files = log_files(data)?.into_iter();
    Ok(files.filter_map(|(name, bytes)| Some((name.split_once(".aside-")?.0.to_owned(), bytes))).collect())
}

/// Starts three members, retrying with new ports if one is taken before the bind.
fn three(dir: &Path, seed: u64) -> Result<Cluster> {
    let mut last = None;
    for attempt in 0..3 {
        let dir = dir.join(attempt.to_string());
        fs::create_dir(&dir)?;
        let (flags, addresses) = Default::default();
        let layout = Layout { kind: Kind::Conclave, size: 3, seed, flags, dir: Some(dir), addresses };
        let mut cluster = Cluster::configure(&layout)?;
        match cluster.start_members(&[0, 1, 2]) {
            Ok(()) => return Ok(cluster),
            Err(error) => last = Some(error),
        }
    }
    Err(last.expect("each failed attempt stored its error"))
}

fn log_of(cluster: &Cluster, n: usize) -> Result<String> {
    Ok(fs::read_to_string(cluster.members[n].log.as_ref().context("no log file")?)?)
}

async fn get(url: &str) -> Result<pb::RangeResponse, tonic::Status> {
    let mut client = Client::connect(url).await.map_err(|error| tonic::Status::unknown(error.to_string()))?;
    let range = pb::RangeRequest { key: "w/".into(), serializable: true, ..Default::default() };
    Ok(client.kv.range(range).await?.into_inner())
}

async fn leader_at(url: &str) -> Result<u64> {
    let status = Client::connect(url).await?.maintenance.status(pb::StatusRequest {}).await?;
    Ok(status.into_inner().leader)
}

#[tokio::test]
async fn lost_data_is_recovered_from_peers() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = three(dir.path(), 40)?;
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    writers.more(300).await?;
    cluster.caught_up().await?;
    let logs = [Damage::Flipped, Damage::Erased, Damage::Truncated, Damage::Removed];
    let damages = logs.into_iter().chain([Damage::StateGone, Damage::StateBroken]);
    for (round, description) in damages.enumerate() {
        // Include the leader, which forces an election.
        let victim = if round == 0 { cluster.leader().await? } else { round % 3 };
        let data = cluster.members[victim].data_dir.clone();
        cluster.kill(victim)?;
        damage(&data, description)?;
        let found = log_files(&data)?;
        writers.more(100).await?;
        let before = log_of(&cluster, victim)?.len();
        cluster.start_members(&[victim]).with_context(|| format!("{description:?}"))?;
        let text = log_of(&cluster, victim)?.split_off(before);
        assert!(text.contains("synced data was lost;") && text.contains("has recovered"), "{description:?}: {text}");
        let elapsed = text.split("\"took-ms\":").nth(1).and_then(|rest| rest.split([',', '}']).next()).unwrap_or("?");
        println!("{description:?}: recovered in {elapsed} ms");
        let kept = quarantined_files(&data)?;
        let oldest = oldest_generation(&found["hard-state"])?;
        let held = |name: &str, bytes: &[u8]| {
            let spare = !bytes.starts_with(b"CNCLVLOG") || number(bytes, GENERATION) < oldest;
            name.ends_with(".seg") && !spare
        };
        for (name, bytes) in found.iter().filter(|(name, bytes)| held(name, bytes)) {
            // An intact log is opened before the damage to the state is detected.
            let opened = matches!(description, Damage::StateGone | Damage::StateBroken) && kept.contains_key(name);
            assert!(opened || kept.get(name) == Some(bytes), "{description:?}: {name} was not preserved");
        }
        assert!(kept.contains_key("hard-state"), "{description:?}: {:?}", kept.keys());
        assert_eq!(
            text.contains("kv.aside"),
            matches!(description, Damage::StateBroken),
            "only an unreadable store is quarantined"
        );
        assert!(!data.join("kv.aside").exists(), "the quarantined store must be deleted after recovery");
        writers.more(100).await?;
        cluster.caught_up().await?;
    }
    let acknowledged = writers.stop()?;
    cluster.wait_converged().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    // A normal restart must work afterwards.
    (0..3).try_for_each(|n| cluster.kill(n))?;
    cluster.start_members(&[0, 1, 2])?;
    // Members can be ready, and agree, before they know the full commit index. This read waits for it.
    let read = pb::RangeRequest { key: "w/".into(), ..Default::default() };
    let url = cluster.members[0].url();
    eventually("linearizable read", async || Ok(Client::connect(&url).await?.kv.range(read.clone()).await?)).await?;
    cluster.wait_converged().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    Ok(())
}

/// Two of three are not a quorum if one of them has lost acknowledged entries.
#[tokio::test]
async fn a_recovering_member_reports_its_state_and_never_votes() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = three(dir.path(), 41)?;
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    writers.more(300).await?;
    cluster.caught_up().await?;
    let leader = cluster.leader().await?;
    let (victim, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(victim)?;
    damage(&cluster.members[victim].data_dir, Damage::Flipped)?;
    cluster.kill(other)?;
    let acknowledged = writers.stop()?;
    cluster.spawn(victim)?;
    let (url, client) = (cluster.members[victim].url(), cluster.members[victim].client);
    eventually("report that there is no leader", async || {
        let (status, ready) = http1::get(client, "/readyz")?;
        ensure!(ready.contains("none is the leader"), "{ready}");
        ensure!(status == 503 && ready.contains("[-]recovering failed"), "{status}: {ready}");
        Ok(())
    })
    .await
    .with_context(|| cluster.logs())?;
    assert_eq!(http1::get(client, "/livez")?.0, 200);
    let (status, health) = http1::get(client, "/health")?;
    assert!(status == 503 && health.contains("\"health\":\"false\""), "{status}: {health}");
    assert!(http1::get(client, "/metrics")?.1.contains("conclave_server_recovering 1"));
    get(&url).await.expect_err("a recovering member must not serve");
    // Its vote would elect the third member, which has the longest log.
    let whole = cluster.members[leader].url();
    eventually("step-down of the isolated leader", async || {
        ensure!(leader_at(&whole).await? == 0);
        Ok(())
    })
    .await?;
    // Several elections run, and each requests the recovering member's vote.
    let log = log_of(&cluster, victim)?;
    assert!(!log.contains("starting Raft node") || log.rfind("starting Raft node") < log.rfind("synced data was lost"));
    assert_eq!(leader_at(&whole).await?, 0);
    cluster.start_members(&[other])?;
    eventually("recovered member", async || {
        get(&url).await?;
        Ok(())
    })
    .await?;
    cluster.wait_converged().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    let (_, page) = http1::get(client, "/metrics")?;
    assert!(page.contains("conclave_server_recovering 0"), "{page}");
    Ok(())
}

/// Without a majority of intact logs, members wait, change no data and report the cause. Restoring one log is enough.
#[tokio::test]
async fn two_damaged_members_wait_until_one_log_is_restored() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = three(dir.path(), 42)?;
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    writers.more(300).await?;
    cluster.caught_up().await?;
    (0..3).try_for_each(|n| cluster.kill(n))?;
    let acknowledged = writers.stop()?;
    let saved = log_files(&cluster.members[1].data_dir)?;
    damage(&cluster.members[1].data_dir, Damage::Erased)?;
    damage(&cluster.members[2].data_dir, Damage::Flipped)?;
    (0..3).try_for_each(|n| cluster.spawn(n))?;
    for n in [1, 2] {
        let client = cluster.members[n].client;
        eventually("report of the other recovering member", async || {
            let (_, ready) = http1::get(client, "/readyz")?;
            ensure!(ready.contains("these are also recovering"), "{ready}");
            ensure!(ready.contains("restore"), "{ready}");
            Ok(())
        })
        .await?;
    }
    // The two can find each other before the third is listening.
    let leader =
        eventually("response from the third member", async || leader_at(&cluster.members[0].url()).await).await?;
    assert_eq!(leader, 0, "one of three is not a majority");
    cluster.members[1].server.as_mut().context("the member is not running")?.stop()?;
    for (name, bytes) in saved {
        fs::write(cluster.members[1].data_dir.join("log").join(name), bytes)?;
    }
    cluster.spawn(1)?;
    for n in 0..3 {
        let url = cluster.members[n].url();
        eventually("recovered members", async || {
            ensure!(leader_at(&url).await? != 0);
            Ok(())
        })
        .await
        .with_context(|| cluster.logs())?;
    }
    cluster.wait_converged().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    Ok(())
}

/// Peers cannot restore a member's vote.
#[tokio::test]
async fn a_lost_vote_is_not_repaired() -> Result<()> {
    let dir = tempfile::tempdir()?;
    let mut cluster = three(dir.path(), 43)?;
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    writers.more(100).await?;
    // `damage` needs over ten log records, but a slow member merges concurrent writes. Each put here adds one record.
    for _ in 0..12 {
        cluster.ctl(2, &["put", "record", "v"])?;
    }

    let path = cluster.members[2].data_dir.join("log/hard-state");
    for slots in [&SLOTS[..1], &SLOTS[1..], &SLOTS[..]] {
        cluster.kill(2)?;
        let mut bytes = fs::read(&path)?;
        slots.iter().for_each(|at| bytes[at + 33] ^= 1);
        fs::write(&path, &bytes)?;
        if slots.len() == 1 {
            cluster.start_members(&[2])?;
            continue;
        }
        damage(&cluster.members[2].data_dir, Damage::Flipped)?;
        let ended = run_to_end(cluster.command(2)?)?;
        assert_eq!(ended.status.code(), Some(78), "{}", ended.stderr);
        assert!(
            ended.stderr.contains("hard-state-lost") && ended.stderr.contains("replacing-a-member.md"),
            "{}",
            ended.stderr
        );
        assert_eq!(fs::read(&path)?, bytes, "the file must be unchanged");
        assert!(quarantined_files(&cluster.members[2].data_dir)?.is_empty());
    }
    writers.more(100).await?;
    let acknowledged = writers.stop()?;
    cluster.wait_converged().await?;
    acknowledged.check(&cluster.members[0].url(), "w/").await?;
    Ok(())
}
