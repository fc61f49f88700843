//! Admin.FinalizeUpgrade: raises the feature level, which ends the time in which members can be rolled back.
//!
//! The handler checks that the members support this program's [feature level](conclave_state::version), [`LEVEL`],
//! and then proposes it as the cluster's.

use std::time::Duration;

use bytes::Bytes;
use conclave_state::{
    error::{Code, Error},
    members,
    state::LEVEL,
    version,
};
use conclave_storage::{engine::View, types::MemberId};
use conclave_wire::conclave::{
    admin::v1 as pb,
    raft::v1::{AgreedLevel, command::Kind},
};

use crate::{
    Api,
    pipeline::{codec, status::Status},
};

/// How often the new level is proposed. A proposal has no effect if the leader changes before it is applied.
const ATTEMPTS: usize = 3;
/// A learner publishes its level just after it has caught up. A promotion waits half a second for that.
const LEVEL_POLLS: usize = 10;
const LEVEL_POLL_INTERVAL: Duration = Duration::from_millis(50);

pub(crate) async fn finalize(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let request: pb::FinalizeUpgradeRequest = codec::decode(message)?;
    let previous_level = version::cluster(&api.handle.linearizable().await?.view).level;

    let mut level = previous_level;
    for _ in 0..ATTEMPTS {
        if level >= LEVEL {
            break;
        }
        require_upgraded(&api.handle.read_view().view, request.voters_only)?;
        api.handle.propose(Kind::AgreedLevel(AgreedLevel { level: LEVEL }), Bytes::new()).await?;
        level = api.handle.agreed_versions().level;
    }
    if level < LEVEL {
        return Err(Error::LeaderChanged.into());
    }

    Ok(codec::encode(&pb::FinalizeUpgradeResponse { header: Some(api.current_header()), previous_level, level }))
}

/// Fails if a member would be unable to run at this version's level.
fn require_upgraded(view: &View, voters_only: bool) -> Result<(), Status> {
    let mut outdated = version::member_levels(view);
    outdated.retain(|(member, level)| *level < LEVEL && !(voters_only && member.learner));
    if outdated.is_empty() {
        return Ok(());
    }

    let names: Vec<_> = outdated.iter().map(|(member, _)| format!("{:?} ({:x})", member.name, member.id.0)).collect();
    let remedy = if outdated.iter().all(|(member, _)| member.learner) {
        "upgrade them, or go on without them: `conclavectl upgrade finalize --voters-only`"
    } else {
        "upgrade and start them first"
    };
    let text = format!("conclave: these members do not support feature level {LEVEL}: {}; {remedy}", names.join(", "));
    Err(Status::with(Code::FailedPrecondition, text))
}

/// Fails if a learner that is to become a voter cannot run at the cluster's level, or has not published its own.
pub(crate) async fn require_cluster_level(api: &Api, learner: MemberId) -> Result<(), Status> {
    // A follower may not have applied a finalization yet.
    api.handle.linearizable().await?;
    let level = api.handle.agreed_versions().level;

    // Every release supports the first level.
    if level > version::AgreedVersions::FIRST.level {
        wait_for_published_level(api, learner).await?;
    }
    if version::member(&api.handle.read_view().view, learner).is_some_and(|capabilities| capabilities.level < level) {
        let text = format!("conclave: member {:x} does not support feature level {level}; upgrade it first", learner.0);
        return Err(Status::with(Code::FailedPrecondition, text));
    }
    Ok(())
}

/// Waits only for a learner that has joined and may vote. The membership change rejects all others with their own errors.
async fn wait_for_published_level(api: &Api, learner: MemberId) -> Result<(), Error> {
    let is_unpublished = |view: &View| {
        let is_candidate = members::get(view, learner)
            .is_some_and(|member| member.learner && !member.read_replica && member.limits_level());
        is_candidate && version::member(view, learner).is_none()
    };

    for _ in 0..LEVEL_POLLS {
        if !is_unpublished(&api.handle.read_view().view) {
            return Ok(());
        }
        tokio::time::sleep(LEVEL_POLL_INTERVAL).await;
    }
    // Clients already retry this error while a learner catches up.
    Err(Error::LearnerNotReady)
}
