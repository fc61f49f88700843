//! `locks`: shows who holds locks, and who waits for them.
//!
//! A lock is a queue of the keys under `NAME/`. Its first `holders` entries hold it, and the others wait. A response
//! may list fewer entries than the queue's `length`, which is itself only a lower bound if `truncated` is set.
//! A Consul lock is a single key, and has no queue. Each contender for a Consul semaphore locks a key of its own, and
//! the key `.lock` beside it lists the holders. The locks of ZooKeeper's clients are znodes, which [`zookeeper`] shows.

mod zookeeper;

use std::{
    collections::{BTreeMap, BTreeSet},
    time::Duration,
};

use bytes::Bytes;
use chrono::{DateTime, SecondsFormat, Utc};
use conclave_registry::{Exposure, consul_records::Table};
use conclave_state::state::prefix_end;
use conclave_wire::{
    conclave::admin::v1::{
        ConsulLock, KeyEntry, ListLocksRequest, LockClient, LockEntry, QueueEntry, inspect_client::InspectClient,
    },
    etcdserverpb::{RangeRequest, kv_client::KvClient},
};
use serde_json::{Value, json};

use crate::{
    arguments::bytes,
    cli::{Globals, Locks},
    client::{Client, Repeat, rpc},
    failure::Failure,
    holding::session::is_foreign,
    invocation::Invocation,
    print::{Format, draw, duration, emit, escaped_json, humanize, quote, warn},
    server_error::{Kind, ServerError},
};

/// Each key under this prefix holds an [`Exposure`].
const EXPOSURES: &[u8] = b"conclave/services/";

pub(super) async fn run(globals: &Globals, args: Locks) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    let is_json = match invocation.printer.format {
        Format::Simple | Format::Table => false,
        Format::Json => true,
        format => return Err(format.not_supported()),
    };
    let name = args.name.map(bytes);
    let mut client = invocation.client();
    let Listing { mut locks, consul_locks, cut_leases } = list(&mut client, name.as_deref()).await?;
    // A named lock keeps these keys, because its clients would wait behind them.
    if name.is_none() && !locks.is_empty() {
        let frameworks = framework_prefixes(&mut client).await?;
        locks.retain(|lock| !frameworks.contains(&lock.prefix));
    }
    let consul_locks = with_holding(&mut client, consul_locks).await?;
    let znodes = zookeeper::list(&mut client, name.as_deref()).await?;

    let has_keys = !locks.is_empty() || !consul_locks.is_empty();
    let other_tables = || consul_table(&consul_locks) + &znodes.table();
    let text = match (&locks[..], name) {
        _ if is_json => {
            let objects = locks.iter().map(to_json).chain(consul_locks.iter().map(consul_json));
            let objects = objects.chain(znodes.locks.iter().map(zookeeper::to_json));
            objects.map(|object| escaped_json(&object.to_string()) + "\n").collect()
        }
        ([], _) if has_keys || !znodes.locks.is_empty() => other_tables(),
        ([], None) if !cut_leases.is_empty() || znodes.may_have_znodes => "No lock was found.\n".to_owned(),
        ([], None) => "No lock is held, or none that you may read.\n".to_owned(),
        ([], Some(name)) => znodes
            .doubt_about(&name)
            .unwrap_or_else(|| format!("The lock {} is free, or you may not read its keys.\n", quote(&name))),
        (_, None) => overview(&locks) + &name_conflicts(&locks) + &other_tables(),
        ([lock, ..], Some(_)) => queue_table(lock) + &name_conflicts(&locks) + &other_tables(),
    };
    emit(text.as_bytes())?;

    let names: BTreeSet<_> = locks.iter().map(lock_name).collect();
    for lock in znodes.locks.iter().filter(|lock| names.contains(lock.path.as_bytes())) {
        let name = quote(lock.path.as_bytes());
        warn(format_args!("{name} is both a ZooKeeper lock and a lock of keys, and the two do not exclude each other"));
    }
    znodes.report_omission(has_keys);
    for lease in cut_leases {
        warn(format_args!(
            "the list is cut, because lease {lease:x} has too many keys or locks; name a lock to see it"
        ));
    }
    Ok(())
}

/// Returns a sentence about the holder with this fencing token, if the cluster knows its client.
pub(super) async fn describe_holder(invocation: &Invocation, name: &[u8], token: i64) -> Option<String> {
    let lock = list(&mut invocation.client(), Some(name)).await.ok()?.locks.pop()?;
    let client = lock.queue.first()?.client.as_ref().filter(|client| client.token == token && client.holds)?;
    let user = if client.user.is_empty() { String::new() } else { format!(" as {}", cell(&client.user)) };
    Some(format!("Held by {} on {}{user} since {}", process(client), cell(&client.host), since(client.since_unix_ms)))
}

