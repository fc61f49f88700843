//! `recover --new-cluster`: turns a stopped member into the only member of a new cluster, after a majority is lost.
//!
//! If the old cluster were still alive, this would create two clusters that accept writes independently. So the command
//! first contacts the other members that the data directory lists. It refuses if they have a leader, or could elect one
//! together with this member. If there are other members, the user must also confirm that they will not return.
//! `Recovery::run` then rewrites the directory.

use std::{collections::BTreeMap, time::Duration};

use conclave_node::{
    datadir::{DataDirError, OriginKind},
    startup::{error::StartError, survivors::PeerState},
};
use conclave_offline::restore::{RecoverFailed, Recovered, Recovery};
use conclave_state::{bump::Bump, members::Member};
use conclave_storage::types::{ClusterId, MemberId};

use super::{endpoint, restore};
use crate::{
    cli::{Globals, Recover},
    client::{Client, Endpoint},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Progress, emit},
};

/// Timeout for probing another member.
const PROBE_TIMEOUT: Duration = Duration::from_secs(3);
/// The variable with the old cluster's ID. If the directory was already recovered from that cluster, the command does
/// nothing.
const LOST_CLUSTER_ID: &str = "CONCLAVECTL_LOST_CLUSTER_ID";

pub(super) async fn run(globals: &Globals, args: &Recover) -> Result<(), Failure> {
    let (true, Some(data_dir)) = (args.new_cluster, &args.data_dir) else {
        return Err(
            Failure::bad_args("recover requires --new-cluster and --data-dir").hint("See `conclavectl help recover`.")
        );
    };

    let lost_cluster_id = lost_cluster()?;
    let mut recovery = Recovery::open(data_dir).map_err(|error| failure(&error))?;
    let old = recovery.identity().clone();
    let last_and_applied = recovery.indexes();

    // `origin` records the restore or recovery that created this member, and the cluster that the data came from.
    let was_recovered =
        old.origin.is_some_and(|origin| origin.how == OriginKind::Recovered && Some(origin.cluster) == lost_cluster_id);
    if recovery.is_resumed() {
        eprintln!("resuming an interrupted recovery of this directory; the other members were already checked");
    } else if was_recovered {
        return emit(
            format!("already recovered: this is a member of the new cluster {:x}\n", old.cluster.0).as_bytes(),
        );
    } else {
        let peer_states = statuses(globals, recovery.members(), old.member).await?;
        // This fails if the old cluster has a leader, or could elect one with this member.
        let peers = recovery.check_peers(&peer_states).map_err(|error| failure(&error))?;
        if !peers.is_empty() && !args.yes_the_others_are_gone {
            let failure = Failure::new(code::ERROR, format!("no leader of cluster {:x} is reachable", old.cluster.0));
            return Err(peers.iter().map(ToString::to_string).fold(failure, Failure::hint).hint(
                "Nothing was changed. If the other members will never return, pass --yes-the-others-are-gone. If they \
                 are only unreachable from here, recovery would create a second cluster with the same data.",
            ));
        }
    }

    let bump = args.bump_revision.map_or(Bump::ToClock, Bump::By);
    let progress = Progress::begin("recovering");
    let recovered = recovery.run(bump).map_err(|error| failure(&error))?;
    progress.end();
    let Recovered { cluster, member, origin } = &recovered;
    let mut text = format!(
        "member {:x} of cluster {:x} is now member {:x}, the only one of the new cluster {:x}\n",
        old.member.0, old.cluster.0, member.0, cluster.0
    );
    if let Some((last, applied)) = last_and_applied
        && last > applied
    {
        text += &format!(
            "log entries {} to {last} were applied, although they were not known to be committed\n",
            applied.next()
        );
    }
    text += &restore::revision_line(origin, "previously");
    text += "start it as usual, then add each member with `conclavectl member add NAME --peer-urls=URL --learner`, \
             start it with an empty directory, and run `conclavectl member promote ID`\n";
    emit(text.as_bytes())
}

fn lost_cluster() -> Result<Option<ClusterId>, Failure> {
    let Some(text) = std::env::var_os(LOST_CLUSTER_ID).filter(|text| !text.is_empty()) else { return Ok(None) };
    let id = u64::from_str_radix(&text.to_string_lossy(), 16)
        .map_err(|_| Failure::bad_args(format!("{LOST_CLUSTER_ID} must be up to 16 hexadecimal digits")))?;
    Ok(Some(ClusterId(id)))
}

fn failure(error: &RecoverFailed) -> Failure {
    let failure = Failure::new(code::ERROR, error.to_string());
    if let RecoverFailed::Directory(cause) | RecoverFailed::Start(StartError::DataDir(cause)) = error
        && matches!(cause, DataDirError::Locked(_) | DataDirError::LogLocked(_))
    {
        failure.hint("Stop the member first.")
    } else if matches!(error, RecoverFailed::Start(_)) {
        failure.hint(
            "A member that cannot start cannot be recovered; restore a backup with \
             `conclavectl backup restore --from=LOCATION --data-dir=NEW_DIR`.",
        )
    } else {
        failure
    }
}

/// The other members that answer a status request on their client URLs.
async fn statuses(
    globals: &Globals,
    members: &[Member],
    local_id: MemberId,
) -> Result<BTreeMap<MemberId, PeerState>, Failure> {
    let invocation = Invocation::new(globals)?;
    let mut tasks = tokio::task::JoinSet::new();
    for member in members.iter().filter(|member| member.id != local_id) {
        let targets: Vec<_> = member.client_urls.iter().filter_map(|url| Endpoint::parse(url).ok()).collect();
        if targets.is_empty() {
            continue;
        }

        let id = member.id;
        let config = invocation.config.clone();
        tasks.spawn_local(async move {
            let mut client = Client::new(config.with_targets(targets));
            let deadline = client.deadline();
            let status =
                tokio::time::timeout(PROBE_TIMEOUT, endpoint::status(&mut client, deadline)).await.ok()?.ok()?;
            Some((
                id,
                PeerState::Serving { cluster: ClusterId(status.header?.cluster_id), has_leader: status.leader != 0 },
            ))
        });
    }
    Ok(tasks.join_all().await.into_iter().flatten().collect())
}
