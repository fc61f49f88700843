//! The part of `locks` that shows the locks and elections of ZooKeeper's clients.
//!
//! It names the first entry of a queue, and never a holder. The clients' recipe decides that, and the readers of a lock
//! or the leases of a semaphore hold together.

use conclave_state::znode::{child_path, is_valid_path};
use conclave_wire::conclave::admin::v1::{
    ListZnodeLocksRequest, ZnodeLock, ZnodeQueueEntry, inspect_client::InspectClient,
};
use serde_json::{Value, json};
use tonic::Code;

use super::{cell, since, value_cell, value_text};
use crate::{
    client::{Client, Repeat, rpc},
    failure::Failure,
    print::{draw, quote, warn},
    server_error::{Kind, ServerError},
    znodes,
};

/// The ZooKeeper locks that this user may see.
#[derive(Default)]
pub(super) struct Listing {
    pub(super) locks: Vec<ZnodeLock>,
    /// The znode that the user named, if it exists.
    named_znode: Option<String>,
    omission: Option<Omission>,
    /// Whether the cluster may have znodes, so that an empty listing does not prove that a lock is free.
    pub(super) may_have_znodes: bool,
}

/// Why locks may be missing from a listing.
#[derive(Clone, Copy)]
enum Omission {
    NotRoot,
    OldMember,
    TooManyEphemerals,
    NameIsNoPath,
}

/// Reads the lock or the locks at `name`, or all locks.
pub(super) async fn list(client: &mut Client, name: Option<&[u8]>) -> Result<Listing, Failure> {
    if !znodes::may_exist(client).await {
        return Ok(Listing::default());
    }
    let mut listing = Listing { may_have_znodes: true, ..Listing::default() };
    let Some(path) = name.map_or(Some(""), znode_path) else {
        return Ok(Listing { omission: Some(Omission::NameIsNoPath), ..listing });
    };

    let mut after = String::new();
    loop {
        let request = ListZnodeLocksRequest { path: path.to_owned(), after, limit: 0 };
        let page = match rpc!(*client, Repeat::Yes, InspectClient.list_znode_locks, request) {
            Ok(page) => page,
            Err(fault) if fault.is(Kind::PermissionDenied) => {
                return Ok(Listing { omission: Some(Omission::NotRoot), ..listing });
            }
            Err(fault) if fault.has_code(Code::Unimplemented) => {
                return Ok(Listing { omission: Some(Omission::OldMember), ..listing });
            }
            Err(fault) => return Err(fault.into()),
        };
        listing.locks.extend(page.locks);
        listing.named_znode = page.exists.then(|| path.to_owned());
        if page.incomplete {
            listing.omission = Some(Omission::TooManyEphemerals);
        }

        if page.next.is_empty() {
            return Ok(listing);
        }
        after = page.next;
    }
}

/// Returns the path that a user means by `name`, which may have a final slash.
fn znode_path(name: &[u8]) -> Option<&str> {
    let name = str::from_utf8(name).ok()?;
    let path = name.strip_suffix('/').filter(|path| !path.is_empty()).unwrap_or(name);
    is_valid_path(path).then_some(path)
}

impl Listing {
    /// Returns the table of the locks, or nothing if there are none.
    pub(super) fn table(&self) -> String {
        match (&self.locks[..], &self.named_znode) {
            ([], _) => String::new(),
            ([lock], Some(path)) if lock.path == *path => queue_table(lock),
            (locks, Some(path)) => format!("These locks are below the znode {}:\n", quoted(path)) + &overview(locks),
            (locks, None) => overview(locks),
        }
    }

    /// Returns the answer for a name that has no lock of any kind, unless that lock is known to be free.
    pub(super) fn doubt_about(&self, name: &[u8]) -> Option<String> {
        let name = quote(name);
        match self.omission {
            Some(Omission::NotRoot | Omission::OldMember) => {
                Some(format!("No key that you may read is queued for the lock {name}.\n"))
            }
            _ if self.named_znode.is_some() => Some(format!(
                "No client is queued for the lock {name}. Its znode exists, and a recipe without a queue, such as \
                 ShedLock, may be using it.\n"
            )),
            _ => None,
        }
    }

