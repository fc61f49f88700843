//! Takes over an etcd member's data directory before the member opens it.
//!
//! The members of a stopped etcd cluster differ in how much of the log they hold, and Conclave's members must start from identical
//! states. So they elect one source ([`election`]), which converts its database and WAL. The other voters *follow* it: they start
//! Raft under their old IDs without data, and receive a snapshot. etcd's files are never written, and every step can be repeated.
//!
//! The conversion commits with the first Raft entry, which needs a majority of etcd's voters. That keeps one history:
//!
//! - A member blocks etcd in its directory before it runs Raft, so the remaining members are too few to serve as etcd.
//! - Until the commit, a member follows only a source whose etcd log is at least as up to date as its own. By Raft's election rule,
//!   a source that a majority follows holds every write that etcd acknowledged.
//!
//! Both rules hold whatever votes were cast in the election of the source. A member that has appended no Raft entry can
//! therefore abandon the conversion, and its vote, without asking the others.
//!
//! To *block* etcd is to write a file that keeps it from starting in the directory.

mod election;

use std::{
    error::Error,
    path::{Path, PathBuf},
    time::{Duration, Instant},
};

use conclave_net::url::Endpoint;
use conclave_node::{
    datadir::{Conversion, etcd},
    handle::Handle,
    startup::{error::EXIT_IDENTITY, survivors::ensure_cluster_is_dead},
};
use conclave_offline::{
    conversion::{ConversionError, EtcdPaths, Phase},
    inspect::StoppedMember,
    restore::{EtcdDir, Stage},
};
use conclave_state::memory::Budget;
use conclave_storage::failure::Failure;
use tokio::sync::{oneshot, watch};

use super::{
    StopSignals,
    startup::{node_setup::node_config, starting::Probes, tls_setup::TlsSetup},
};
use crate::{
    config::{Config, Mode},
    listener::ListenSocket,
    peer::announcement,
};
use election::{Election, Outcome};

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);
const COMMIT_POLL_INTERVAL: Duration = Duration::from_millis(20);
const UNCOMMITTED_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// What a member needs to take part in a conversion.
pub(super) struct Ports<'a> {
    /// The peer sockets, and whether each uses TLS.
    pub(super) peer: &'a [(ListenSocket, bool)],
    /// Present if the directory holds etcd's data.
    pub(super) tls: Option<&'a TlsSetup>,
    pub(super) probes: &'a Probes,
}

/// Returns the configuration to start with, or `None` if a signal asked the member to stop.
pub(super) async fn run(
    mut config: Config,
    ports: Ports<'_>,
    stop_signals: &mut StopSignals,
) -> Result<Option<Config>, Failure> {
    let paths = EtcdPaths { data_dir: config.data_dir.clone(), wal_dir: config.log_dir.clone() };
    // etcd keeps its files in the subdirectory `member`, which administrators delete as a leftover after a conversion.
    // The Raft log must not be inside it, so ignore a `--wal-dir` that points there.
    config.log_dir.take_if(|log_dir| etcd::is_in_member(&paths.data_dir, log_dir));
    let was_moved = etcd::move_log_out_of_member(&paths.data_dir).map_err(|error| error.to_string())?;
    if was_moved {
        tracing::info!("moved the Raft log out of etcd's directory `member`");
    }

    let result = tokio::select! {
        biased;
        result = take_over(&mut config, paths, ports) => result,
        _ = stop_signals.next() => return Ok(None),
    };
    result.map_err(|reason| {
        let text = format!(
            "cannot convert the etcd data in {}: {reason}. etcd's files are unchanged",
            config.data_dir.display()
        );
        Failure { code: EXIT_IDENTITY, cause: "foreign-data", text }
    })?;
    Ok(Some(config))
}