#[derive(Default)]
struct Listing {
    locks: Vec<LockEntry>,
    consul_locks: Vec<ConsulLock>,
    /// The leases that may have more locks than are listed.
    cut_leases: Vec<i64>,
}

/// Reads one lock with its queue, or all locks with their first entries.
async fn list(client: &mut Client, name: Option<&[u8]>) -> Result<Listing, Failure> {
    let prefix = name.map(|name| Bytes::from([name, b"/"].concat())).unwrap_or_default();
    let mut listing = Listing::default();
    let mut locks = BTreeMap::new();

    // Each response has a page of both kinds of lock. Once a kind is complete, its further pages are repeats.
    let (mut from, mut consul_from) = (None, Bytes::new());
    let (mut wants_queues, mut wants_consul) = (true, true);
    while wants_queues || wants_consul {
        let request = ListLocksRequest { from, prefix: prefix.clone(), consul_from: consul_from.clone() };
        let page = rpc!(*client, Repeat::Yes, InspectClient.list_locks, request)?;
        if wants_queues {
            // A lock with waiters can be on several pages.
            locks.extend(page.locks.into_iter().map(|lock| (lock.prefix.clone(), lock)));
            listing.cut_leases.extend(page.cut_leases);
            wants_queues = page.next.is_some();
            from = page.next.or(Some(i64::MAX));
        }
        if wants_consul {
            listing.consul_locks.extend(page.consul_locks);
            wants_consul = !page.consul_next.is_empty();
            consul_from = page.consul_next;
        }
    }
    Ok(Listing { locks: locks.into_values().collect(), ..listing })
}

/// Returns the prefixes that are exposed with a format, if the user may read that. The keys of go-zero's instances
/// name their leases, and so look like those of a lock.
async fn framework_prefixes(client: &mut Client) -> Result<BTreeSet<Bytes>, Failure> {
    let key = Bytes::from_static(EXPOSURES);
    let request = RangeRequest { range_end: prefix_end(&key), key, ..Default::default() };
    let kvs = match rpc!(*client, Repeat::Yes, KvClient.range, request) {
        Ok(found) => found.kvs,
        Err(fault) if fault.is(Kind::PermissionDenied) => Vec::new(),
        Err(fault) => return Err(fault.into()),
    };
    let exposures = kvs.iter().filter_map(|kv| serde_json::from_slice::<Exposure>(&kv.value).ok());
    Ok(exposures.filter(|exposure| exposure.format.is_some()).map(|exposure| exposure.prefix.into()).collect())
}

/// A Consul lock, and whether its session holds rather than waits. That is `None` if the user may not read it.
type ConsulEntry = (ConsulLock, Option<bool>);

async fn with_holding(client: &mut Client, locks: Vec<ConsulLock>) -> Result<Vec<ConsulEntry>, Failure> {
    let mut entries = Vec::new();
    for lock in locks {
        let holds = match lock.key.strip_suffix(lock.session.as_bytes()).filter(|prefix| prefix.ends_with(b"/")) {
            None => Some(true),
            Some(prefix) => {
                let request =
                    RangeRequest { key: Table::Values.key([prefix, b".lock"].concat()), ..Default::default() };
                match rpc!(*client, Repeat::Yes, KvClient.range, request) {
                    Ok(found) => Some(found.kvs.first().is_none_or(|kv| is_holder(&kv.value, &lock.session))),
                    Err(fault) if fault.is(Kind::PermissionDenied) => None,
                    Err(fault) => return Err(fault.into()),
                }
            }
        };
        entries.push((lock, holds));
    }
    Ok(entries)
}

/// Consul's library stores the holders in an object, and its guide in an array. Any other value is no semaphore.
fn is_holder(semaphore: &[u8], session: &str) -> bool {
    match &serde_json::from_slice::<Value>(semaphore).unwrap_or_default()["Holders"] {
        Value::Object(holders) => holders.contains_key(session),
        Value::Array(holders) => holders.iter().any(|holder| holder == session),
        _ => true,
    }
}

const ENTRY_COLUMNS: [&str; 6] = ["HOST", "PROCESS", "USER", "SINCE", "LEASE", "TOKEN"];

