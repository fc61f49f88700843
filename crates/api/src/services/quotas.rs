//! Admin calls that set and list prefix quotas.

use bytes::Bytes;
use conclave_state::quotas::{self, Quota};
use conclave_wire::conclave::{
    admin::v1 as pb,
    raft::v1::{QuotaCount, QuotaSet, command::Kind},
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
    // If the client cancels while usage is being counted, setting the quota again resumes the count.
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

pub(crate) async fn list(api: &Api, message: Bytes) -> Result<Bytes, Status> {
    let _: pb::QuotasRequest = codec::decode(message)?;
    let view = api.handle.linearizable().await?;
    let quotas = quotas::all(&view.view).into_iter().map(|(prefix, quota)| to_proto(prefix, quota)).collect();
    Ok(codec::encode(&pb::QuotasResponse { header: Some(api.current_header()), quotas }))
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