/// Continues the conversion from whichever phase the directory is in.
async fn take_over(config: &mut Config, paths: EtcdPaths, ports: Ports<'_>) -> Result<(), Box<dyn Error>> {
    let dir = paths.data_dir.clone();
    let phase = paths.phase()?;
    match phase {
        // The directory never held etcd's data.
        Phase::Unrelated => return Ok(()),
        // etcd has changed its files since Conclave's were created.
        Phase::Forked => return Err(ConversionError::Forked { flags: paths.flags() }.into()),
        // The deletion of Conclave's files was interrupted.
        Phase::Undoing => return Err(ConversionError::Undoing { flags: paths.flags() }.into()),
        Phase::Converted => return resume(config, &paths),
        Phase::Unconverted | Phase::Joining => {}
    }

    tracing::info!(data_dir = %dir.display(), "found an etcd data directory");
    ports.probes.set_phase("reading etcd's data");
    let etcd = in_background(move || EtcdDir::open(&paths, &mut progress_logger())).await?;
    // A `Conversion` is this member's stored record of the attempt: a fingerprint of etcd's files, and its vote.
    let current = Conversion::new(&dir)?;
    // `--wal-dir` holds etcd's WAL, so the Raft log gets a subdirectory there.
    config.log_dir = config.log_dir.as_deref().map(|wal_dir| current.log_dir(wal_dir));
    if phase == Phase::Joining {
        // An earlier start gave this member its identity, but the cluster has not admitted it yet.
        etcd::block(&dir)?;
        return configure_join(config, &etcd);
    }
    if let Some(blocker) = etcd.blockers(config.forced.drop_v2_keys).into_iter().next() {
        return Err(blocker.into());
    }

    // A vote from an earlier start still binds this member, unless etcd has run since, which changes the fingerprint.
    let earlier = Conversion::read(&dir)?.filter(|earlier| earlier.fingerprint == current.fingerprint);
    let conversion = Conversion { vote: earlier.and_then(|earlier| earlier.vote), ..current };
    conversion.write(&dir)?;
    if config.forced.new_cluster {
        return create_member(config, make_sole_member(etcd)?, Outcome::Convert, ports.probes).await;
    }

    ports.probes.set_phase("waiting for the other etcd members to start as Conclave");
    // `tls` is missing only if the directory held no etcd data earlier in this start. The error's "it" is that data.
    let tls = ports.tls.ok_or("it appeared while the member was starting")?;
    let mut listeners = Vec::new();
    for (socket, is_secure) in ports.peer {
        listeners.push((socket.try_clone()?, if *is_secure { tls.peer.clone() } else { None }));
    }
    // The election publishes this member's ballot in the channel, and the peer port serves it to the other members.
    let (announce, announced) = watch::channel(None);
    let elect_and_create = async {
        let outcome = Election { etcd: &etcd, conversion, dialer: &tls.dialer, announce }.run().await?;
        create_member(config, etcd, outcome, ports.probes).await
    };
    // The ballot stays available while the files are created, so other members still see the winner as it converts.
    announcement::serve(listeners, announced, elect_and_create).await
}

/// Prepares a later start of a converted member.
fn resume(config: &mut Config, paths: &EtcdPaths) -> Result<(), Box<dyn Error>> {
    // An old converted directory may lack the file that blocks etcd.
    etcd::block(&paths.data_dir)?;
    if let Ok(Some(conversion)) = Conversion::read(&paths.data_dir) {
        config.log_dir = config.log_dir.as_deref().map(|wal_dir| conversion.log_dir(wal_dir));
    }

    let is_empty = |member: StoppedMember| {
        member.log().is_ok_and(|log| {
            let (last_index, _) = log.last;
            last_index.0 == 0
        })
    };
    if config.forced.new_cluster && StoppedMember::open(&paths.data_dir).is_ok_and(is_empty) {
        let flags = paths.flags();
        return Err(format!(
            "--force-new-cluster: this member has not received the converted data. To use its own etcd data, first \
             run `conclavectl conversion abandon {flags}`"
        )
        .into());
    }
    Ok(())
}

/// Makes this member the only one, unless the others could still form a quorum with it.
fn make_sole_member(mut etcd: EtcdDir) -> Result<EtcdDir, Box<dyn Error>> {
    let (cluster, own_id) = etcd.wal.ids();
    ensure_cluster_is_dead(cluster, &etcd.membership.members, own_id, &Default::default())?;
    let others = etcd.membership.members.extract_if(.., |member| member.id != own_id);
    etcd.membership.removed.extend(others.map(|member| member.id));
    etcd.membership.members.iter_mut().for_each(|member| member.learner = false);
    Ok(etcd)
}

