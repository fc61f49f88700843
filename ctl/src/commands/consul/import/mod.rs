//! `consul import`: copies keys, nodes and services from a running Consul (the *source*) to Conclave (the *cluster*).
//!
//! *Invariants*
//!
//! - The source is only read.
//! - Each key and each instance is written in one request, and only if it differs. The import keeps no state, so it can
//!   be interrupted and repeated.
//! - A key that is locked in the cluster, and an instance whose health checks the cluster runs, are never changed.

mod catalog;
mod keys;
mod report;

use std::{
    cell::{Cell, RefCell},
    time::Duration,
};

use conclave_agent::{Api, ApiError, text};
use report::{Item, Outcome, Report};
use serde_json::Value;

use crate::{
    cli::consul::ConsulImport,
    client::http_builder,
    failure::{Failure, code},
    invocation::Invocation,
};

/// Listing a large Consul takes longer than the default of `--command-timeout`.
const MIN_SOURCE_TIMEOUT: Duration = Duration::from_secs(60);

/// A list in the source that is not copied. The report names each of its entries.
struct SkippedList<'a> {
    path: &'a str,
    /// What the report calls an entry.
    kind: &'static str,
    /// The JSON field that names an entry. If it is empty in an entry, `ID` is used.
    name_field: &'a str,
    reason: &'a str,
}

const NOT_COPIED: [SkippedList<'static>; 5] = [
    SkippedList {
        path: "acl/tokens",
        kind: "token",
        name_field: "AccessorID",
        reason: "a token is imported separately, for a user",
    },
    SkippedList {
        path: "acl/policies",
        kind: "policy",
        name_field: "Name",
        reason: "its rules are imported with each token",
    },
    SkippedList {
        path: "acl/roles",
        kind: "role",
        name_field: "Name",
        reason: "its rules are imported with each token",
    },
    SkippedList { path: "query", kind: "prepared query", name_field: "Name", reason: "not supported" },
    SkippedList { path: "connect/intentions", kind: "intention for", name_field: "DestinationName", reason: NO_MESH },
];
/// The kinds of Consul's configuration entries that the report lists as not copied.
const CONFIG_KINDS: [&str; 5] =
    ["proxy-defaults", "service-defaults", "service-resolver", "service-router", "service-splitter"];
const NO_MESH: &str = "there is no service mesh";

struct Import<'a> {
    args: &'a ConsulImport,
    source: Api,
    cluster: Api,
    /// False once the source's ACL token has turned out to be limited. An entry that the source does not list may then
    /// still exist there.
    sees_whole_source: Cell<bool>,
    report: RefCell<Report>,
}

pub(super) async fn run(invocation: &Invocation, args: &ConsulImport) -> Result<(), Failure> {
    if args.catalog_only && args.key_prefix.is_some() {
        return Err(Failure::bad_args("--catalog-only and --key-prefix exclude each other"));
    }
    let import = Import {
        args,
        source: Api::consul(&args.source, http_builder, invocation.config.command_timeout.max(MIN_SOURCE_TIMEOUT))?,
        cluster: Api::cluster(&args.to, invocation.config.consul_access())?,
        sees_whole_source: Cell::new(true),
        report: RefCell::default(),
    };
    import.compare_datacenters().await?;
    // A token that may not list the tokens is not a management token, so other entries may be hidden from it too.
    if let Err(ApiError::Refused { status: 403, .. }) = import.source.get::<Value>("acl/tokens").await {
        import.report_hidden_entries()?;
    }

    let outcome = import.copy().await;
    let report = import.report.into_inner();
    report.print(invocation.printer.format, args.dry_run)?;
    outcome.map_err(|failure| failure.hint("The import is incomplete. Repeat it to continue."))?;
    match report.failures() {
        0 => Ok(()),
        count => Err(Failure::new(code::ERROR, format!("{count} of the entries could not be copied"))),
    }
}

