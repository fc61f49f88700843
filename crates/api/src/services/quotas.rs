//! Admin calls that set and list prefix quotas and the storage quota.

use bytes::Bytes;
use conclave_state::{
    error::Code,
    quotas::{self, Quota},
};
use conclave_wire::conclave::{
    admin::v1 as pb,
    raft::v1::{QuotaCount, QuotaSet, StorageQuotaSet, command::Kind},
};

use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
};

pub(crate) async fn set(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let pb::SetQuotaRequest { quota, remove } = codec::decode(message)?;
    let pb::Quota { prefix, max_keys: keys, max_bytes: bytes, max_writes: writes, .. } = quota.unwrap_or_default();
    let set = QuotaSet { prefix: prefix.clone(), keys, bytes, writes, remove };
    api.handle.propose_for(metadata.caller.clone(), Kind::QuotaSet(set), metadata.idempotency).await?;
    // The keys that already exist below the prefix are counted in steps, one for each `QuotaCount` command.
    // `counted_to` is set until the last step. If the client cancels, setting the quota again resumes the count.
    let quota = loop {
        match quotas::get(&api.handle.read_view().view, &prefix) {
            Some(quota) if quota.counted_to.is_some() => {
                let count = QuotaCount { prefix: prefix.clone() };
                api.handle.propose_for(metadata.caller.clone(), Kind::QuotaCount(count), Bytes::new()).await?;
            }
            quota => break quota,
        }
    };
    let quota = quota.map(|quota| to_proto(prefix, quota));
    Ok(codec::encode(&pb::SetQuotaResponse { header: Some(api.current_header()), quota }))
}

pub(crate) async fn set_storage(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let pb::SetStorageQuotaRequest { bytes, force } = codec::decode(message)?;

    // A limit that the store has already reached would stop writes, and is probably a mistake: a forgotten unit, or a
    // value of 0, which returns to a `--quota-backend-bytes` that the store has outgrown.
    // A negative limit disables the quota, and passes this check.
    let limit = if bytes == 0 { api.limits.quota_bytes } else { bytes };
    let used = api.handle.logical_size().on_disk;
    if !force && u64::try_from(limit).is_ok_and(|limit| limit <= used) {
        let text = format!(
            "conclave: a quota of {limit} bytes would stop writes, because the store holds {used} bytes; choose a \
             larger one, or force it"
        );
        return Err(Status::with(Code::FailedPrecondition, text));
    }

    let command = Kind::StorageQuotaSet(StorageQuotaSet { bytes });
    api.handle.propose_for(metadata.caller, command, metadata.idempotency).await?;
    Ok(codec::encode(&pb::SetStorageQuotaResponse { header: Some(api.current_header()) }))
}

pub(crate) async fn list(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: pb::QuotasRequest = codec::decode(message)?;
    let view = api.handle.linearizable().await?;
    let quotas = quotas::all(&view.view).into_iter().map(|(prefix, quota)| to_proto(prefix, quota)).collect();
    let storage_bytes = quotas::storage::get(&view.view).map_or(0, i64::from);
    Ok(codec::encode(&pb::QuotasResponse { header: Some(api.current_header()), quotas, storage_bytes }))
}

fn to_proto(prefix: Bytes, quota: Quota) -> pb::Quota {
    let Quota { limits, used, counted_to } = quota;
    pb::Quota {
        prefix,
        max_keys: limits.keys,
        max_bytes: limits.bytes,
        max_writes: limits.writes,
        keys: used.keys,
        bytes: used.bytes,
        counting: counted_to.is_some(),
    }
}
