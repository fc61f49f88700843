//! Takes this member out of service when its state differs from the majority's, whichever check found that.
//!
//! A CORRUPT alarm that names the member suspends client calls. The alarm alone is not enough to discard data: an
//! administrator can raise one for any member, and it may be older than a repair. So the member compares hashes itself.
//! If it is outvoted, it writes a marker into the store's directory, which fences it until that store is replaced.

use std::{fs::File, path::Path, sync::Arc, time::Duration};

use conclave_net::tls::Dialer;
use conclave_node::{
    handle::Handle,
    runtime::readiness::{DIVERGED_MARKER, Integrity},
};
use conclave_replica::raft::driver::Replay;
use conclave_state::{
    alarm::{Alarm, Kind},
    members,
};
use conclave_storage::{engine, types::Revision};

use super::{Decision, REQUEST_TIMEOUT, compare};
use crate::config::Config;

const POLL_INTERVAL: Duration = Duration::from_millis(100);
/// The pause after an inconclusive comparison is random within this range. A member hashes for one peer at a time, so
/// two members that are verifying must not retry in step.
const RETRY_MS: std::ops::Range<u64> = 500..1_500;
/// How long a member that is about to exit tries to clear its alarm.
const CLEAR_TIMEOUT: Duration = Duration::from_secs(5);

/// Must be called before the client listeners open.
pub(super) fn start(handle: &Handle, tls: &Arc<Dialer>, config: &Config) {
    let (handle, tls, marker, heals) =
        (handle.clone(), Arc::clone(tls), config.data_dir.join(DIVERGED_MARKER), config.checks.heals);
    handle.readiness().set_integrity(Integrity::Unverified);
    tokio::task::spawn_local(async move {
        let gate = handle.readiness();
        tokio::select! {
            () = gate.wait_for(|now| now.integrity == Integrity::Diverged) => {}
            () = until_outvoted(&handle, &tls) => gate.set_integrity(Integrity::Diverged),
        }
        tracing::error!(marker = %marker.display(), "this member's data differs from the majority's; not serving clients");
        let marked = write_marker(&marker).inspect_err(|error| tracing::error!(%error, "cannot write the marker file"));
        if heals && others_form_a_quorum(&handle) {
            if marked.is_ok()
                && !matches!(
                    tokio::time::timeout(CLEAR_TIMEOUT, handle.clear_alarm(own_alarm(&handle))).await,
                    Ok(Ok(()))
                )
            {
                tracing::warn!("cannot clear this member's CORRUPT alarm; run `conclavectl alarm disarm`");
            }
            engine::exit_on_corruption("its data differs from the majority's");
        }
    });
}

fn own_alarm(handle: &Handle) -> Alarm {
    Alarm { kind: Kind::CORRUPT, member: handle.status().member }
}

async fn until_outvoted(handle: &Handle, tls: &Arc<Dialer>) {
    let (gate, alarm) = (handle.readiness(), own_alarm(handle));
    gate.wait_for(|now| now.replay == Replay::Done).await;
    let mut verified = false;
    loop {
        let named = handle.alarms().contains(&alarm) && members::all(&handle.read_view().view).len() > 1;
        verified &= named;
        if verified || !named {
            gate.set_integrity(Integrity::Trusted);
            tokio::time::sleep(POLL_INTERVAL).await;
            continue;
        }
        gate.set_integrity(Integrity::Unverified);
        match compare(handle, tls, Revision(0), REQUEST_TIMEOUT).await {
            Some((_, Decision::Corrupt(members))) if members.contains(&alarm.member) => return,
            Some((_, Decision::Same | Decision::Partly | Decision::Corrupt(_))) => {
                tracing::warn!("a CORRUPT alarm names this member, but its keys match the majority's");
                verified = true;
            }
            Some((_, Decision::TooFew | Decision::NoMajority)) | None => {
                tokio::time::sleep(Duration::from_millis(rand::random_range(RETRY_MS))).await;
            }
        }
    }
}

fn write_marker(path: &Path) -> std::io::Result<()> {
    File::create(path)?.sync_all()?;
    File::open(path.with_file_name(""))?.sync_all()
}

fn others_form_a_quorum(handle: &Handle) -> bool {
    let mut voters = members::all(&handle.read_view().view);
    voters.retain(|member| !member.learner);
    voters.iter().filter(|voter| voter.id != handle.status().member).count() > voters.len() / 2
}
