//! Takes over an etcd member's data directory before the member opens it.
//!
//! The members of a stopped etcd cluster differ in how much of the log they hold, and Conclave's members must start from identical
//! states. So they elect one source ([`election`]). The source converts its database and WAL; the others join under their old IDs and
//! receive a snapshot. etcd's files are never written, and every step can be repeated after a crash.

mod election;

use std::time::{Duration, Instant};

use conclave_net::url::Endpoint;
use conclave_node::{
    datadir::{Conversion, RestoreDir, has_etcd_data, has_member, read_identity},
    startup::{error::EXIT_IDENTITY, survivors::ensure_cluster_is_dead},
};
use conclave_offline::restore::{EtcdDir, Stage};
use conclave_storage::{failure::Failure, fs::RealIo};

use super::{
    Ends,
    services::node_config,
    tls_setup::{self, TlsSetup},
};
use crate::{
    config::{Config, Mode},
    peer::ListenSocket,
};
use election::Outcome;

const PROGRESS_INTERVAL: Duration = Duration::from_secs(2);

/// Returns the configuration to start with, or `None` if a signal asked the member to stop.
pub(super) async fn run(
    mut config: Config,
    listeners: &[(ListenSocket, bool)],
    ends: &mut Ends,
) -> Result<Option<Config>, Failure> {
    if !has_etcd_data(&config.data_dir) {
        return Ok(Some(config));
    }
    let result = tokio::select! {
        result = take_over(&mut config, listeners) => result,
        _ = ends.next() => return Ok(None),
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

async fn take_over(config: &mut Config, listeners: &[(ListenSocket, bool)]) -> Result<(), String> {
    let dir = config.data_dir.clone();
    let current = Conversion::new(&dir)?;
    let started = Conversion::read(&dir)?.filter(|started| started.fingerprint == current.fingerprint);
    let wal_dir = config.log_dir.take();
    config.log_dir = wal_dir.as_ref().map(|wal_dir| wal_dir.join(format!("conclave-{}", current.fingerprint)));
    // An interrupted conversion may have written the identity already.
    let has_identity = has_member(&dir) && RestoreDir::may_begin(&dir).is_err();
    if has_identity && started.is_none() {
        return Err("the directory also holds Conclave data, and etcd has run or been restored here since. To keep Conclave's data, \
                    move `member` away. To convert etcd's data, move everything else away, on all members"
            .to_owned());
    }
    // The usual start reports an unreadable identity.
    let is_joining = matches!(read_identity(&RealIo::read_only(&dir)), Ok(Some(found)) if !found.initialised && found.origin.is_none());
    if has_identity && !is_joining {
        return Ok(());
    }
    tracing::info!(data_dir = %dir.display(), "found an etcd data directory");
    let mut etcd = EtcdDir::open(&dir, wal_dir.as_deref(), &mut progress())?;
    if has_identity {
        return join(config, &etcd);
    }
    let conversion = started.unwrap_or(current);
    conversion.write(&dir)?;
    let (cluster, own) = etcd.wal.ids();
    if !etcd.membership.members.iter().any(|member| member.id == own) {
        return Err(format!("member {:x} was removed from its cluster, or never finished joining it", own.0));
    }
    if config.forced.new_cluster {
        ensure_cluster_is_dead(cluster, &etcd.membership.members, own, &Default::default())
            .map_err(|error| error.to_string())?;
        let others = etcd.membership.members.extract_if(.., |member| member.id != own);
        etcd.membership.removed.extend(others.map(|member| member.id));
    } else if let Outcome::Join(running) = elect(config, listeners, &etcd, conversion).await? {
        // The others may be joining too, and would let a request time out.
        etcd.membership.members.sort_by_key(|member| member.id != running);
        // Clears what an interrupted attempt as the source left.
        RestoreDir::begin(&dir).map_err(|error| error.to_string())?.abandon();
        return join(config, &etcd);
    }
    tracing::info!("converting the etcd data directory");
    let engine = node_config(config, &conclave_state::memory::Budget::unlimited()).engine;
    let converted = etcd.convert(&engine, config.log_dir.as_deref(), &mut progress());
    let wal_entries = converted.map_err(|error| error.to_string())?;
    tracing::info!(wal_entries, "converted the etcd data directory");
    Ok(())
}

async fn elect(
    config: &Config,
    listeners: &[(ListenSocket, bool)],
    etcd: &EtcdDir,
    conversion: Conversion,
) -> Result<Outcome, String> {
    let mut config = config.clone();
    tls_setup::make_certificates(&mut config)?;
    let TlsSetup { peer, dialer, .. } = TlsSetup::load(&config)?;
    let listeners = listeners.iter().map(|(socket, tls)| Ok((socket.try_clone()?, peer.clone().filter(|_| *tls))));
    let listeners = listeners.collect::<std::io::Result<_>>().map_err(|error| error.to_string())?;
    election::run(etcd, &config.data_dir, conversion, listeners, &dialer).await
}

/// Uses the peer URLs that etcd stored. As in etcd, the bootstrap flags no longer matter and may be out of date.
fn join(config: &mut Config, etcd: &EtcdDir) -> Result<(), String> {
    let (mut own, mut others) = (Vec::new(), Vec::new());
    for member in &etcd.membership.members {
        let list = if member.id == etcd.wal.ids().1 { &mut own } else { &mut others };
        for url in &member.peer_urls {
            list.push(Endpoint::parse(url)?);
        }
    }
    tracing::info!("joining the converted cluster");
    config.initial_cluster = Ok([(config.name.clone(), own.clone())].into());
    (config.advertise_peer, config.mode, config.discovery) = (own, Mode::Join(others), None);
    Ok(())
}

fn progress() -> impl FnMut(Stage, u64) {
    let mut last = Instant::now();
    move |stage, bytes| {
        if last.elapsed() >= PROGRESS_INTERVAL {
            last = Instant::now();
            tracing::info!(?stage, bytes, "reading the etcd database");
        }
    }
}
