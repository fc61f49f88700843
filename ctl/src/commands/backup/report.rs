//! `backup restore --report`: describes a restored data directory, so that a program can decide whether to start it.
//!
//! The directory does not record the backup's name and time. If an earlier run has filled it, they are looked up in the
//! location again, and left out if that fails.

use std::{fs::File, io::Write, path::Path, time::Duration};

use chrono::{DateTime, Utc};
use conclave_backup::{Chains, Inventory, Location, Manifest};
use conclave_node::datadir::Origin;
use conclave_offline::{inspect::StoppedMember, restore::Until};
use conclave_state::bump;
use serde_json::json;

use super::{
    fetch::by_name,
    restore::{Request, requested_point},
};
use crate::failure::{Failure, code};

/// A Pod's termination message holds 4 KiB, so the report lists only the users whose names fit into this many bytes.
const MAX_USER_LIST_BYTES: usize = 2_048;
/// A location that is gone must not hold up the start of a member that is already restored.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(30);

pub(super) fn create(path: &Path) -> Result<File, Failure> {
    File::create(path).map_err(|error| Failure::new(code::ERROR, format!("cannot create {}: {error}", path.display())))
}

/// Writes the report. `backup` is the one that this run has restored. A directory that no restore has filled gets none.
pub(super) async fn write(
    mut file: File,
    data_dir: &Path,
    location: &Location,
    request: Request<'_>,
    backup: Option<Manifest>,
) -> Result<(), Failure> {
    let unreadable =
        |error: &dyn std::fmt::Display| Failure::new(code::ERROR, format!("in {}: {error}", data_dir.display()));
    let member = StoppedMember::open(data_dir).map_err(|error| unreadable(&error))?;
    let Some(origin) = member.identity().origin.clone() else { return Ok(()) };
    // In a Pod, no other directory may be writable.
    let info_log_dir = tempfile::tempdir_in(data_dir).map_err(|error| unreadable(&error))?;
    let state = member.state(info_log_dir.path()).map_err(|error| unreadable(&error))?;

    let backup = match backup {
        None if request.target.snapshot.is_none() => look_up(find_backup(location, request, &origin)).await,
        known => known,
    };
    let time = match &backup {
        Some(backup) => look_up(time_of_data(location, backup, &origin, request.target.to_time)).await,
        None => None,
    };

    let first_revision =
        if origin.bumps_to_clock { bump::target(origin.began, Utc::now().timestamp_millis()) } else { origin.began };
    let report = json!({
        "name": backup.map(|backup| backup.name).or_else(|| request.target.snapshot.clone()),
        "time": time,
        "revision": origin.revision.0,
        "index": origin.index.0,
        "first_revision": first_revision.0,
        "bumps_to_clock": origin.bumps_to_clock,
        "auth_enabled": state.is_auth_enabled(),
        "root_users": shortened(state.root_users()),
    });
    Ok(writeln!(file, "{report}")?)
}

async fn look_up<T>(lookup: impl Future<Output = Option<T>>) -> Option<T> {
    tokio::time::timeout(LOOKUP_TIMEOUT, lookup).await.ok()?
}

/// Finds the backup from which an earlier run has restored the directory.
async fn find_backup(location: &Location, request: Request<'_>, origin: &Origin) -> Option<Manifest> {
    // A backup from after the requested time has the same index if nothing was written between them.
    let point = requested_point(request.target).unwrap_or(Until::End);
    let precedes_data = |backup: &Manifest| {
        backup.cluster == format!("{:016x}", origin.cluster.0)
            && backup.index <= origin.index.0
            && backup.is_before(point)
    };
    if let Some(name) = request.name {
        return by_name(location, name).await.ok().filter(precedes_data);
    }
    let inventory = Inventory::read(location).await.ok()?;
    let backups = inventory.bases().map(|base| &base.backup).filter(|backup| precedes_data(backup));
    backups.max_by_key(|backup| backup.index).cloned()
}

/// Returns the time up to which the data has every write. Between two increments, it is the time of the earlier one.
async fn time_of_data(
    location: &Location,
    backup: &Manifest,
    origin: &Origin,
    to_time: Option<DateTime<Utc>>,
) -> Option<DateTime<Utc>> {
    // A restore by name also works with credentials that may not list the location.
    if origin.index.0 == backup.index && to_time.is_none() {
        return Some(backup.created);
    }

    let chains = Chains::list(location).await.ok()?;
    let is_reached =
        |time: &DateTime<Utc>| chains.increments_to_reach(backup, Until::Time(time.timestamp_millis())).is_ok();
    let applied = chains.of(backup).iter().filter(|increment| increment.last <= origin.index.0);
    to_time.filter(is_reached).or_else(|| applied.map(|increment| increment.time).chain([backup.created]).max())
}

/// Keeps `root`, and as many other names as fit.
fn shortened(mut users: Vec<String>) -> Vec<String> {
    users.sort_by_key(|user| (user != "root", user.len()));
    let mut bytes = 0;
    users.retain(|user| {
        bytes += json!(user).to_string().len() + 1;
        bytes <= MAX_USER_LIST_BYTES
    });
    users
}
