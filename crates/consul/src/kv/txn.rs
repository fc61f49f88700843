//! The route `txn`.
//!
//! A request is a JSON array of operations on keys, which take effect together or not at all. `parse` reads it, and
//! `Consul::transaction` runs it. The reply lists either the results, or with status 409 the operations that failed.

use std::sync::Arc;

use base64::{Engine as _, engine::general_purpose::STANDARD};
use bytes::Bytes;
use conclave_api::{Principal, ReadMeter};
use conclave_state::{auth::Access, mvcc::ReadView};
use http::StatusCode;
use serde::{Deserialize, Serialize};

use super::{
    json::EntryJson,
    operation::{Operation, Transaction, Verb},
    plan::Outcome,
    selection::memory_bytes,
};
use crate::{
    Consul,
    fields::Fields,
    params::Params,
    reply::{self, Error, Reply},
};

const MAX_OPERATIONS: usize = 128;

pub(crate) fn parse(body: &[u8]) -> Result<Transaction, Error> {
    let malformed = |reason: &str| Error::invalid(format!("Failed to parse body: {reason}"));
    let items: Option<Vec<Fields>> = serde_json::from_slice(body).map_err(|error| malformed(&error.to_string()))?;
    let items = items.unwrap_or_default();
    if items.len() > MAX_OPERATIONS {
        let text = format!("Transaction contains too many operations ({} > {MAX_OPERATIONS})", items.len());
        return Err(Error::new(StatusCode::PAYLOAD_TOO_LARGE, text));
    }

    let mut operations = Vec::with_capacity(items.len());
    for mut item in items {
        for kind in ["Node", "Service", "Check"] {
            if item.take::<Option<Fields>>(kind)?.is_some() {
                let text =
                    format!("Conclave does not implement {kind} operations in a transaction; use the catalog routes");
                return Err(Error::new(StatusCode::NOT_IMPLEMENTED, text));
            }
        }
        // An error from `Fields` starts with the words that other routes use. `malformed` puts this route's instead.
        let parsed = parse_operation(item)
            .map_err(|error| malformed(error.text.trim_start_matches("Request decode failed: ")))?;
        if let Some(operation) = parsed {
            operations.push(operation);
        }
    }
    Ok(Transaction { operations, wants_results: true })
}

/// The forms in which Go's JSON decoder, and so Consul, accepts a byte string.
#[derive(Deserialize)]
#[serde(untagged, expecting = "expected a base64 string")]
enum ByteString {
    Base64(String),
    Numbers(Vec<u8>),
}

/// Returns `None` for an item without a `KV` operation, which is ignored.
fn parse_operation(mut item: Fields) -> Result<Option<Operation>, Error> {
    let Some(mut fields) = item.take::<Option<Fields>>("KV")? else { return Ok(None) };
    for tenant in ["Namespace", "Partition"] {
        if fields.text_or(tenant, "default")? != "default" {
            return Err(Error::invalid(format!("Conclave does not support the field {tenant:?}")));
        }
    }

    let value = match fields.take::<Option<ByteString>>("Value")? {
        None => Vec::new(),
        Some(ByteString::Numbers(bytes)) => bytes,
        Some(ByteString::Base64(text)) => STANDARD
            .decode(text.replace(['\r', '\n'], ""))
            .map_err(|error| Error::invalid(format!("illegal base64 data: {error}")))?,
    };
    Ok(Some(Operation {
        verb: Verb::parse(fields.take("Verb")?, fields.take("Index")?, fields.take("Session")?),
        key: fields.take("Key")?,
        value: Bytes::from(value),
        flags: fields.take("Flags")?,
    }))
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct TxnJson<'a> {
    results: Option<Vec<ResultJson<'a>>>,
    errors: Option<Vec<ErrorJson<'a>>>,
    #[serde(flatten)]
    query_meta: Option<QueryMetaJson>,
}

#[derive(Serialize)]
struct ResultJson<'a> {
    #[serde(rename = "KV")]
    entry: EntryJson<'a>,
}

#[derive(Serialize)]
#[serde(rename_all = "PascalCase")]
struct ErrorJson<'a> {
    op_index: usize,
    what: &'a str,
}

/// The fields that Consul adds for a read-only transaction. Clients use the headers instead.
#[derive(Clone, Copy, Default, Serialize)]
#[serde(rename_all = "PascalCase")]
struct QueryMetaJson {
    index: u64,
    last_contact: u64,
    known_leader: bool,
    consistency_level: &'static str,
}

impl<'a> TxnJson<'a> {
    fn of(outcome: &'a Outcome, query_meta: Option<QueryMetaJson>) -> Self {
        match outcome {
            Ok(entries) => {
                let results = entries.iter().map(|entry| ResultJson { entry: EntryJson::of(entry) });
                Self { results: Some(results.collect()), errors: None, query_meta }
            }
            Err(failures) => {
                let errors = failures.iter().map(|(at, failure)| ErrorJson { op_index: *at, what: failure.text() });
                Self { results: None, errors: Some(errors.collect()), query_meta }
            }
        }
    }
}

impl Consul {
    pub(crate) async fn transaction(&self, txn: Transaction, params: &Params, principal: &Principal) -> Reply {
        // The keys are in the body instead of the path, so the audit log must be told of them.
        let kind = |operation: &Operation| if operation.verb.access() == Access::Read { "read" } else { "write" };
        self.access.name_operations(txn.operations.iter().map(|operation| (kind(operation), operation.key.as_str())));

        let handle = self.access.handle();
        let is_read_only = txn.is_read_only();
        let (outcome, _charge) = if is_read_only {
            let view = if self.may_be_stale(params) { handle.read_view() } else { handle.linearizable().await? };
            let (plan, charge) = self.evaluate(&view, &Arc::new(txn), principal).await?;
            (plan.outcome, charge)
        } else {
            self.commit(txn, principal).await?
        };

        let is_success = outcome.is_ok();
        let query_meta = is_read_only
            .then(|| QueryMetaJson { known_leader: handle.status().leader.is_some(), ..QueryMetaJson::default() });
        // Encoding reads nothing from the store. It uses `read_store` for its accounting of work and memory.
        let encode = move |_: &ReadView, meter: &mut ReadMeter| {
            meter.count_bytes(outcome.iter().flatten().map(memory_bytes).sum());
            meter.json(&TxnJson::of(&outcome, query_meta))
        };
        let body = match self.access.read_store(&handle.read_view(), encode).await {
            Ok((body, _)) => body,
            Err(status) if is_success && !is_read_only => {
                return Err(Error::internal(format!(
                    "the transaction was applied, but its reply failed: {}",
                    status.text
                )));
            }
            Err(status) => return Err(status.into()),
        };

        // A read-only transaction gets the headers of a query, except for the index, because it cannot block.
        let mut response = if is_read_only { self.indexed(body, 0) } else { reply::json(body) };
        response.headers_mut().remove("x-consul-index");
        *response.status_mut() = if is_success { StatusCode::OK } else { StatusCode::CONFLICT };
        Ok(response)
    }
}
