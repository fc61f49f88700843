//! Copies keys with their flags.
//!
//! Sessions are not copied. A key that a session has locked is copied without its lock, or left out if the session has
//! the behaviour `delete`, with which Consul deletes the key when the session ends.
//!
//! Throughout, `wanted` is a key's entry in the source, and `present` its entry in the cluster.

use std::collections::{BTreeMap, BTreeSet};

use base64::{Engine, engine::general_purpose::STANDARD};
use bytes::Bytes;
use conclave_agent::{Api, ApiError, encoded, text};
use futures::future::try_join_all;
use reqwest::Method;
use serde::{Deserialize, Deserializer};
use serde_json::{Value, json};

use super::{Change, Import, Item, Outcome};
use crate::{failure::Failure, print::Progress};

/// Keys that are read in one transaction, and then written concurrently.
const BATCH_KEYS: usize = 32;
/// The largest value that is written in a transaction. In base64, it still fits a request of 512 KiB.
const MAX_TXN_VALUE_BYTES: usize = 360 << 10;

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct Entry {
    key: String,
    #[serde(deserialize_with = "from_base64")]
    value: Bytes,
    flags: u64,
    /// The session that has locked the key, or empty.
    #[serde(default)]
    session: String,
    modify_index: u64,
}

impl Entry {
    fn content(&self) -> (&Bytes, u64) {
        (&self.value, self.flags)
    }
}

#[derive(Default, Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TxnReply {
    /// Each result has the form `{"KV": entry}`.
    results: Option<Vec<BTreeMap<String, Entry>>>,
    errors: Option<Vec<TxnError>>,
}

#[derive(Deserialize)]
#[serde(rename_all = "PascalCase")]
struct TxnError {
    op_index: usize,
    what: String,
}

impl Import<'_> {
    pub(super) async fn copy_keys(&self) -> Result<(), Failure> {
        let prefix = self.args.key_prefix.as_deref().unwrap_or_default().trim_start_matches('/');
        let listing = format!("kv/{}?keys&consistent", encoded(prefix));
        let source_keys: BTreeSet<String> = self.source.get(&listing).await?;
        let cluster_keys: BTreeSet<String> = self.cluster.get(&listing).await?;
        let sessions: Vec<Value> = self.source.get("session/list?consistent").await?;
        // Consul's lists omit what the token may not read. This fails, for example, if `--prune` could mistake such
        // keys for deleted ones.
        self.check_visibility()?;

        if self.args.key_prefix.is_none() {
            for session in &sessions {
                self.leave_out("session", text(session, "ID"), "its program must create a new one");
            }
        }
        let deleting_sessions = sessions.iter().filter(|session| session["Behavior"] == "delete");
        let deleting_sessions: BTreeSet<_> = deleting_sessions.map(|session| text(session, "ID")).collect();

        let names: Vec<_> =
            source_keys.union(&cluster_keys).map(String::as_str).filter(|name| name.starts_with(prefix)).collect();
        let mut progress = Progress::new();
        for (number, batch) in names.chunks(BATCH_KEYS).enumerate() {
            progress.report(|| format!("{} of {} keys", number * BATCH_KEYS, names.len()));
            let among = |listed: &BTreeSet<String>| {
                batch.iter().copied().filter(|name| listed.contains(*name)).collect::<Vec<_>>()
            };
            let (wanted, present) =
                tokio::try_join!(read(&self.source, among(&source_keys)), read(&self.cluster, among(&cluster_keys)))?;

            let mut writes = Vec::new();
            for &name in batch {
                // `Ok(None)` means that the side lacks the key, and `Err` that it could not be read.
                let in_source = wanted.get(name).map(Result::as_ref).transpose();
                let in_cluster = present.get(name).map(Result::as_ref).transpose();
                match (in_source, in_cluster) {
                    (Err(reason), _) | (_, Err(reason)) => {
                        self.record(Item::Key, name, Outcome::Failed(reason.clone()))
                    }
                    (Ok(Some(wanted)), _) if deleting_sessions.contains(wanted.session.as_str()) => {
                        self.leave_out("key", name, "it ends with its session");
                    }
                    (Ok(wanted), Ok(present)) => writes.push(self.copy_key(name, wanted, present)),
                }
            }
            try_join_all(writes).await?;
        }
        progress.end();
        Ok(())
    }

    async fn copy_key(&self, name: &str, wanted: Option<&Entry>, present: Option<&Entry>) -> Result<(), ApiError> {
        if wanted.is_some_and(|wanted| !wanted.session.is_empty()) {
            self.leave_out("lock on", name, "stop its holder before another program locks the copy");
        }
        let change = match (wanted, present) {
            (None, None) => return Ok(()),
            (Some(wanted), Some(present)) if wanted.content() == present.content() => Change::None,
            (_, Some(present)) if !present.session.is_empty() => {
                self.leave_out("key", name, "it is locked in the cluster");
                return Ok(());
            }
            (Some(_), Some(_)) => Change::Replace,
            (Some(_), None) => Change::Copy,
            (None, Some(_)) => Change::Delete,
        };
        // A compare-and-swap with index 0 requires that the key does not exist.
        let index = present.map_or(0, |present| present.modify_index);
        self.apply_if_allowed(Item::Key, name, change, write(&self.cluster, name, wanted, index)).await
    }
}

