//! Real members whose disk lost what they had synced: each says so, stays out of every vote, serves nobody, and comes back
//! with the others' help. What it finds on the disk it keeps.

use std::{
    collections::BTreeMap,
    fs,
    io::{Read, Write},
    net::{SocketAddr, TcpStream},
    path::{Path, PathBuf},
};

use anyhow::{Context, Result, ensure};
use conclave_proto::etcdserverpb as pb;
use conclave_tests::{
    client::Client,
    cluster::{Cluster, Layout, eventually},
    process::{Kind, run_to_end},
    writers::Writers,
};

const WRITERS: usize = 8;

/// Places in a segment, as `docs/disk-format.md` has them.
const GENERATION: usize = 24;
const MARKS: [usize; 2] = [4096, 8192];
const RECORDS: usize = 12288;
const RECORD_HEAD: usize = 44;
const SLOTS: [usize; 2] = [0, 4096];

#[derive(Clone, Copy, Debug)]
enum Damage {
    /// One bit in the middle of what the mark covers.
    Flipped,
    /// Zeros from there on.
    Erased,
    /// The file ends there.
    Truncated,
    /// The newest segment is gone.
    Removed,
    /// The whole store is gone, and the log is whole.
    StateGone,
    /// The store cannot be opened.
    StateBroken,
}

fn number(bytes: &[u8], at: usize) -> u64 {
    u64::from_le_bytes(bytes[at..at + 8].try_into().expect("eight bytes"))
}

/// Where the files of the store are: in the folder with the highest number, once another one took the place of the first.
fn store(data: &Path) -> Result<PathBuf> {
    let kv = data.join("kv");
    let mut newest = None;
    for entry in fs::read_dir(&kv)? {
        newest = newest.max(entry?.file_name().to_string_lossy().parse::<u64>().ok());
    }
    Ok(newest.map_or(kv.clone(), |number| kv.join(number.to_string())))
}

/// Damages the log of a member that does not run, below its mark.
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
    let (generation, path, mut bytes) = newest.context("a segment")?;
    let marks = MARKS.iter().filter(|at| number(&bytes, **at) == generation);
    let mark = *marks.max_by_key(|at| number(&bytes, **at + 8)).context("a mark")?;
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

/// Segments of earlier generations are files that wait to be used again.
fn oldest_generation(hard_state: &[u8]) -> Result<u64> {
    let newest = SLOTS.iter().max_by_key(|at| number(hard_state, **at + 24)).context("a slot")?;
    Ok(number(hard_state, newest + 56))
}

fn log_files(data: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let mut files = BTreeMap::new();
    for entry in fs::read_dir(data.join("log"))? {
        let path = entry?.path();
        let name = path.file_name().context("a name")?.to_string_lossy().into_owned();
        files.insert(name, fs::read(path)?);
    }
    Ok(files)
}

/// The old files that are not the log's any more, under their old names.
fn aside(data: &Path) -> Result<BTreeMap<String, Vec<u8>>> {
    let files = log_files(data)?.into_iter();
    Ok(files.filter_map(|(name, bytes)| Some((name.split_once(".aside-")?.0.to_owned(), bytes))).collect())
}

/// A port may be taken between our look and the bind: then all are chosen anew.
fn three(folder: &Path, seed: u64) -> Result<Cluster> {
    let mut last = None;
    for attempt in 0..3 {
        let folder = folder.join(attempt.to_string());
        fs::create_dir(&folder)?;
        let (flags, places) = Default::default();
        let layout = Layout { kind: Kind::Conclave, size: 3, seed, flags, folder: Some(folder), places };
        let mut cluster = Cluster::lay_out(&layout)?;
        match cluster.start_members(&[0, 1, 2]) {
            Ok(()) => return Ok(cluster),
            Err(error) => last = Some(error),
        }
    }
    Err(last.expect("three rounds, each returned or left its error"))
}

fn said(cluster: &Cluster, n: usize) -> Result<String> {
    Ok(fs::read_to_string(cluster.members[n].log.as_ref().context("a log")?)?)
}

