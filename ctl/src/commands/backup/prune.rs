//! `backup prune`: deletes the backups and increments that no rule keeps.
//!
//! *Increments* are the log entries that were stored after a full backup, and the `Rules` are `--keep-last` and
//! `--keep-days`. A location can hold the backups of several clusters, so a `Scope` says whose may be deleted. `backup
//! run` also calls `plan_prune` after its backups.

use chrono::Utc;
use conclave_backup::{Inventory, KeepReason, LIST_HINT, Location, Name, Plan, Rules, Scope, plan, sweep};

use super::verify::verify_one;
use crate::{
    failure::{Failure, code},
    print::{emit, warn},
};

/// The environment variable with the default of `backup prune --cluster-id`. The Kubernetes operator sets it.
const PRUNE_CLUSTER_ID: &str = "CONCLAVE_PRUNE_CLUSTER_ID";

fn cluster_id_from_environment() -> Result<Option<String>, Failure> {
    let Some(value) = std::env::var_os(PRUNE_CLUSTER_ID).filter(|value| !value.is_empty()) else { return Ok(None) };
    let id = u64::from_str_radix(&value.to_string_lossy(), 16)
        .map_err(|_| Failure::bad_args(format!("{PRUNE_CLUSTER_ID} must be up to 16 hexadecimal digits")))?;
    Ok(Some(format!("{id:016x}")))
}

pub(super) async fn prune(
    location: &Location,
    rules: Rules,
    cluster_id: Option<String>,
    all_clusters: bool,
    dry_run: bool,
    verify: bool,
) -> Result<(), Failure> {
    let cluster_id = if cluster_id.is_some() || all_clusters { cluster_id } else { cluster_id_from_environment()? };
    let scope = match (cluster_id.as_deref(), all_clusters) {
        (Some(_), true) => return Err(Failure::bad_args("--cluster-id cannot be combined with --all-clusters")),
        (Some(id), false) => Scope::Cluster(id),
        (None, true) => Scope::All,
        // Only the cluster that still writes to the location. If several do, the user must choose.
        (None, false) => Scope::Current,
    };

    let inventory = Inventory::read_checked(location, scope, rules.last).await?;
    if let Some(damage) = inventory.catalog.describe_damage() {
        warn(format_args!("keeping {damage}"));
    }
    let plan = plan_prune(location, &inventory, rules, scope, verify).await?;
    let skipped = plan.keep.iter().filter(|(_, reason)| *reason == KeepReason::OutOfScope).count();
    if skipped > 0 && matches!(scope, Scope::Current) {
        eprintln!(
            "Warning: skipping {skipped} backups that may belong to another cluster; prune them with --cluster-id or --all-clusters"
        );
    }

    let mut text = String::new();
    if dry_run {
        let line = |word: &str, name: &Name, reason: &str| format!("would {word} {name}: {reason}\n");
        plan.delete.iter().for_each(|name| text += &line("delete", name, "no rule keeps it"));
        plan.unfinished.iter().for_each(|name| text += &line("delete", name, "an abandoned upload"));
        if !plan.increments.is_empty() {
            text += &format!("would delete {} increments: no kept backup needs them\n", plan.increments.len());
        }
        plan.keep.iter().for_each(|(name, reason)| text += &line("keep", name, reason.text()));
        return emit(text.as_bytes());
    }
    sweep(location, &plan, |description| emit(format!("deleted {description}\n").as_bytes())).await?;
    emit(format!("{} backups kept, {} deleted\n", plan.keep.len(), plan.delete.len()).as_bytes())
}

/// Decides which backups and increments to delete. `sweep` deletes them.
///
/// With `verify`, first checks what a restore of the latest state would need: the newest backup, the backup that the
/// latest increments build on, and all their increments. If those are damaged, the older backups must stay.
pub(super) async fn plan_prune(
    location: &Location,
    inventory: &Inventory,
    rules: Rules,
    scope: Scope<'_>,
    verify: bool,
) -> Result<Plan, Failure> {
    check_scope(location, inventory, rules, scope)?;

    let plan = plan(inventory, rules, scope, Utc::now());
    if verify && !plan.delete.is_empty() {
        let essential =
            plan.keep.iter().filter(|(_, reason)| matches!(reason, KeepReason::Newest | KeepReason::ChainBase));
        let essential: Vec<_> = essential.map(|(name, _)| name.to_string()).collect();
        for base in inventory.bases().filter(|base| essential.contains(&base.backup.name)) {
            let up_to_index = u64::MAX;
            let verified = verify_one(location, &inventory.chains, &base.backup, up_to_index).await;
            verified.map_err(|failure| failure.hint("Nothing was deleted."))?;
        }
    }
    Ok(plan)
}

/// Fails if `scope` selects no history, because the prune would report success without applying the rules.
fn check_scope(location: &Location, inventory: &Inventory, rules: Rules, scope: Scope<'_>) -> Result<(), Failure> {
    let has_expired_backups = || !plan(inventory, rules, Scope::All, Utc::now()).delete.is_empty();
    let contents = match scope {
        _ if inventory.histories.is_empty() && !inventory.catalog.backups.is_empty() => {
            "only damaged backups".to_owned()
        }
        Scope::Cluster(id) if inventory.bases().all(|base| base.backup.cluster != id) => {
            format!("no backup of cluster {id}")
        }
        Scope::HistoryOf(name) if inventory.bases().all(|base| base.backup.name != name) => {
            format!("no usable backup {name}")
        }
        Scope::Current if inventory.current().is_none() && has_expired_backups() => {
            "backups of several clusters; choose with --cluster-id or --all-clusters".to_owned()
        }
        _ => return Ok(()),
    };
    Err(Failure::new(code::ERROR, format!("{} holds {contents}", location.display())).hint(LIST_HINT))
}