    /// Says on the standard error which locks may be missing. `has_other_locks` is whether keys gave an answer.
    pub(super) fn report_omission(&self, has_other_locks: bool) {
        match self.omission {
            None => {}
            Some(Omission::NameIsNoPath) if has_other_locks => {}
            Some(Omission::NameIsNoPath) => znodes::note("ZooKeeper's locks are named by their whole path."),
            Some(Omission::NotRoot) => znodes::note("ZooKeeper's locks are not shown, because you are not root."),
            Some(Omission::OldMember) => znodes::note("This member's release is too old to show ZooKeeper's locks."),
            Some(Omission::TooManyEphemerals) => {
                warn("the list is cut, because there are too many ephemeral znodes; name a lock's path to see it");
            }
        }
    }
}

const ENTRY_COLUMNS: [&str; 3] = ["SESSION", "SINCE", "VALUE"];

fn overview(locks: &[ZnodeLock]) -> String {
    let row = |lock: &ZnodeLock| {
        let first = lock.queue.first().map_or_else(|| ["unknown", "-", "-", "-"].map(str::to_owned), entry_cells);
        let bound = if lock.truncated { "at least " } else { "" };
        [&[quoted(&lock.path)][..], &first, &[format!("{bound}{}", lock.length)]].concat()
    };
    let columns = [&["ZOOKEEPER LOCK", "FIRST"][..], &ENTRY_COLUMNS, &["QUEUED"]].concat();
    draw(&columns, &locks.iter().map(row).collect::<Vec<_>>())
}

fn queue_table(lock: &ZnodeLock) -> String {
    let path = quoted(&lock.path);
    if lock.truncated {
        return format!(
            "The znode {path} has too many children to find the first. At least {} are queued.\n",
            lock.length
        );
    }

    let row = |(position, entry): (u64, &ZnodeQueueEntry)| {
        let position = if position == 1 { "first".to_owned() } else { position.to_string() };
        [&[position][..], &entry_cells(entry)].concat()
    };
    let rows: Vec<_> = (1..).zip(&lock.queue).map(row).collect();
    let table = draw(&[&["POSITION", "ZNODE"][..], &ENTRY_COLUMNS].concat(), &rows);
    format!(
        "{table}Showing {} of {} in the ZooKeeper lock {path}. Its clients' recipe decides how many of them proceed.\n",
        rows.len(),
        lock.length
    )
}

fn entry_cells(entry: &ZnodeQueueEntry) -> [String; 4] {
    let value = value_cell(&entry.preview, entry.data_size);
    [cell(&entry.name), format!("{:#x}", entry.session), since(entry.created_unix_ms), value]
}

fn quoted(path: &str) -> String {
    quote(path.as_bytes())
}

/// Has the fields of the other locks, so that a script can treat all alike. No entry is known to hold, and any may.
pub(super) fn to_json(lock: &ZnodeLock) -> Value {
    let entry = |(position, entry): (usize, &ZnodeQueueEntry)| {
        json!({
            "key": child_path(&lock.path, &entry.name), "lease": null, "token": null, "holds": null, "shared": null,
            "client": null, "value": value_text(&entry.preview, entry.data_size), "value_size": entry.data_size,
            "first": position == 0, "session": format!("{:#x}", entry.session), "since_unix_ms": entry.created_unix_ms,
        })
    };
    json!({
        "name": lock.path, "length": lock.length, "truncated": lock.truncated, "holders": 0, "undecided": lock.length,
        "queue": lock.queue.iter().enumerate().map(entry).collect::<Vec<_>>(), "zookeeper": true,
    })
}