fn http_get(address: SocketAddr, path: &str) -> Result<String> {
    let mut stream = TcpStream::connect(address)?;
    stream.write_all(format!("GET {path} HTTP/1.1\r\nHost: x\r\nConnection: close\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.read_to_string(&mut answer)?;
    Ok(answer)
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
async fn whatever_was_lost_comes_back_from_the_others() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut cluster = three(folder.path(), 40)?;
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    writers.more(300).await?;
    let logs = [Damage::Flipped, Damage::Erased, Damage::Truncated, Damage::Removed];
    let damages = logs.into_iter().chain([Damage::StateGone, Damage::StateBroken]);
    for (round, what) in damages.enumerate() {
        // A leader too: with its log gone another one has to lead.
        let victim = if round == 0 { cluster.leader().await? } else { round % 3 };
        let data = cluster.members[victim].data_dir.clone();
        cluster.kill(victim)?;
        damage(&data, what)?;
        let found = log_files(&data)?;
        writers.more(100).await?;
        let before = said(&cluster, victim)?.len();
        cluster.start_members(&[victim]).with_context(|| format!("{what:?}"))?;
        let text = said(&cluster, victim)?.split_off(before);
        assert!(text.contains("synced data was lost;") && text.contains("has recovered"), "{what:?}: {text}");
        let took = text.split("\"took-ms\":").nth(1).and_then(|rest| rest.split([',', '}']).next()).unwrap_or("?");
        println!("{what:?}: recovered in {took} ms");
        let kept = aside(&data)?;
        let oldest = oldest_generation(&found["hard-state"])?;
        let held = |name: &str, bytes: &[u8]| {
            let spare = !bytes.starts_with(b"CNCLVLOG") || number(bytes, GENERATION) < oldest;
            name.ends_with(".seg") && !spare
        };
        for (name, bytes) in found.iter().filter(|(name, bytes)| held(name, bytes)) {
            // A log that is whole is opened before it is known that the state is not.
            let opened = matches!(what, Damage::StateGone | Damage::StateBroken) && kept.contains_key(name);
            assert!(opened || kept.get(name) == Some(bytes), "{what:?}: {name} was not kept as it was");
        }
        assert!(kept.contains_key("hard-state"), "{what:?}: {:?}", kept.keys());
        assert_eq!(
            text.contains("kv.aside"),
            matches!(what, Damage::StateBroken),
            "what cannot be opened is put aside"
        );
        assert!(!data.join("kv.aside").exists(), "until the member is whole again");
        writers.more(100).await?;
        cluster.caught_up().await?;
    }
    let acknowledged = writers.stop()?;
    cluster.agree().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    // And once more, the way any member starts.
    (0..3).try_for_each(|n| cluster.kill(n))?;
    cluster.start_members(&[0, 1, 2])?;
    // They are ready before they know all that is committed, and may agree on less. This read waits for the rest.
    let read = pb::RangeRequest { key: "w/".into(), ..Default::default() };
    let url = cluster.members[0].url();
    eventually("linearizable read", async || Ok(Client::connect(&url).await?.kv.range(read.clone()).await?)).await?;
    cluster.agree().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    Ok(())
}

/// Two of three would be a majority, if the second of them could remember what it acknowledged.
#[tokio::test]
async fn who_recovers_says_so_and_never_votes() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut cluster = three(folder.path(), 41)?;
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    writers.more(300).await?;
    let leader = cluster.leader().await?;
    let (victim, other) = ((leader + 1) % 3, (leader + 2) % 3);
    cluster.kill(victim)?;
    damage(&cluster.members[victim].data_dir, Damage::Flipped)?;
    cluster.kill(other)?;
    let acknowledged = writers.stop()?;
    cluster.spawn(victim)?;
    let (url, client) = (cluster.members[victim].url(), cluster.members[victim].client);
    eventually("a member that was told that nobody leads", async || {
        let ready = http_get(client, "/readyz")?;
        ensure!(ready.contains("none is the leader"), "{ready}");
        ensure!(ready.starts_with("HTTP/1.1 503") && ready.contains("[-]recovering failed"), "{ready}");
        Ok(())
    })
    .await
    .with_context(|| cluster.logs())?;
    assert!(http_get(client, "/livez")?.starts_with("HTTP/1.1 200"));
    let health = http_get(client, "/health")?;
    assert!(health.starts_with("HTTP/1.1 503") && health.contains("\"health\":\"false\""), "{health}");
    assert!(http_get(client, "/metrics")?.contains("conclave_server_recovering 1"));
    let refused = get(&url).await.expect_err("nothing is served");
    assert_eq!(refused.code(), tonic::Code::Unavailable, "{refused:?}");
    assert!(refused.message().contains("the member is recovering"), "{refused:?}");
    // Its vote would make the third member lead, the one with the longest log of all.
    let whole = cluster.members[leader].url();
    eventually("a leader that steps down alone", async || {
        ensure!(leader_at(&whole).await? == 0);
        Ok(())
    })
    .await?;
    // Several elections are tried; each of them asks the member that recovers.
    let log = said(&cluster, victim)?;
    assert!(!log.contains("starting Raft node") || log.rfind("starting Raft node") < log.rfind("synced data was lost"));
    assert_eq!(leader_at(&whole).await?, 0);
    cluster.start_members(&[other])?;
    eventually("a member that serves again", async || {
        get(&url).await?;
        Ok(())
    })
    .await?;
    cluster.agree().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    let page = http_get(client, "/metrics")?;
    assert!(page.contains("conclave_server_recovering 0"), "{page}");
    Ok(())
}

/// No majority has a whole log: nothing is made up, nothing is lost, and each says what is missing. One log that comes
/// back is enough.
#[tokio::test]
async fn two_of_three_wait_for_a_log() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut cluster = three(folder.path(), 42)?;
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    writers.more(300).await?;
    (0..3).try_for_each(|n| cluster.kill(n))?;
    let acknowledged = writers.stop()?;
    let saved = log_files(&cluster.members[1].data_dir)?;
    damage(&cluster.members[1].data_dir, Damage::Erased)?;
    damage(&cluster.members[2].data_dir, Damage::Flipped)?;
    (0..3).try_for_each(|n| cluster.spawn(n))?;
    for n in [1, 2] {
        let client = cluster.members[n].client;
        eventually("a member that knows of the other one", async || {
            let ready = http_get(client, "/readyz")?;
            ensure!(ready.contains("these are also recovering"), "{ready}");
            ensure!(ready.contains("restore"), "{ready}");
            Ok(())
        })
        .await?;
    }
    // The two hear of each other whether the third listens yet or not.
    let leader = eventually("answer of the third", async || leader_at(&cluster.members[0].url()).await).await?;
    assert_eq!(leader, 0, "one of three is no majority");
    cluster.members[1].server.as_mut().context("it runs")?.stop()?;
    for (name, bytes) in saved {
        fs::write(cluster.members[1].data_dir.join("log").join(name), bytes)?;
    }
    cluster.spawn(1)?;
    for n in 0..3 {
        let url = cluster.members[n].url();
        eventually("members that serve again", async || {
            ensure!(leader_at(&url).await? != 0);
            Ok(())
        })
        .await
        .with_context(|| cluster.logs())?;
    }
    cluster.agree().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    Ok(())
}

/// Votes are nobody else's to give back.
#[tokio::test]
async fn a_forgotten_vote_is_not_healed() -> Result<()> {
    let folder = tempfile::tempdir()?;
    let mut cluster = three(folder.path(), 43)?;
    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    writers.more(100).await?;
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
            ended.stderr.contains("hard-state-lost") && ended.stderr.contains("under a new id"),
            "{}",
            ended.stderr
        );
        assert_eq!(fs::read(&path)?, bytes, "nothing was changed");
        assert!(aside(&cluster.members[2].data_dir)?.is_empty());
    }
    writers.more(100).await?;
    let acknowledged = writers.stop()?;
    cluster.agree().await?;
    acknowledged.check(&cluster.members[0].url(), "w/").await?;
    Ok(())
}