impl Import<'_> {
    async fn copy(&self) -> Result<(), Failure> {
        if self.args.catalog_only {
            return self.copy_catalog().await;
        }
        self.copy_keys().await?;
        if self.args.key_prefix.is_none() {
            self.copy_catalog().await?;
            for list in NOT_COPIED {
                self.leave_out_list(list).await?;
            }
            for kind in CONFIG_KINDS {
                let path = format!("config/{kind}");
                self.leave_out_list(SkippedList { path: &path, kind, name_field: "Name", reason: NO_MESH }).await?;
            }
        }
        Ok(())
    }

    async fn compare_datacenters(&self) -> Result<(), ApiError> {
        // An agent lists its own datacenter first.
        let source_datacenters: Vec<String> = self.source.get("catalog/datacenters").await?;
        let cluster_datacenters: Vec<String> = self.cluster.get("catalog/datacenters").await?;
        if let Some(name) = source_datacenters.first().filter(|name| !cluster_datacenters.contains(name)) {
            self.leave_out("datacenter name", name, "the members have another --datacenter");
        }
        for name in source_datacenters.iter().skip(1) {
            self.leave_out("datacenter", name, "each datacenter needs its own cluster");
        }
        Ok(())
    }

    async fn leave_out_list(&self, list: SkippedList<'_>) -> Result<(), ApiError> {
        let SkippedList { path, kind, name_field, reason } = list;
        let entries: Vec<Value> = match self.source.get(path).await {
            // The feature is turned off, or this version lacks it.
            Err(ApiError::Refused { status: 400 | 401 | 404 | 501, .. }) => Vec::new(),
            Err(ApiError::Refused { body, .. }) => {
                self.leave_out("list", path, &body);
                Vec::new()
            }
            entries => entries?,
        };
        for entry in &entries {
            let name = Some(text(entry, name_field)).filter(|name| !name.is_empty());
            self.leave_out(kind, name.unwrap_or(text(entry, "ID")), reason);
        }
        Ok(())
    }

    /// Checks whether ACLs have hidden entries from any of the source's replies so far. Call it between listing the
    /// source and pruning.
    fn check_visibility(&self) -> Result<(), Failure> {
        if self.source.has_hidden_results() { self.report_hidden_entries() } else { Ok(()) }
    }

    /// Handles the discovery that the token may not read everything in the source.
    ///
    /// Consul omits unreadable entries from its lists. `--prune` would conclude that they were deleted, and delete them
    /// in the cluster, so it is refused. So is an import without any token. Any other import continues with a note.
    fn report_hidden_entries(&self) -> Result<(), Failure> {
        if !self.source.has_token() {
            return Err(Failure::new(code::ERROR, "the source uses ACLs; set CONSUL_HTTP_TOKEN to a management token"));
        }
        if self.args.prune {
            return Err(Failure::new(code::ERROR, "--prune needs a management token in CONSUL_HTTP_TOKEN"));
        }
        self.sees_whole_source.set(false);
        self.leave_out("whatever is hidden from", "CONSUL_HTTP_TOKEN", "it is not a management token");
        Ok(())
    }

    /// Notes in the report that an entry is not copied, and why.
    fn leave_out(&self, kind: &'static str, name: &str, reason: &str) {
        self.report.borrow_mut().leave_out(kind, name, reason);
    }

    fn record(&self, item: Item, name: &str, outcome: Outcome) {
        self.report.borrow_mut().record(item, name, outcome);
    }

    /// Makes a change if the flags allow it, and records the outcome. `write` returns false if it lost a race.
    ///
    /// `write` is awaited, and so sends its request, only if the change is made.
    async fn apply_if_allowed(
        &self,
        item: Item,
        name: &str,
        change: Change,
        write: impl Future<Output = Result<bool, ApiError>>,
    ) -> Result<(), ApiError> {
        let done = if matches!(change, Change::Delete | Change::Withdraw) { Outcome::Deleted } else { Outcome::Copied };
        let outcome = match change {
            Change::None => Outcome::Unchanged,
            Change::Replace if !self.args.overwrite => {
                Outcome::Failed("it differs; --overwrite replaces it".to_owned())
            }
            Change::Delete if !self.args.prune => Outcome::Extra,
            _ if self.args.dry_run => done,
            _ => match write.await {
                Ok(true) => done,
                Ok(false) => Outcome::Failed("it changed in the cluster during the import".to_owned()),
                // These refusals concern only this entry, so the import continues with the next.
                Err(ApiError::Refused { status: 400 | 403 | 409 | 413 | 414, body, .. }) => Outcome::Failed(body),
                Err(ApiError::Refused { status: 301, .. }) => Outcome::Failed("a URL cannot name it".to_owned()),
                Err(error) => return Err(error),
            },
        };
        self.record(item, name, outcome);
        Ok(())
    }
}

/// What the cluster needs to match the source. `Replace` requires `--overwrite`, and `Delete` requires `--prune`.
#[derive(Clone, Copy)]
enum Change {
    None,
    /// Adds an entry, or updates the health of an earlier copy.
    Copy,
    Replace,
    Delete,
    /// Deletes the earlier copy of an instance that is gone, or whose machine has failed, even without `--prune`.
    Withdraw,
}
