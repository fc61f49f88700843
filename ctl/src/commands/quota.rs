//! `quota`: manages per-prefix limits and the storage quota.

use conclave_wire::conclave::admin::v1::{self as admin, admin_client::AdminClient};
use serde_json::json;

use crate::{
    arguments::bytes,
    cli::{Globals, Quota, QuotaLimits},
    client::{Client, Repeat, rpc},
    failure::Failure,
    invocation::Invocation,
    print::{Format, draw, emit, humanize, quote},
};

pub(super) async fn run(globals: &Globals, command: Quota) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    let is_json = match invocation.printer.format {
        Format::Simple | Format::Table => false,
        Format::Json => true,
        format => return Err(format.not_supported()),
    };
    let mut client = invocation.client();
    let (quota, remove) = match command {
        Quota::List => {
            let response = rpc!(client, Repeat::Yes, AdminClient.quotas, admin::QuotasRequest {})?;
            return show(&response.quotas, is_json);
        }
        Quota::Storage { size: None, .. } => {
            let response = rpc!(client, Repeat::Yes, AdminClient.quotas, admin::QuotasRequest {})?;
            return show_storage(response.storage_bytes, is_json);
        }
        Quota::Storage { size: Some(size), force } => {
            let request = admin::SetStorageQuotaRequest { bytes: size, force };
            rpc!(client, Repeat::Yes, AdminClient.set_storage_quota, request)?;
            return show_storage(size, is_json);
        }
        Quota::Set(limits) => (changed_quota(&mut client, limits).await?, false),
        Quota::Remove { prefix } => (admin::Quota { prefix: bytes(prefix), ..Default::default() }, true),
    };
    let request = admin::SetQuotaRequest { quota: Some(quota), remove };
    // The request replaces or removes the whole quota, so it is safe to repeat.
    let response = rpc!(client, Repeat::Yes, AdminClient.set_quota, request)?;
    match response.quota {
        Some(quota) => show(&[quota], is_json),
        None => Ok(()),
    }
}

/// Returns the prefix's quota with the given limits in place of its present ones.
async fn changed_quota(client: &mut Client, limits: QuotaLimits) -> Result<admin::Quota, Failure> {
    let prefix = bytes(limits.prefix);
    let quotas = rpc!(*client, Repeat::Yes, AdminClient.quotas, admin::QuotasRequest {})?.quotas;
    let present = quotas.into_iter().find(|quota| quota.prefix == prefix).unwrap_or_default();

    let max_keys = limits.keys.unwrap_or(present.max_keys);
    let max_bytes = limits.bytes.unwrap_or(present.max_bytes);
    let max_writes = limits.writes.unwrap_or(present.max_writes);
    let names_no_limit = (limits.keys, limits.bytes, limits.writes) == (None, None, None);
    if names_no_limit || (max_keys, max_bytes, max_writes) == (0, 0, 0) {
        return Err(Failure::bad_args("quota set needs at least one of --keys, --bytes and --writes above 0")
            .hint("To remove a quota, use `conclavectl quota remove PREFIX`."));
    }
    Ok(admin::Quota { prefix, max_keys, max_bytes, max_writes, ..Default::default() })
}

/// Prints the storage quota. `bytes` is 0 if it is unset, and negative if it is unlimited.
fn show_storage(bytes: i64, is_json: bool) -> Result<(), Failure> {
    let line = match u64::try_from(bytes) {
        _ if is_json => json!({ "storage_bytes": bytes }).to_string(),
        Ok(0) => "Storage quota: unset; each member uses its --quota-backend-bytes".to_owned(),
        Ok(bytes) => format!("Storage quota: {} ({bytes} bytes)", humanize(bytes)),
        Err(_) => "Storage quota: unlimited".to_owned(),
    };
    emit((line + "\n").as_bytes())
}

fn show(quotas: &[admin::Quota], is_json: bool) -> Result<(), Failure> {
    let prefix = |quota: &admin::Quota| String::from_utf8_lossy(&quota.prefix).into_owned();
    if is_json {
        let lines = quotas.iter().map(|quota| {
            json!({
                "prefix": prefix(quota), "keys": quota.keys, "max_keys": quota.max_keys, "bytes": quota.bytes,
                "max_bytes": quota.max_bytes, "max_writes": quota.max_writes, "counting": quota.counting,
            })
            .to_string()
                + "\n"
        });
        return emit(lines.collect::<String>().as_bytes());
    }
    let max = |max: u64, displayed: String| if max == 0 { "any".to_owned() } else { displayed };
    let row = |quota: &admin::Quota| {
        vec![
            quote(&quota.prefix),
            // While the cluster is still counting the existing keys, it does not enforce the quota.
            quota.keys.to_string() + if quota.counting { ", counting" } else { "" },
            max(quota.max_keys, quota.max_keys.to_string()),
            humanize(quota.bytes),
            max(quota.max_bytes, humanize(quota.max_bytes)),
            max(quota.max_writes.into(), quota.max_writes.to_string()),
        ]
    };
    let header = ["PREFIX", "KEYS", "MAX KEYS", "SIZE", "MAX SIZE", "MAX WRITES/S"];
    emit(draw(&header, &quotas.iter().map(row).collect::<Vec<_>>()).as_bytes())
}
