//! Clients of Debian's etcd 3.4 and 3.5 work after the swap, or the rehearsal says why they will not.

use std::process::Command;

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    drop_in::{Started, retry_until_ok},
    http1::post,
    process::{Kind, conclavectl, root, stdout_of},
};
use serde_json::{Value, json};

use super::{commands::succeeds, ctl, etcd_cluster, start_as, stop};
use crate::applications::install;

const FLAG: &str = "--allow-anonymous-status";
const STATUS_CALLS: [(&str, &str); 2] = [("cluster/member/list", "{}"), ("maintenance/status", "{}")];
/// The other calls that these releases serve without a user, in an order in which each succeeds.
const CLOSED_CALLS: [(&str, &str); 8] = [
    ("maintenance/alarm", "{}"),
    ("maintenance/alarm", r#"{"action": "DEACTIVATE", "alarm": "NOSPACE"}"#),
    ("lease/grant", r#"{"ID": 7, "TTL": 600}"#),
    ("lease/keepalive", r#"{"ID": 7}"#),
    ("lease/timetolive", r#"{"ID": 7}"#),
    ("lease/leases", "{}"),
    ("lease/revoke", r#"{"ID": 7}"#),
    ("kv/compaction", r#"{"revision": 1}"#),
];

fn start_etcd(release: &str) -> Result<Cluster> {
    let mut cluster = etcd_cluster(1)?;
    cluster.members[0].program = Some(install(release)?);
    cluster.start_members(&[0])?;
    Ok(cluster)
}

fn enable_auth(cluster: &Cluster) -> Result<()> {
    let script = "user add root:r, user grant-role root root, user add app:p, role add app, \
                  role grant-permission app --prefix readwrite /service/, user grant-role app app, auth enable";
    script.split(", ").try_for_each(|command| ctl(cluster, 0, command).map(drop))
}

fn swap(cluster: &mut Cluster) -> Result<()> {
    // etcd's own stop waits for open watches.
    cluster.kill(0)?;
    cluster.members[0].program = None;
    start_as(cluster, Kind::Conclave, &[0])?;
    retry_until_ok(|| ctl(cluster, 0, "get a")).map(drop)
}

/// Returns the HTTP status and the first JSON value.
fn call(cluster: &Cluster, path: &str, headers: &[(&str, &str)], body: &str) -> Result<(u16, Value)> {
    let response = post(cluster.members[0].client, &format!("/v3/{path}"), headers, body)?;
    let status = response.status;
    let text = response.text()?;
    let first = serde_json::Deserializer::from_str(&text).into_iter().next();
    Ok((status, first.with_context(|| format!("{path}: no body"))??))
}

fn assert_served(cluster: &Cluster, calls: &[(&str, &str)], headers: &[(&str, &str)]) -> Result<()> {
    for (path, body) in calls {
        let (status, response) = call(cluster, path, headers, body)?;
        ensure!(status == 200, "{path}: {response}");
    }
    Ok(())
}

fn assert_need_a_user(cluster: &Cluster, calls: &[(&str, &str)]) -> Result<()> {
    for (path, body) in calls {
        let (status, response) = call(cluster, path, &[], body)?;
        ensure!(status == 400 && response.to_string().contains("user name is empty"), "{path}: {response}");
    }
    Ok(())
}

/// Saves a snapshot, and returns the reports of `conversion check` and of an import.
fn rehearse(cluster: &Cluster) -> Result<[String; 2]> {
    let dir = tempfile::tempdir()?;
    let snapshot = dir.path().join("check.db");
    ctl(cluster, 0, &format!("snapshot save {}", snapshot.display()))?;

    let checked = succeeds(cluster, 0, &format!("check --snapshot={}", snapshot.display()))?;
    let mut import = Command::new(conclavectl()?);
    import.args(["import", "etcd-snapshot", "--data-dir=imported", "check.db"]).current_dir(&dir);
    Ok([checked, stdout_of(import)?])
}

fn start_patroni(cluster: &Cluster, patroni: &str) -> Result<Started> {
    let store = json!({ "host": cluster.members[0].client, "username": "app", "password": "p" });
    let mut command = Command::new(install(patroni)?);
    command.arg(root().join("tests/foreign/patroni/leader.py")).arg(store.to_string());
    Started::new(command)
}

fn assert_leads(cluster: &Cluster, patroni: &mut Started, step: u32) -> Result<()> {
    ctl(cluster, 0, &format!("put /service/db/config {}", json!({ "step": step })))?;
    patroni.until(&format!("first leads in step {step}")).map(drop)
}

fn patroni_with_a_password_comes_through_the_swap(etcd: &str, patroni: &str) -> Result<()> {
    let mut cluster = start_etcd(etcd)?;
    for report in rehearse(&cluster)? {
        ensure!(report.contains("the v2 API") && !report.contains(FLAG), "{report}");
        ensure!(report.contains("etcd_debugging_mvcc") == (etcd == "etcd-3.4"), "{report}");
    }
    enable_auth(&cluster)?;
    for report in rehearse(&cluster)? {
        ensure!(report.contains(FLAG), "{report}");
    }
    assert_served(&cluster, &STATUS_CALLS, &[])?;
    assert_served(&cluster, &CLOSED_CALLS, &[])?;
    let mut running = start_patroni(&cluster, patroni)?;
    assert_leads(&cluster, &mut running, 1)?;

    cluster.members[0].flags.push(FLAG.to_owned());
    swap(&mut cluster)?;
    assert_leads(&cluster, &mut running, 2)?;
    drop(running);
    assert_leads(&cluster, &mut start_patroni(&cluster, patroni)?, 3)?;
    assert_served(&cluster, &STATUS_CALLS, &[])?;
    assert_served(&cluster, &STATUS_CALLS, &[("Authorization", "expired.1")])?;
    assert_need_a_user(&cluster, &CLOSED_CALLS)?;

    stop(&mut cluster, 0)?;
    cluster.members[0].flags.retain(|flag| flag != FLAG);
    cluster.start_members(&[0])?;
    assert_need_a_user(&cluster, &STATUS_CALLS)?;
    // Its log names the cause.
    start_patroni(&cluster, patroni)?.until("user name is empty").map(drop)
}

#[test]
fn debian_12s_patroni_comes_through_the_swap() -> Result<()> {
    patroni_with_a_password_comes_through_the_swap("etcd-3.4", "patroni-3.0")
}

#[test]
fn debian_13s_patroni_comes_through_the_swap() -> Result<()> {
    patroni_with_a_password_comes_through_the_swap("etcd-3.5", "patroni-4.0")
}

/// Whether `new` has every field of `old`, with the same value.
fn has_all_of(new: &Value, old: &Value) -> bool {
    match old {
        Value::Object(fields) => fields.iter().all(|(name, value)| has_all_of(&new[name], value)),
        _ => new == old,
    }
}

/// Debian builds 3.5 with a newer gateway than etcd's makers do, so only its 3.4 has these forms.
#[test]
fn the_json_forms_of_etcd_3_4_keep_working() -> Result<()> {
    let mut cluster = start_etcd("etcd-3.4")?;
    ctl(&cluster, 0, "put abcd 1")?;
    let observe = |cluster: &Cluster| -> Result<Vec<_>> {
        let mut seen = Vec::new();
        for (path, body) in [
            ("auth/authenticate", r#"{"name": "app", "password": "p"}"#),
            ("kv/put", r#"{"key": "YQ==", "lease": 5}"#),
            ("kv/range", r#"{"key": "YQ==", "revision": 99}"#),
            ("kv/range", r#"{"key": "YWJj\r\nZA==\n"}"#),
            ("kv/range", r#"{"key": [97, 98, 99, 100]}"#),
        ] {
            seen.push(call(cluster, path, &[], body)?);
        }
        Ok(seen)
    };
    let before = observe(&cluster)?;

    swap(&mut cluster)?;
    for ((old_status, mut old), (status, new)) in before.into_iter().zip(observe(&cluster)?) {
        old.as_object_mut().context("an object")?.remove("header");
        // etcd 3.5 changed this status, and the rehearsal warns of it.
        let expected_status = if old_status == 412 { 400 } else { old_status };
        ensure!(status == expected_status && has_all_of(&new, &old), "{old_status} {old} became {status} {new}");
    }
    // Patroni goes on without its password if it recognizes the error.
    assert_leads(&cluster, &mut start_patroni(&cluster, "patroni-3.0")?, 1)
}

#[test]
fn a_stream_fails_with_the_fields_of_etcd_3_4() -> Result<()> {
    let mut cluster = start_etcd("etcd-3.4")?;
    enable_auth(&cluster)?;
    let observe = |cluster: &Cluster| anyhow::Ok(call(cluster, "maintenance/snapshot", &[], "{}")?.1["error"].take());
    let old = observe(&cluster)?;

    swap(&mut cluster)?;
    let new = observe(&cluster)?;
    // The values differ, because etcd 3.4 gave this error no code of its own.
    for (name, value) in [("grpc_code", json!(3)), ("http_code", json!(400)), ("http_status", json!("Bad Request"))] {
        ensure!(!old[name].is_null() && new[name] == value, "{name}: {old} became {new}");
    }
    ensure!(old.as_object().context("an object")?.keys().all(|name| !new[name].is_null()), "{old} became {new}");
    Ok(())
}

#[test]
fn current_data_gets_no_warning() -> Result<()> {
    let mut cluster = etcd_cluster(1)?;
    cluster.start_members(&[0])?;
    cluster.members[0].server.as_ref().context("the member runs")?.wait_for_versions()?;
    enable_auth(&cluster)?;
    for report in rehearse(&cluster)? {
        ensure!(!report.to_lowercase().contains("warning"), "{report}");
    }
    Ok(())
}
