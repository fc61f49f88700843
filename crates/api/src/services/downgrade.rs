//! Maintenance.Downgrade: etcd's downgrade by one minor version.
//!
//! It changes only the reported etcd version. Conclave's feature levels are negotiated separately.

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

pub(crate) async fn downgrade(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::DowngradeRequest = codec::decode(message)?;
    match DowngradeAction::try_from(request.action) {
        Ok(DowngradeAction::Validate) => {
            validate(api, &request.version).await?;
        }
        Ok(DowngradeAction::Enable) => {
            let Version { major, minor, .. } = validate(api, &request.version).await?;
            propose(api, metadata, entry::Downgrade { enabled: true, major, minor }).await?;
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

async fn validate(api: &Api, version: &str) -> Result<Version, Status> {
    let target = Version::parse(version).ok_or(Error::WrongDowngradeVersionFormat)?.minor();
    let view = api.handle.linearizable().await?;
    state::check_downgrade(&version::cluster(&view.view), target)?;
    Ok(target)
}

/// As in etcd, cancelling succeeds even if no downgrade is in progress.
async fn cancel(api: &Api, metadata: Metadata) -> Result<(), Status> {
    match propose(api, metadata, entry::Downgrade::default()).await {
        Ok(()) | Err(Error::NoInflightDowngrade) => Ok(()),
        Err(error) => Err(error.into()),
    }
}

async fn propose(api: &Api, metadata: Metadata, command: entry::Downgrade) -> Result<(), Error> {
    let command = command::Kind::Downgrade(command);
    api.handle.propose_for(metadata.caller, command, Bytes::new()).await.map(drop)
}
