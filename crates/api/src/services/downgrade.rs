//! Maintenance.Downgrade: etcd's downgrade by one minor version.
//!
//! It is refused, because Conclave cannot prepare its data for an earlier etcd or lower its feature level. The state
//! may still hold a downgrade from an old `Downgrade` entry. That changes only the reported version, and can be cancelled.

use bytes::Bytes;
use conclave_state::{
    error::{Code, Error},
    state,
    version::{self, Version},
};
use conclave_wire::{
    conclave::raft::v1::{self as entry, command},
    etcdserverpb::{self as pb, downgrade_request::DowngradeAction},
};

use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
};

const REFUSAL: &str = "conclave: downgrade is not supported; until an upgrade is finalized, restart each member with the \
                       previous version; afterwards, restore a backup from before the finalization";

pub(crate) async fn downgrade(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::DowngradeRequest = codec::decode(message)?;
    match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Validate | DowngradeAction::Enable) => {
            validate(api, &request.version).await?;
            return Err(Status::new(Code::FailedPrecondition, REFUSAL));
        }
        Ok(DowngradeAction::Cancel) => cancel(api, metadata).await?,
        Err(_) => return Err(Status::new(Code::Unknown, "etcdserver: unknown method")),
    }
    let Version { major, minor, .. } = api.handle.agreed_versions().cluster.ok_or(Error::ClusterVersionUnavailable)?;
    // etcd omits the patch version here.
    let version = format!("{major}.{minor}");
    let response = pb::DowngradeResponse { header: Some(api.current_header()), version };
    Ok(codec::encode(&response))
}

/// Returns etcd's error for a target that etcd refuses too.
async fn validate(api: &Api, version: &str) -> Result<(), Status> {
    let target = Version::parse(version).ok_or(Error::WrongDowngradeVersionFormat)?.minor();
    let view = api.handle.linearizable().await?;
    state::check_downgrade(&version::cluster(&view.view), target)?;
    Ok(())
}

/// As in etcd, cancelling succeeds even if no downgrade is in progress.
async fn cancel(api: &Api, metadata: Metadata) -> Result<(), Status> {
    let command = command::Kind::Downgrade(entry::Downgrade::default());
    match api.handle.propose_for(metadata.caller, command, Bytes::new()).await {
        Ok(_) | Err(Error::NoInflightDowngrade) => Ok(()),
        Err(error) => Err(error.into()),
    }
}
