//! `backup list`: shows the stored backups and the restorable ranges.
//!
//! A full backup is usable, *damaged*, or *unfinished* if its upload has not completed. A *span* is a range in which
//! any point can be restored. It starts at a full backup, its `Base`, and ends with the last of the log entries that
//! were stored after that backup.

use conclave_backup::{Base, Inventory, Manifest};
use serde_json::json;

use crate::{
    failure::Failure,
    print::{Format, draw, emit, humanize},
};

/// New columns go last, because scripts cut the output by position.
const COLUMNS: [&str; 10] =
    ["NAME", "CLUSTER", "REVISION", "KEYS", "SIZE", "INDEX", "LEASES", "ZNODES", "SERVICES", "USERS"];

pub(super) fn run(format: Format, inventory: &Inventory) -> Result<(), Failure> {
    let text = match format {
        Format::Simple => simple(inventory),
        Format::Json => json(inventory),
        Format::Table => table(inventory),
        Format::Fields | Format::Protobuf => return Err(format.not_supported().hint("Use simple, table or json.")),
    };
    emit(text.as_bytes())
}

/// Describes what a backup holds apart from keys.
pub(super) fn counts_text(backup: &Manifest) -> String {
    backup.counts.map_or_else(|| "other data not counted".to_owned(), |counts| counts.to_string())
}

fn simple(inventory: &Inventory) -> String {
    let backups = inventory.catalog.backups.iter().map(|entry| match &entry.state {
        Ok(backup @ Manifest { name, revision, index, keys, archive, cluster, .. }) => format!(
            "{name}, revision {revision}, {keys} keys, {}, cluster {cluster}, index {index}, {}\n",
            humanize(archive.bytes),
            counts_text(backup)
        ),
        Err(reason) => format!("{}, damaged: {reason}\n", entry.name),
    });
    let unfinished = inventory.catalog.unfinished.iter().map(|(name, _)| format!("{name}, unfinished\n"));
    backups.chain(unfinished).chain(inventory.spans().into_iter().map(span_text)).collect()
}

fn span_text(base: &Base) -> String {
    let from = &base.backup;
    let to = base.end();
    format!(
        "any point from revision {} ({:?}) to {} ({:?}), index {} to {}\n",
        from.revision, from.created, to.revision, to.time, from.index, to.index
    )
}

fn json(inventory: &Inventory) -> String {
    let catalog = &inventory.catalog;
    let damaged =
        catalog.damaged().map(|(name, defect)| json!({ "name": name.to_string(), "why": defect.to_string() }));
    let unfinished = catalog.unfinished.iter().map(|(name, _)| name.to_string());
    let spans = inventory.spans().into_iter().map(|base| {
        let end = base.end();
        json!({ "from": base.backup.name, "to_index": end.index, "to_revision": end.revision, "to_time": end.time })
    });

    let listing = json!({
        "backups": Vec::from_iter(catalog.good()),
        "damaged": Vec::from_iter(damaged),
        "unfinished": Vec::from_iter(unfinished),
        "spans": Vec::from_iter(spans),
    });
    format!("{listing}\n")
}

fn table(inventory: &Inventory) -> String {
    let unusable =
        |name: String, state: &str| vec![name, String::new(), String::new(), String::new(), state.to_owned()];
    let backups = inventory.catalog.backups.iter().map(|entry| match &entry.state {
        Ok(backup) => table_row(backup),
        Err(_) => unusable(entry.name.to_string(), "damaged"),
    });
    let unfinished = inventory.catalog.unfinished.iter().map(|(name, _)| unusable(name.to_string(), "unfinished"));

    let mut rows: Vec<_> = backups.chain(unfinished).collect();
    rows.iter_mut().for_each(|row| row.resize(COLUMNS.len(), String::new()));
    draw(&COLUMNS, &rows)
}

fn table_row(backup: &Manifest) -> Vec<String> {
    let Manifest { name, cluster, revision, keys, archive, index, counts, .. } = backup;
    let cells = [
        name.clone(),
        cluster.clone(),
        revision.to_string(),
        keys.to_string(),
        humanize(archive.bytes),
        index.to_string(),
    ];
    let counts = counts.iter().flat_map(|counts| [counts.leases, counts.znodes, counts.services, counts.users]);
    cells.into_iter().chain(counts.map(|count| count.to_string())).collect()
}
