//! Kills one of three members at the n-th system call that changes one of its files, while clients keep writing.
//!
//! The member runs under `killat` (tests/peers) from its first start. Early points hit directory creation and the first
//! handshakes; later ones hit the log and the store. After its restart, all members must agree and hold every
//! acknowledged write.
//!
//! `crash_points` covers a single member, and the simulator covers the loss of unsynced writes.

use std::{fs, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    client::TIMEOUT,
    cluster::{Cluster, Layout},
    process::{Kind, peers},
    writers::Writers,
};
use rand::{RngExt, SeedableRng};
use rand_chacha::ChaCha8Rng;

/// Enough writes to cause every kind of file change that needs no restart.
const WRITES: usize = 300;
const WRITERS: usize = 8;
/// Default number of crash points. Set `CONCLAVE_CRASH_POINTS` to a number or `all` for more.
const SAMPLE: usize = 4;

/// Kills the member at call `n` (0: stops it after the writes) and restarts it. Returns the number of calls seen.
async fn crash_at(n: usize) -> Result<usize> {
    let dir = tempfile::tempdir()?;
    let addresses = Vec::new();
    let kept = Some(dir.path().to_owned());
    let layout = Layout { kind: Kind::Conclave, size: 3, seed: n as u64, flags: Vec::new(), dir: kept, addresses };
    let mut cluster = Cluster::configure(&layout)?;
    let (victim, count) = (n % 3, dir.path().join("count"));
    let data = cluster.members[victim].data_dir.display().to_string();
    let killat = peers()?.join("killat").display().to_string();
    let under = [&killat, "-n", &n.to_string(), "-under", &data, "-count", &count.display().to_string(), "--"];
    cluster.members[victim].under = under.map(str::to_owned).into();
    (0..3).try_for_each(|n| cluster.spawn(n))?;
    if n == 0 {
        // The other two can form the cluster and finish the writes before the traced member has started.
        cluster.leader().await?;
    }

    let writers = Writers::start(cluster.urls(), WRITERS, "w");
    if n == 0 {
        writers.more(WRITES).await?;
        cluster.caught_up().await?;
        cluster.members[victim].server.as_mut().context("the member is not running")?.stop()?;
    } else {
        // The writers continue until the member is dead.
        ends(&mut cluster, victim).await?;
    }
    cluster.members[victim].server = None;
    let seen = fs::read_to_string(&count).context("cannot read the call count")?.trim().parse()?;
    cluster.members[victim].under.clear();
    cluster.start_members(&[victim]).context("cannot restart after the crash")?;
    writers.more(WRITES / 3).await?;
    cluster.caught_up().await?;
    let acknowledged = writers.stop()?;
    cluster.wait_converged().await?;
    for url in cluster.urls() {
        acknowledged.check(&url, "w/").await?;
    }
    Ok(seen)
}

async fn ends(cluster: &mut Cluster, n: usize) -> Result<()> {
    let server = cluster.members[n].server.as_mut().context("the member was not started")?;
    let mut ticker = tokio::time::interval(Duration::from_millis(10));
    let end = async {
        while server.ended()?.is_none() {
            ticker.tick().await;
        }
        Ok(())
    };
    // A member under killat is several times slower.
    let ended = tokio::time::timeout(4 * TIMEOUT, end).await;
    ended.with_context(|| format!("the member did not exit\n{}", cluster.logs()))?
}

/// `CONCLAVE_SEED` selects the sample. To reproduce a failure, set `CONCLAVE_CRASH_AT` to comma-separated call numbers.
#[tokio::test]
async fn a_member_rejoins_after_a_kill_at_any_file_call() -> Result<()> {
    if let Ok(named) = std::env::var("CONCLAVE_CRASH_AT") {
        for n in named.split(',') {
            crash_at(n.parse()?).await.with_context(|| format!("killed at call {n}"))?;
            println!("recovered from a kill at call {n}");
        }
        return Ok(());
    }
    let total = crash_at(0).await.context("without a crash")?;
    ensure!(total >= 100, "the writes make only {total} calls that change a file");
    let sample = match std::env::var("CONCLAVE_CRASH_POINTS").ok().as_deref() {
        Some("all") => total,
        Some(number) => number.parse()?,
        None => SAMPLE,
    };
    let seed = std::env::var("CONCLAVE_SEED").map_or(Ok(1), |seed| seed.parse())?;
    println!("{sample} crash points of {total}, seed {seed}");
    let mut rng = ChaCha8Rng::seed_from_u64(seed);
    for s in 0..sample {
        // Pick one point per range, so that a small sample covers the entire run.
        let n = rng.random_range(s * total / sample + 1..=(s + 1) * total / sample);
        crash_at(n).await.with_context(|| format!("killed at call {n} of about {total}"))?;
    }
    Ok(())
}