/// Puts `wanted`, or deletes the key if that is `None`. `index` is the key's `modify_index` when it was read. Returns
/// false if another client has given the key other content since then.
async fn write(api: &Api, name: &str, wanted: Option<&Entry>, index: u64) -> Result<bool, ApiError> {
    if compare_and_swap(api, name, wanted, index).await? {
        return Ok(true);
    }
    // The conflict may be with this very write: `Api` repeats a request whose reply was lost. So it still counts as a
    // success if the key has the wanted content.
    let present = read(api, vec![name]).await?.remove(name).transpose();
    Ok(present.is_ok_and(|present| present.as_ref().map(Entry::content) == wanted.map(Entry::content)))
}

async fn compare_and_swap(api: &Api, name: &str, wanted: Option<&Entry>, index: u64) -> Result<bool, ApiError> {
    let operation = match wanted {
        // A transaction is preferred, because a URL cannot name a key such as `a//b`. But it carries the value in
        // base64, so the largest values fit only in a plain PUT.
        Some(Entry { value, flags, .. }) if value.len() > MAX_TXN_VALUE_BYTES => {
            return api
                .send(Method::PUT, &format!("kv/{}?cas={index}&flags={flags}", encoded(name)), value.clone())
                .await;
        }
        Some(Entry { value, flags, .. }) => {
            json!({ "Verb": "cas", "Key": name, "Index": index, "Flags": flags, "Value": STANDARD.encode(value) })
        }
        None => json!({ "Verb": "delete-cas", "Key": name, "Index": index }),
    };
    let reply: TxnReply = api.send(Method::PUT, "txn", json!([{ "KV": operation }]).to_string().into()).await?;
    match reply.errors.into_iter().flatten().next() {
        None => Ok(true),
        Some(error) if error.what.ends_with("index is stale") => Ok(false),
        Some(error) => Err(ApiError::Refused { url: "txn".to_owned(), status: 409, body: error.what }),
    }
}

/// Returns an entry or an error for each of the keys that still exists.
async fn read(api: &Api, mut names: Vec<&str>) -> Result<BTreeMap<String, Result<Entry, String>>, ApiError> {
    let mut found = BTreeMap::new();
    // One missing key fails the whole transaction, so remove the failed key and try the rest again.
    while !names.is_empty() {
        let operations: Value = names.iter().map(|name| json!({ "KV": { "Verb": "get", "Key": name } })).collect();
        let reply: TxnReply = api.send(Method::PUT, "txn?consistent", operations.to_string().into()).await?;
        let Some(error) = reply.errors.into_iter().flatten().find(|error| error.op_index < names.len()) else {
            // The transaction succeeded. Mark every key as unreadable, and then overwrite those that it returned.
            found.extend(
                names.iter().map(|name| ((*name).to_owned(), Err("it is listed, but not readable".to_owned()))),
            );
            let entries = reply.results.into_iter().flatten().flat_map(BTreeMap::into_values);
            found.extend(entries.map(|entry| (entry.key.clone(), Ok(entry))));
            break;
        };

        // A key that was deleted since the listing gets no entry in `found`.
        let name = names.remove(error.op_index).to_owned();
        // The JSON listing replaces invalid UTF-8 with U+FFFD, so such a key cannot be found under its listed name.
        if name.contains(char::REPLACEMENT_CHARACTER) {
            found.insert(name, Err("its name is not UTF-8".to_owned()));
        } else if !error.what.ends_with("doesn't exist") {
            found.insert(name, Err(error.what));
        }
    }
    Ok(found)
}

fn from_base64<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
    let text = Option::<String>::deserialize(deserializer)?.unwrap_or_default();
    STANDARD.decode(text).map(Bytes::from).map_err(serde::de::Error::custom)
}
