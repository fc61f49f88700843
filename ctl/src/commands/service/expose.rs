//! `service expose`: names a key prefix as a source of a service's instances, and says which of its keys are served.

use std::{
    collections::{BTreeMap, HashSet},
    fmt,
    time::Duration,
};

use bytes::Bytes;
use conclave_client::Client;
use conclave_registry::{Exposure, FORMATS_LEVEL, RecordFormat, SkipReason};
use conclave_state::{error::Error as StoreError, state::prefix_end};
use conclave_wire::{
    conclave::admin::v1::{InfoRequest, admin_client::AdminClient},
    etcdserverpb::RangeRequest,
    mvccpb::KeyValue,
};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::print_lines;
use crate::{
    client::{Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::warn,
    znodes,
};

/// How long a new cluster may take to agree on its feature level, or a member to apply a finalization.
const LEVEL_WAIT: Duration = Duration::from_secs(2);
const LEVEL_POLL_INTERVAL: Duration = Duration::from_millis(200);
const PAGE_KEYS: i64 = 1_000;

/// Why a key is not served.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Reason {
    Record(SkipReason),
    /// The key is a record for this other value of `--format`.
    OtherFormat(&'static str),
    NeedsNoFormat,
    TakenId,
    FullCatalog,
}

impl fmt::Display for Reason {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Record(reason) => reason.fmt(f),
            Self::OtherFormat(name) => write!(f, "the value is served only with --format={name}"),
            Self::NeedsNoFormat => f.write_str("the value is a service record, which is served only without --format"),
            Self::TakenId => f.write_str("an instance with another address has the same ID"),
            Self::FullCatalog => f.write_str("the catalog is full; raise the members' --registry-max-instances"),
        }
    }
}

/// The keys that are skipped for one reason.
struct Skipped {
    keys: usize,
    example: Bytes,
}

#[derive(Default)]
struct Tally {
    served: usize,
    skipped: BTreeMap<Reason, Skipped>,
}

/// What the catalog served once it had read the exposure.
struct Served<'a> {
    service: &'a str,
    exposure: &'a Exposure,
    /// The revision of the exposure. The catalog was read at this one or later.
    revision: i64,
    ids: HashSet<String>,
    /// Each host and port.
    addresses: HashSet<(String, u32)>,
}

pub(super) async fn run(
    invocation: &Invocation,
    client: &Client,
    service: &str,
    prefix: &str,
    format: Option<RecordFormat>,
    is_json: bool,
) -> Result<(), Failure> {
    let key = Exposure::key(service).ok_or_else(|| {
        Failure::bad_args(format!("{service:?} is not a service name")).hint(
            "A name has up to 128 letters, digits, `-`, `_` and `.`, and starts with a letter or digit. Choose one, and \
             give the keys' prefix with --prefix.",
        )
    })?;
    if prefix.is_empty() {
        return Err(Failure::bad_args("the prefix must not be empty"));
    }
    let exposure = Exposure { prefix: format!("{}/", prefix.strip_suffix('/').unwrap_or(prefix)), format };

    // This fails on etcd and on a proxy with a namespace, where the key would have no effect.
    client.registry().absent_instances(service).await?;
    if format.is_some() {
        require_formats_level(invocation).await?;
    } else {
        refuse_to_lose_format(client, service, key.clone()).await?;
    }
    let revision = client.put(key, exposure.encode()).await?;

    let tally = count(client, service, &exposure, revision).await.map_err(|failure| {
        failure.within(code::ERROR, |text| format!("the prefix is exposed, but its keys cannot be counted: {text}"))
    })?;
    report(service, &exposure, &tally, is_json)?;
    if tally.served == 0 && znodes::could_be_meant_by(exposure.prefix.as_bytes()) {
        znodes::note_if_present(&invocation.client(), "The catalog cannot serve ZooKeeper's znodes.").await;
    }
    Ok(())
}

/// Without its format, the catalog would drop all instances of a framework at once.
async fn refuse_to_lose_format(client: &Client, service: &str, key: Bytes) -> Result<(), Failure> {
    let current = client.get(key).await?.and_then(|kv| serde_json::from_slice::<Exposure>(&kv.value).ok());
    let Some(Exposure { prefix, format: Some(format) }) = current else { return Ok(()) };

    let format = format.as_str();
    let hint = format!("To keep it, add --format={format}. To drop it, first run `service expose {service} --remove`.");
    Err(Failure::new(code::ERROR, format!("the prefix {prefix} of {service} has the format {format}")).hint(hint))
}

