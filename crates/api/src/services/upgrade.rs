//! Admin.FinalizeUpgrade: raises the feature level, which ends the time in which members can be rolled back.
//!
//! The *feature level* numbers the formats of the log and the store. Each member publishes the highest level that it
//! supports, which for this release is [`LEVEL`]. The handler checks that the members support that level, and then
//! proposes it as the cluster's.

use bytes::Bytes;
use conclave_state::{
    error::{Code, Error},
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

/// Fails if a learner that is to become a voter cannot run at the cluster's level.
pub(crate) fn require_cluster_level(api: &Api, learner: MemberId) -> Result<(), Status> {
    let view = &api.handle.read_view().view;
    let level = version::cluster(view).level;
    if version::member(view, learner).is_some_and(|capabilities| capabilities.level < level) {
        let text = format!("conclave: member {:x} does not support feature level {level}; upgrade it first", learner.0);
        return Err(Status::with(Code::FailedPrecondition, text));
    }
    Ok(())
}
