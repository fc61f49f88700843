//! Checks that a backup or snapshot file holds the keys that the connection sees.
//!
//! Two things can differ. The stored state may come from another cluster. Or a proxy may add a *namespace* to the
//! connection's keys, which the stored keys then begin with.
//!
//! IDs alone cannot prove the cluster, because clusters with the same flags have the same IDs. So a backup's lineage
//! ([`conclave_backup::Manifest::lineage`]) must match too, and the stored keys must fit the cluster's history.
//!
//! *Invariant:* a stored state of another cluster or under a namespace is used only if a flag says so.

use bytes::Bytes;
use conclave_node::maintenance::backup::LINEAGE_HEADER;
use conclave_wire::{
    conclave::admin::v1::{ListKeysRequest, inspect_client::InspectClient},
    etcdserverpb::{
        MemberListRequest, ResponseHeader, SnapshotRequest, SnapshotResponse, cluster_client::ClusterClient,
    },
};
use futures::stream;
use http::uri::PathAndQuery;
use tonic::{Code, Response, Status, client::Grpc};
use tonic_prost::ProstCodec;

use super::{Job, Scope, state::State};
use crate::{
    client::{Fault, Repeat, rpc},
    commands::{
        backup::{Provenance, lineage_in},
        diff::{Change, Keys, Sides},
    },
    failure::{Failure, code},
    print::quote,
    server_error::{Kind, ServerError},
};

/// How many keys of a range are compared with the cluster's.
const MAX_COMPARED_KEYS: usize = 1_000;
const NAMESPACE_HINT: &str = "If you connect through a proxy with a namespace, give it as --namespace=PREFIX.";

/// The result of comparing a stored state with the cluster's keys.
enum Evidence {
    /// Some key has the same name, value and revisions in both, and none contradicts the state.
    Agrees,
    /// The cluster's keys were all written later.
    None,
    /// The cluster cannot have been in that state, for this reason.
    Contradicts(String),
}

/// Formats a cluster ID as backups and `--cluster-id` do.
pub(super) fn cluster_name(id: u64) -> String {
    format!("{id:016x}")
}

/// Fails unless `stored`, which has this `provenance` and `revision`, is known or declared to hold the user's keys.
pub(super) async fn check(job: &Job, stored: &State, provenance: &Provenance, revision: i64) -> Result<(), Failure> {
    let header = job.try_read_at(/* revision */ 0).await?;
    let names_other_cluster =
        job.args.point.cluster_id.as_ref().is_some_and(|id| *id != cluster_name(header.cluster_id));
    let is_direct = is_known_to_have_no_namespace(job).await?;
    if is_direct && job.args.namespace.as_ref().is_some_and(|namespace| !namespace.is_empty()) {
        return Err(Failure::bad_args("--namespace is given, but this connection has no namespace")
            .hint("Connect through the proxy, or put the namespace in front of the key or prefix instead."));
    }

    let evidence = if job.args.other_cluster || names_other_cluster {
        Evidence::None
    } else if let Some(difference) = identity_difference(job, &header, provenance).await? {
        return Err(not_this_cluster(&difference));
    } else {
        compare_keys(job, stored, revision, header.revision).await?
    };

    match evidence {
        Evidence::Contradicts(reason) if is_direct => Err(not_this_cluster(&reason)),
        Evidence::Contradicts(reason) => {
            let text = format!("the stored state does not hold this connection's keys: {reason}");
            Err(Failure::new(code::ERROR, text).hint(NAMESPACE_HINT))
        }
        Evidence::None if !is_direct && job.args.namespace.is_none() => {
            Err(Failure::new(code::ERROR, "cannot tell which of the stored keys this connection sees")
                .hint(format!("{NAMESPACE_HINT} Otherwise add --namespace=''.")))
        }
        Evidence::Agrees | Evidence::None => Ok(()),
    }
}

/// Fails if the revert would do nothing but delete a whole prefix, which usually means that the stored state is wrong.
pub(super) async fn refuse_to_empty(job: &Job, start: &State, stored: &State) -> Result<(), Failure> {
    let Scope::Prefix(prefix) = &job.scope else { return Ok(()) };
    if job.args.only_deleted || !is_empty(stored, &job.scope).await? || is_empty(start, &job.scope).await? {
        return Ok(());
    }
    let text = format!("the stored state has no key under {}, so the revert would delete them all", quote(prefix));
    Err(Failure::new(code::ERROR, text).hint("Nothing was changed. If you mean that, use `conclavectl del --prefix`."))
}

async fn is_empty(state: &State, scope: &Scope) -> Result<bool, Failure> {
    Ok(state.list(scope).next().await?.is_none())
}

fn not_this_cluster(reason: &str) -> Failure {
    Failure::new(code::ERROR, format!("the stored state is not from this cluster: {reason}")).hint(
        "Nothing was changed. Choose this cluster's own file, or its backup with --backup=NAME. If this cluster was \
         restored or rebuilt since the state was stored, add --other-cluster.",
    )
}