/// Members refuse a format below its level, but one of the previous release would store it as any other value.
async fn require_formats_level(invocation: &Invocation) -> Result<(), Failure> {
    let mut client = invocation.client();
    let deadline = Instant::now() + LEVEL_WAIT;
    while rpc!(client, Repeat::Yes, AdminClient.info, InfoRequest {})?.cluster_level < FORMATS_LEVEL {
        if Instant::now() >= deadline {
            return Err(Failure::new(code::ERROR, StoreError::UpgradeNotFinalized.text()));
        }
        sleep(LEVEL_POLL_INTERVAL).await;
    }
    Ok(())
}

/// Compares the keys under the prefix with the instances that the catalog has.
async fn count(client: &Client, service: &str, exposure: &Exposure, revision: i64) -> Result<Tally, Failure> {
    let listed = client.registry().instances(service).await?;
    let ids = listed.iter().map(|instance| instance.id.clone()).collect();
    let addresses = listed.into_iter().map(|instance| (instance.host, instance.port)).collect();
    let served = Served { service, exposure, revision, ids, addresses };

    let mut tally = Tally::default();
    let key = Bytes::from(exposure.prefix.clone());
    let mut request = RangeRequest { range_end: prefix_end(&key), key, limit: PAGE_KEYS, ..Default::default() };
    loop {
        let page = client.range(request.clone()).await?;
        for kv in &page.kvs {
            let Some(reason) = served.why_not(kv) else {
                tally.served += 1;
                continue;
            };
            tally.skipped.entry(reason).or_insert_with(|| Skipped { keys: 0, example: kv.key.clone() }).keys += 1;
        }

        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(tally) };
        // Appending a zero byte gives the next possible key.
        request.key = last.key.iter().copied().chain([0]).collect();
    }
}

impl Served<'_> {
    fn why_not(&self, kv: &KeyValue) -> Option<Reason> {
        let suffix = &kv.key[self.exposure.prefix.len()..];
        let instance = match self.exposure.instance(self.service, suffix, &kv.value) {
            Ok(instance) => instance,
            Err(reason) => return Some(self.other_format(suffix, &kv.value).unwrap_or(Reason::Record(reason))),
        };

        // A key that is newer than the exposure may also be newer than the list of instances.
        let is_listed = kv.mod_revision > self.revision
            || self.addresses.contains(&(instance.host.to_string(), instance.port.into()));
        (!is_listed).then(|| if self.ids.contains(&*instance.id) { Reason::TakenId } else { Reason::FullCatalog })
    }

    /// Names the value of `--format` with which a skipped key would be served.
    fn other_format(&self, suffix: &[u8], value: &[u8]) -> Option<Reason> {
        let mut formats = [None].into_iter().chain(RecordFormat::ALL.map(Some));
        let fitting = formats.find(|&format| {
            Exposure { format, ..self.exposure.clone() }.instance(self.service, suffix, value).is_ok()
        })?;
        Some(fitting.map_or(Reason::NeedsNoFormat, |format| Reason::OtherFormat(format.as_str())))
    }
}

fn report(service: &str, exposure: &Exposure, tally: &Tally, is_json: bool) -> Result<(), Failure> {
    let (prefix, served) = (&exposure.prefix, tally.served);
    let skipped: usize = tally.skipped.values().map(|skipped| skipped.keys).sum();
    let line = if is_json {
        let reasons = tally.skipped.iter().map(|(reason, Skipped { keys, example })| {
            json!({ "reason": reason.to_string(), "keys": keys, "example": String::from_utf8_lossy(example) })
        });
        json!({
            "service": service, "prefix": prefix, "format": exposure.format, "served": served, "skipped": skipped,
            "reasons": reasons.collect::<Vec<_>>(),
        })
        .to_string()
    } else {
        format!("Serving {} under {prefix} as the service {service}; skipped {skipped}.", keys(served))
    };
    print_lines([line], is_json)?;

    for (reason, Skipped { keys: count, example }) in &tally.skipped {
        let example = String::from_utf8_lossy(example);
        warn(format_args!("skipped {}, such as {example}, because {reason}", keys(*count)));
    }
    if served + skipped == 0 {
        warn(format_args!("no key begins with {prefix} yet; instances are served once they register there"));
    }
    Ok(())
}

fn keys(count: usize) -> String {
    format!("{count} {}", if count == 1 { "key" } else { "keys" })
}
