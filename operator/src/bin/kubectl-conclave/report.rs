//! Collects diagnostic information about a cluster in one file of bounded size.
//!
//! Secrets are never included. Pod environment values and last-applied configurations are omitted because they may be
//! sensitive.

use std::{fs::File, io, io::Write, path::PathBuf};

use conclave_operator::{control::Observation, manifest::Names};
use flate2::{Compression, write::GzEncoder};
use k8s_openapi::{
    api::{
        core::v1::{Event, Pod, Service},
        policy::v1::PodDisruptionBudget,
    },
    jiff::Timestamp,
};
use kube::{
    ResourceExt,
    api::{ListParams, LogParams, ObjectList},
};
use serde::Serialize;
use serde_json::Value;

use crate::{Done, status, target::TargetCluster};

const LOG_LINES: i64 = 10_000;
const LOG_BYTES: i64 = 4 << 20;
/// The report keeps this many of the cluster's newest events.
const MAX_EVENTS: usize = 1_000;
const EVENTS_PER_PAGE: u32 = 500;
const LAST_APPLIED: &str = "kubectl.kubernetes.io/last-applied-configuration";

/// A file's name and contents.
pub(crate) type Part = (String, String);

/// Writes the report to a new file, and prints its path.
///
/// # Errors
/// Fails if the cluster cannot be read or the file already exists.
pub(crate) async fn write(target: &TargetCluster, output: Option<PathBuf>) -> Done {
    let observation = target.get().await?;
    let mut parts = observed_parts(&observation);
    parts.extend(fetch_parts(target, &observation).await);
    let path = output.unwrap_or_else(|| format!("{}-report.tar.gz", target.name).into());
    let mut file = File::create_new(&path)
        .map_err(|error| format!("cannot create {}: {error}; choose another file with `--output`", path.display()))?;
    file.write_all(&pack(&target.name, &parts)?)?;
    println!("{}", path.display());
    Ok(())
}

/// Returns the report files that need no further requests.
pub(crate) fn observed_parts(observation: &Observation) -> Vec<Part> {
    let objects = &observation.objects;
    vec![
        ("status.txt".to_owned(), status::screen(observation)),
        ("members.txt".to_owned(), format!("{:#?}\n", observation.responses)),
        yaml_part("cluster", &objects.cluster),
        yaml_part("operations", &objects.operations),
        yaml_part("pods", &objects.pods),
        yaml_part("claims", &objects.claims),
    ]
}

/// Fetches the remaining report files. If a request fails, its file contains the error.
async fn fetch_parts(target: &TargetCluster, observation: &Observation) -> Vec<Part> {
    let names = Names::of(&observation.objects.cluster);
    let ours = ListParams::default().labels(&names.label_query());
    let mut parts = vec![
        list_part("services", target.api::<Service>().list(&ours).await.map(|list| list.items)),
        list_part("budgets", target.api::<PodDisruptionBudget>().list(&ours).await.map(|list| list.items)),
    ];

    let is_affected = |event: &Event| {
        let name = event.involved_object.name.as_deref().unwrap_or_default();
        name == target.name || names.member_called(name).is_some()
    };
    let events = target.api::<Event>();
    let fetch_page = async |params: ListParams| events.list(&params).await;
    parts.push(list_part("events", newest_events(fetch_page, is_affected).await));

    for pod in &observation.objects.pods {
        // `previous` selects the log from before the container's last restart.
        for previous in [false, true] {
            let params = LogParams {
                container: Some("conclave".to_owned()),
                previous,
                limit_bytes: Some(LOG_BYTES),
                tail_lines: Some(LOG_LINES),
                timestamps: true,
                ..LogParams::default()
            };
            let log = target.api::<Pod>().logs(&pod.name_any(), &params).await;
            let name = format!("logs/{}{}.log", pod.name_any(), if previous { "-before" } else { "" });
            parts.push((name, log.unwrap_or_else(|error| format!("not read: {error}\n"))));
        }
    }
    parts
}

/// Returns the newest [`MAX_EVENTS`] events that `is_wanted` accepts, oldest first.
///
/// Reads every page, because the API server lists all events of the namespace, and sorts them by name.
///
/// # Errors
/// Fails if a page cannot be fetched.
pub(crate) async fn newest_events(
    fetch_page: impl AsyncFn(ListParams) -> Result<ObjectList<Event>, kube::Error>,
    is_wanted: impl Fn(&Event) -> bool,
) -> Result<Vec<Event>, kube::Error> {
    let mut events: Vec<Event> = Vec::new();
    let mut params = ListParams::default().limit(EVENTS_PER_PAGE);
    loop {
        let page = fetch_page(params.clone()).await?;
        events.extend(page.items.into_iter().filter(&is_wanted));
        events.sort_by_key(last_seen);
        let surplus = events.len().saturating_sub(MAX_EVENTS);
        events.drain(..surplus);

        params.continue_token = page.metadata.continue_.filter(|token| !token.is_empty());
        if params.continue_token.is_none() {
            return Ok(events);
        }
    }
}

/// Returns when an event last occurred. Kubernetes has two event APIs, which record a repetition in different fields.
fn last_seen(event: &Event) -> Option<Timestamp> {
    let in_series = event.series.as_ref().and_then(|series| series.last_observed_time.as_ref()).map(|time| time.0);
    let repeated = event.last_timestamp.as_ref().map(|time| time.0);
    let created = event.metadata.creation_timestamp.as_ref().map(|time| time.0);
    in_series.or(repeated).or(created)
}

fn list_part<T: Serialize>(name: &str, list: Result<Vec<T>, kube::Error>) -> Part {
    list.map_or_else(|error| (format!("{name}.yaml"), format!("# not read: {error}\n")), |list| yaml_part(name, &list))
}

fn yaml_part<T: Serialize>(name: &str, objects: &T) -> Part {
    // Kubernetes objects always serialize to JSON.
    let mut value = serde_json::to_value(objects).unwrap_or_default();
    redact(&mut value);
    let text = serde_saphyr::to_string(&value).unwrap_or_else(|error| format!("# not written: {error}\n"));
    (format!("{name}.yaml"), text)
}

fn redact(value: &mut Value) {
    match value {
        Value::Array(items) => items.iter_mut().for_each(redact),
        Value::Object(fields) => {
            fields.retain(|name, _| name != "managedFields" && name != LAST_APPLIED);
            for variable in fields.get_mut("env").and_then(Value::as_array_mut).into_iter().flatten() {
                if let Some(variable) = variable.as_object_mut() {
                    variable.remove("value");
                }
            }
            fields.values_mut().for_each(redact);
        }
        _ => {}
    }
}

/// Returns a gzipped tarball with the files in the directory `dir`.
///
/// # Errors
/// No I/O error is expected, because the tarball is built in memory.
pub(crate) fn pack(dir: &str, parts: &[Part]) -> io::Result<Vec<u8>> {
    let mut archive = tar::Builder::new(GzEncoder::new(Vec::new(), Compression::default()));
    for (name, text) in parts {
        let mut header = tar::Header::new_gnu();
        header.set_size(text.len().try_into().unwrap_or(u64::MAX));
        header.set_mode(0o600);
        archive.append_data(&mut header, format!("{dir}/{name}"), text.as_bytes())?;
    }
    archive.into_inner()?.finish()
}