/// Creates Conclave's files for this member's part in the election's outcome.
async fn create_member(
    config: &mut Config,
    mut etcd: EtcdDir,
    outcome: Outcome,
    probes: &Probes,
) -> Result<(), Box<dyn Error>> {
    let engine = node_config(config, &Budget::unlimited()).engine;
    let log_dir = config.log_dir.clone();
    match outcome {
        Outcome::Convert => {
            tracing::info!("converting the etcd data directory");
            probes.set_phase("converting etcd's data");
            in_background(move || etcd.convert(&engine, log_dir.as_deref(), &mut progress_logger())).await?;
            tracing::info!("converted the etcd data directory");
            Ok(())
        }
        Outcome::Follow(source) => {
            tracing::info!(source = format_args!("{:x}", source.member), "joining the converted cluster");
            in_background(move || etcd.follow(source, &engine, log_dir.as_deref())).await
        }
        Outcome::Join(running) => {
            // Ask the running member first. The others may be joining too, and would let a request time out.
            etcd.membership.members.sort_by_key(|member| member.id != running);
            etcd.prepare_to_join(log_dir.as_deref())?;
            configure_join(config, &etcd)
        }
    }
}

/// Runs long work on a thread of its own, so that the member still responds to peers and signals. Unlike a blocking
/// task, the thread does not delay the exit.
async fn in_background<T: Send + 'static>(
    work: impl FnOnce() -> Result<T, ConversionError> + Send + 'static,
) -> Result<T, Box<dyn Error>> {
    let (sender, result) = oneshot::channel();
    std::thread::Builder::new().name("conversion".to_owned()).spawn(move || drop(sender.send(work())))?;
    Ok(result.await.map_err(|_| "the conversion thread panicked")??)
}

/// Changes `config` so that the rest of start-up joins the running cluster.
///
/// Uses the peer URLs that etcd stored. As in etcd, the bootstrap flags no longer matter and may be out of date.
fn configure_join(config: &mut Config, etcd: &EtcdDir) -> Result<(), Box<dyn Error>> {
    let (_, own_id) = etcd.wal.ids();
    let mut own = Vec::new();
    let mut others = Vec::new();
    for member in &etcd.membership.members {
        let list = if member.id == own_id { &mut own } else { &mut others };
        for url in &member.peer_urls {
            list.push(Endpoint::parse(url)?);
        }
    }

    tracing::info!("joining the converted cluster");
    config.initial_cluster = Ok([(config.name.clone(), own.clone())].into());
    config.advertise_peer = own;
    config.mode = Mode::Join(others);
    config.discovery = None;
    Ok(())
}

/// Blocks etcd even in a directory that was never converted, if this program is installed under etcd's name. An upgrade
/// may put etcd back, which would create an empty store there.
pub(super) fn block_etcd_if_replacing_it(data_dir: &Path) -> Result<(), String> {
    let is_named_etcd = std::env::args_os().next().is_some_and(|program| Path::new(&program).ends_with("etcd"));
    if is_named_etcd { etcd::block(data_dir).map_err(|error| error.to_string()) } else { Ok(()) }
}

/// Waits until this member has applied an entry of the converted cluster, and records that. Completes at once if no
/// conversion is under way.
pub(super) async fn record_commit(handle: &Handle, data_dir: PathBuf) {
    let Ok(Some(mut conversion)) = Conversion::read(&data_dir) else { return };
    let Some(source) = conversion.source.as_mut().filter(|source| !source.committed) else { return };
    let mut last_log = Instant::now();
    // The converted state itself has `source.index`, so reaching that index shows only that this member has the data. A
    // later entry is applied only after a majority has committed it.
    while handle.status().applied.0 <= source.index {
        tokio::time::sleep(COMMIT_POLL_INTERVAL).await;
        if last_log.elapsed() >= UNCOMMITTED_LOG_INTERVAL {
            last_log = Instant::now();
            let source = format!("{:x}", source.member);
            tracing::warn!(source, "waiting for this member and a majority to hold the converted data");
        }
    }

    source.committed = true;
    match conversion.write(&data_dir) {
        Ok(()) => tracing::info!("the conversion from etcd is committed"),
        Err(error) => tracing::warn!(%error, "cannot record that the conversion is committed; the next start retries"),
    }
}

fn progress_logger() -> impl FnMut(Stage, u64) {
    let mut last = Instant::now();
    move |stage, bytes| {
        if last.elapsed() >= PROGRESS_INTERVAL {
            last = Instant::now();
            tracing::info!(?stage, bytes, "reading the etcd database");
        }
    }
}