/// Every proxy with a namespace refuses this call as unimplemented. So does etcd, which thus looks like such a proxy.
pub(super) async fn is_known_to_have_no_namespace(job: &Job) -> Result<bool, Fault> {
    let request = ListKeysRequest { prefix: job.scope.name().clone(), limit: 1, ..Default::default() };
    match rpc!(job.client.clone(), Repeat::Yes, InspectClient.list_keys, request) {
        Ok(_) => Ok(true),
        Err(fault) if fault.is(Kind::PermissionDenied) => Ok(true),
        Err(fault) if fault.has_code(Code::Unimplemented) => Ok(false),
        Err(fault) => Err(fault),
    }
}

/// Describes how the IDs or the lineage of the stored state differ from those of the cluster that sent `header`.
async fn identity_difference(job: &Job, header: &ResponseHeader, stored: &Provenance) -> Result<Option<String>, Fault> {
    match stored {
        Provenance::Cluster { id, .. } if *id != header.cluster_id => {
            let [stored, connected] = [*id, header.cluster_id].map(cluster_name);
            Ok(Some(format!("its cluster ID is {stored}, not {connected}")))
        }
        Provenance::Cluster { lineage, .. } => {
            let is_unrelated = !lineage.is_empty() && {
                let own = own_lineage(job).await?;
                !own.is_empty() && !own.iter().any(|fingerprint| lineage.contains(fingerprint))
            };
            Ok(is_unrelated.then(|| "it has the same cluster ID, but none of the same data directories".to_owned()))
        }
        Provenance::Members(ids) if ids.contains(&header.member_id) => Ok(None),
        Provenance::Members(ids) => {
            let listed =
                rpc!(job.client.clone(), Repeat::Yes, ClusterClient.member_list, MemberListRequest::default())?;
            let shares_member = listed.members.iter().any(|member| ids.contains(&member.id));
            Ok((!shares_member).then(|| "it lists none of this cluster's members".to_owned()))
        }
    }
}

/// Returns the cluster's lineage, or nothing if the server does not tell it.
///
/// It is in the metadata of a backup. The call has no request, so the member neither starts a backup nor lists one.
pub(super) async fn own_lineage(job: &Job) -> Result<Vec<String>, Fault> {
    let mut client = job.client.clone();
    let deadline = client.deadline();
    let called = client.call(Repeat::Yes, deadline, SnapshotRequest {}, async |channel, request| {
        let mut grpc = Grpc::new(channel);
        grpc.ready().await.map_err(|error| Status::from_error(error.into()))?;
        let path = PathAndQuery::from_static("/conclave.admin.v1.Admin/Archive");
        let codec = ProstCodec::<SnapshotRequest, SnapshotResponse>::default();
        match grpc.streaming(request.map(|_| stream::empty()), path, codec).await {
            Ok(response) => Ok(Response::new(response.metadata().clone())),
            Err(status) if status.metadata().contains_key(LINEAGE_HEADER) => {
                Ok(Response::new(status.metadata().clone()))
            }
            Err(status) => Err(status),
        }
    });
    match called.await {
        Ok(metadata) => Ok(lineage_in(&metadata)),
        Err(fault) if fault.has_code(Code::Unimplemented) || fault.is(Kind::PermissionDenied) => Ok(Vec::new()),
        Err(fault) => Err(fault),
    }
}

/// Compares the state that was stored at `revision` with the cluster, which has reached `current`.
async fn compare_keys(job: &Job, stored: &State, revision: i64, current: i64) -> Result<Evidence, Failure> {
    if revision > current {
        return Ok(Evidence::Contradicts(format!(
            "it has revision {revision}, but the cluster has reached only {current}"
        )));
    }
    let live_revision = match job.try_read_at(revision).await {
        Ok(_) => revision,
        Err(fault) if fault.is(Kind::Compacted) => current,
        Err(fault) => return Err(fault.into()),
    };
    let live = State::Cluster { client: job.client.clone(), revision: live_revision };

    // The mistake may have replaced all keys in the scope. Others can then tell, if the user may read them.
    for scope in [job.scope.clone(), Scope::Prefix(Bytes::new())] {
        match compare_range([&live, stored], &scope, revision, live_revision == revision).await {
            Ok(Evidence::None) => {}
            Err(failure) if failure.is(Kind::PermissionDenied) => {}
            outcome => return outcome,
        }
    }
    Ok(Evidence::None)
}

/// Compares the first keys of `scope`. Unless the states are `simultaneous`, the live one is later than `revision`.
async fn compare_range(
    [live, stored]: [&State; 2],
    scope: &Scope,
    revision: i64,
    simultaneous: bool,
) -> Result<Evidence, Failure> {
    let mut keys = Sides::new(live.list(scope), stored.list(scope)).await?;
    let mut evidence = Evidence::None;
    for _ in 0..MAX_COMPARED_KEYS {
        let Some(change) = keys.next_key().await? else { break };
        let is_possible = match &change {
            Change { old: Some(live), new: stored } if live.mod_revision <= revision => {
                evidence = Evidence::Agrees;
                stored.as_ref() == Some(live)
            }
            // The key was overwritten later.
            Change { old: Some(live), new: stored } if live.create_revision <= revision => {
                stored.as_ref().is_some_and(|stored| stored.create_revision == live.create_revision)
            }
            // The key was created or deleted later.
            _ => !simultaneous,
        };
        if !is_possible {
            return Ok(Evidence::Contradicts(format!("{} was different at revision {revision}", quote(change.key()))));
        }
    }
    Ok(evidence)
}