fn overview(locks: &[LockEntry]) -> String {
    let row = |lock: &LockEntry| {
        let bound = if lock.undecided > 0 { "at most " } else { "" };
        let waiting = format!("{bound}{}", lock.length.saturating_sub(lock.holders));
        let counts =
            if lock.truncated { ["unknown"; 2].map(str::to_owned) } else { [waiting, lock.holders.to_string()] };
        let holder = lock.queue.first().map(entry_cells).unwrap_or_default();
        let value = lock.queue.first().and_then(|entry| entry_value(lock, entry));
        ([&[quote(lock_name(lock))][..], &holder, &counts].concat(), value)
    };
    let columns = [&["NAME"][..], &ENTRY_COLUMNS, &["WAITING", "HOLDERS"]].concat();
    draw_with_values(columns, locks.iter().map(row).collect())
}

/// Draws a table, with a last column for the rows' values if any has one. Only an election's candidates usually do.
fn draw_with_values(mut columns: Vec<&str>, rows: Vec<(Vec<String>, Option<String>)>) -> String {
    let has_values = rows.iter().any(|(_, value)| value.is_some());
    columns.extend(has_values.then_some("VALUE"));
    let complete = |(mut cells, value): (Vec<String>, Option<String>)| {
        cells.extend(has_values.then(|| value.unwrap_or_else(|| "-".to_owned())));
        cells
    };
    draw(&columns, &rows.into_iter().map(complete).collect::<Vec<_>>())
}

fn consul_table(locks: &[ConsulEntry]) -> String {
    let row = |(lock, holds): &ConsulEntry| {
        let lease = if lock.lease == 0 { "no TTL".to_owned() } else { format!("{:x}", lock.lease) };
        let state = match holds {
            Some(true) => "",
            Some(false) => " (waits)",
            None => " (waits, or has a permit)",
        };
        vec![quote(&lock.key), cell(&lock.node), cell(&lock.name) + state, cell(&lock.user), cell(&lock.session), lease]
    };
    let rows: Vec<_> = locks.iter().map(row).collect();
    if rows.is_empty() {
        String::new()
    } else {
        draw(&["CONSUL KEY", "NODE", "HOLDER", "USER", "SESSION", "LEASE"], &rows)
    }
}

/// An entry behind the holders can hold a lock whose name is below this one's.
fn holds(lock: &LockEntry, position: u64, entry: &QueueEntry) -> bool {
    position < lock.holders || entry.client.as_ref().is_some_and(|client| client.holds)
}

fn queue_table(lock: &LockEntry) -> String {
    let row = |(position, entry): (u64, &QueueEntry)| {
        let state = if is_data(lock, entry) {
            "not a lock key"
        } else if holds(lock, position, entry) {
            "holds"
        } else if position < lock.holders + lock.undecided {
            "waits, or has a permit"
        } else {
            "waits"
        };
        let mode = if entry.shared { " (shared)" } else { "" };
        ([&[format!("{state}{mode}")][..], &entry_cells(entry)].concat(), entry_value(lock, entry))
    };
    let rows = (0..).zip(&lock.queue).map(row).collect();
    let table = draw_with_values([&["STATE"][..], &ENTRY_COLUMNS].concat(), rows);

    let bound = if lock.truncated { "at least " } else { "" };
    let is_complete = lock.length == lock.queue.len() as u64;
    if is_complete { table } else { format!("{table}Showing {} of {bound}{}.\n", lock.queue.len(), lock.length) }
}

/// Whether an entry is ordinary data that happens to be under the lock's prefix.
fn is_data(lock: &LockEntry, entry: &QueueEntry) -> bool {
    entry.key.as_ref().is_some_and(|key| is_foreign(lock_name(lock), &key.key, key.lease))
}

/// Names the first key of each lock that is not a lock key.
fn name_conflicts(locks: &[LockEntry]) -> String {
    let describe = |lock: &LockEntry| {
        let key = lock.queue.iter().find(|entry| is_data(lock, entry))?.key.as_ref()?;
        let problem = if key.lease == 0 { "has no lease" } else { "is not a lock key" };
        Some(format!(
            "The key {} {problem}, so {} cannot be used as a lock. The name may be that of a service or a schedule.\n",
            quote(&key.key),
            quote(lock_name(lock))
        ))
    };
    locks.iter().filter_map(describe).collect()
}

fn entry_cells(entry: &QueueEntry) -> [String; 6] {
    let key = entry.key.clone().unwrap_or_default();
    let [host, process, user, since] = match &entry.client {
        Some(client) => [cell(&client.host), process(client), cell(&client.user), since(client.since_unix_ms)],
        None => ["-"; 4].map(str::to_owned),
    };
    [host, process, user, since, format!("{:x}", key.lease), key.create_revision.to_string()]
}

/// Returns a candidate's key if it has a value. The value of ordinary data is not shown, because it may be a secret.
fn key_with_value<'e>(lock: &LockEntry, entry: &'e QueueEntry) -> Option<&'e KeyEntry> {
    entry.key.as_ref().filter(|key| key.value_size > 0 && !is_data(lock, entry))
}

fn entry_value(lock: &LockEntry, entry: &QueueEntry) -> Option<String> {
    key_with_value(lock, entry).map(|key| value_cell(&key.preview, key.value_size))
}

fn to_json(lock: &LockEntry) -> Value {
    let entry = |(position, entry): (u64, &QueueEntry)| {
        let key = entry.key.clone().unwrap_or_default();
        let client = entry.client.as_ref().map(|client| {
            json!({
                "host": client.host, "pid": client.pid, "program": client.program, "user": client.user,
                "since_unix_ms": client.since_unix_ms,
            })
        });
        let value = key_with_value(lock, entry).and_then(|key| value_text(&key.preview, key.value_size));
        json!({
            "key": String::from_utf8_lossy(&key.key), "lease": format!("{:x}", key.lease), "token": key.create_revision,
            "holds": holds(lock, position, entry), "shared": entry.shared, "client": client,
            "value": value, "value_size": key.value_size,
        })
    };
    json!({
        "name": String::from_utf8_lossy(lock_name(lock)), "length": lock.length, "truncated": lock.truncated,
        "holders": lock.holders, "undecided": lock.undecided,
        "queue": (0..).zip(&lock.queue).map(entry).collect::<Vec<_>>(),
    })
}

/// Has the fields of [`to_json`], so that a script can treat all locks alike. A Consul lock has no fencing token.
fn consul_json((lock, holds): &ConsulEntry) -> Value {
    let (holds, is_undecided) = (*holds == Some(true), holds.is_none());
    let name = String::from_utf8_lossy(&lock.key);
    let holder = json!({
        "key": name, "lease": format!("{:x}", lock.lease), "token": null,
        "holds": holds, "shared": false, "client": null, "value": null, "value_size": null,
    });
    json!({
        "name": name, "length": 1, "truncated": false, "holders": u8::from(holds),
        "undecided": u8::from(is_undecided), "queue": [holder],
        "consul_session": { "id": lock.session, "name": lock.name, "node": lock.node, "user": lock.user },
    })
}

fn lock_name(lock: &LockEntry) -> &[u8] {
    lock.prefix.strip_suffix(b"/").unwrap_or(&lock.prefix)
}

/// Formats a client's text for a table: `-` if empty, and quoted unless it is printable ASCII without spaces.
fn cell(text: impl AsRef<[u8]>) -> String {
    match text.as_ref() {
        [] => "-".to_owned(),
        text if text.iter().all(u8::is_ascii_graphic) => String::from_utf8_lossy(text).into_owned(),
        text => quote(text),
    }
}

/// Formats a value of `size` bytes, of which the member has sent only the start, `preview`.
fn value_cell(preview: &[u8], size: u64) -> String {
    match whole_characters(preview, size) {
        start if start.len() as u64 == size => cell(start),
        [] => format!("({})", humanize(size)),
        start => format!("{} … ({})", cell(start), humanize(size)),
    }
}

/// Returns the start of a value for JSON, or `None` if the member has sent none.
fn value_text(preview: &[u8], size: u64) -> Option<String> {
    (!preview.is_empty()).then(|| String::from_utf8_lossy(whole_characters(preview, size)).into_owned())
}

/// Removes the last character of a preview, if the member has cut the value inside it.
fn whole_characters(preview: &[u8], size: u64) -> &[u8] {
    match str::from_utf8(preview) {
        Err(error) if error.error_len().is_none() && size > preview.len() as u64 => &preview[..error.valid_up_to()],
        _ => preview,
    }
}

fn process(client: &LockClient) -> String {
    format!("{} (pid {})", cell(&client.program), client.pid)
}

fn since(unix_ms: i64) -> String {
    let time = DateTime::from_timestamp_millis(unix_ms).unwrap_or_default();
    let age = Duration::from_secs(u64::try_from((Utc::now() - time).num_seconds()).unwrap_or(0));
    format!("{} ({})", time.to_rfc3339_opts(SecondsFormat::Secs, true), duration(age))
}
