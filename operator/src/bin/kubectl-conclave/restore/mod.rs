//! `restore`: leads the user through a restore in place.
//!
//! The plugin cannot read the backup location. So the operator first restores the backup onto a new disk, and then
//! waits. The plugin shows that data, asks, takes a backup to return to, and approves the operation.
//!
//! # Invariants
//!
//! - No member stops before the approval. If the command fails or is interrupted before it, the operation is deleted.

mod request;

use std::io::stdin;

use conclave_operator::{
    plan::Reason,
    resource::{APPROVED, ConclaveCluster, ConclaveOperation, OperationSpec, PreparedRestore, RestoredBackup, Task},
};
use k8s_openapi::jiff::Timestamp;
use kube::api::{DeleteParams, Patch, PatchParams};
use serde_json::json;

pub(crate) use self::request::RestoreArgs;
use crate::{
    Done,
    backup::{self, LocationArgs},
    change,
    child::StopSignals,
    operation::{self, RequestStatus},
    target::{ContextArgs, TargetCluster},
};

/// The usual time to stop three members and start one on a small store.
const RESTART_S: i64 = 30;

/// # Errors
/// Fails if the restore is refused, declined or interrupted, or the restored cluster stays blocked.
pub(crate) async fn run(target: &TargetCluster, args: &RestoreArgs, context: &ContextArgs, waits: bool) -> Done {
    let task = Task::Restore(Box::new(args.task(target).await?));
    // The operation stays, because it tells a later restore which ID the cluster had before.
    let spec = OperationSpec { cluster: target.name.clone(), task, ttl_seconds_after_finished: None };
    let mut stop = StopSignals::listen()?;
    let name = operation::create(target, ConclaveOperation::new("", spec)).await?;

    let operations = target.api::<ConclaveOperation>();
    let approve = async {
        seek_agreement(target, args, context, &name).await?;
        let approval = Patch::Merge(json!({ "metadata": { "annotations": { APPROVED: "true" } } }));
        Ok(operations.patch(&name, &PatchParams::default(), &approval).await?)
    };
    let approved: Done<ConclaveOperation> = tokio::select! {
        approved = approve => approved,
        _ = stop.next() => Err("interrupted; nothing was restored".into()),
    };
    if let Err(error) = approved {
        if let Err(cause) = operations.delete(&name, &DeleteParams::default()).await {
            eprintln!("Warning: cannot delete the ConclaveOperation {name}, which will expire: {cause}");
        }
        return Err(error);
    }

    if !waits {
        operation::print_how_to_follow::<ConclaveOperation>(target, &name);
        return Ok(());
    }
    tokio::select! {
        result = follow(target, &name) => result,
        _ = stop.next() => Err(format!("the restore continues; see `kubectl conclave status {}`", target.name).into()),
    }
}

/// Waits for the restored data, and returns once the user has agreed to it and knows how to undo the restore.
async fn seek_agreement(target: &TargetCluster, args: &RestoreArgs, context: &ContextArgs, name: &str) -> Done {
    eprintln!("Checking the backup on a new disk. No member stops before you agree.");
    let prepared = operation::follow(target, name, prepared_status).await?;
    let missed_time = args.to_time().filter(|time| ends_before(&prepared.backup, *time));
    print!("{}", preview(target, &prepared, missed_time));

    // The user must know before agreeing whether the restore can be undone.
    let cluster = target.api::<ConclaveCluster>().get(&target.name).await?;
    let can_be_undone = !args.skip_backup && request::has_leader(&cluster);
    if !can_be_undone {
        let reason = if args.skip_backup { "--skip-backup is set" } else { "the cluster has no leader" };
        eprintln!("Warning: {reason}, so no backup is taken. The present data will remain only on the kept claims.");
    }

    if !args.yes {
        confirm(&target.name).await?;
    } else if missed_time.is_some() {
        let RestoredBackup { name, index, .. } = prepared.backup;
        let flags = format!("--backup={} --to-index={index}", name.unwrap_or_default());
        return Err(format!("nothing was restored; to accept this earlier state with --yes, use {flags}").into());
    }

    if can_be_undone { prepare_undo(target, args, context).await } else { Ok(()) }
}

fn prepared_status(operation: &ConclaveOperation) -> Option<RequestStatus<PreparedRestore>> {
    let prepared = operation.status.as_ref().and_then(|status| status.restore.clone());
    Some(match (operation::status_of(operation)?, prepared) {
        (RequestStatus::Failed(reason), _) => RequestStatus::Failed(reason),
        (_, Some(prepared)) => RequestStatus::Done(prepared),
        (RequestStatus::InProgress(message) | RequestStatus::Done(message), None) => RequestStatus::InProgress(message),
    })
}

/// The status has whole seconds.
fn ends_before(backup: &RestoredBackup, time: Timestamp) -> bool {
    backup.time.as_ref().is_none_or(|end| end.0.as_second() < time.as_second())
}

/// `missed_time` is the requested time, if the data ends before it.
fn preview(target: &TargetCluster, prepared: &PreparedRestore, missed_time: Option<Timestamp>) -> String {
    let PreparedRestore { backup: RestoredBackup { name, time, revision, .. }, wait_seconds } = prepared;
    let name = name.as_deref().unwrap_or("unknown");
    let time = time.as_ref().map_or_else(|| "unknown".to_owned(), |time| time.0.to_string());
    let offer = missed_time.map_or_else(String::new, |requested| {
        format!("No increments reach {requested}. This is the last stored state before it.\n")
    });
    format!(
        "\nThis replaces all data of {} in {} with:\n\n  Backup    {name}\n  Time      {time}\n  Revision  {revision}\n\n\
         {offer}The outage will last about {} s, of which {wait_seconds} s let clients give up their locks.\n",
        target.name,
        target.namespace,
        wait_seconds + RESTART_S,
    )
}

async fn confirm(cluster: &str) -> Done {
    eprint!("To continue, type the cluster's name: ");
    // A task of the runtime would keep an interrupted command from exiting.
    let (sender, answer) = tokio::sync::oneshot::channel();
    std::thread::spawn(move || sender.send(stdin().lines().next()));
    match answer.await?.transpose()? {
        Some(answer) if answer.trim() == cluster => Ok(()),
        Some(_) => Err("nothing was restored".into()),
        None => Err("nothing was restored; without a terminal, agree with --yes".into()),
    }
}

/// Takes a backup, and prints the restore that returns to it. Starting the kept disks again would lower fencing tokens.
async fn prepare_undo(target: &TargetCluster, args: &RestoreArgs, context: &ContextArgs) -> Done {
    // The restore's own location may be read-only, or belong to another cluster.
    let (place, location_flags) = match LocationArgs::default().location(target).await {
        Ok(place) => (place, Vec::new()),
        Err(_) => (args.from.clone().location(target).await?, args.from.flags()),
    };
    eprintln!("Taking a backup of the present data. If that cannot work, press Ctrl-C and add --skip-backup.");
    let stored = backup::follow(target, &backup::request(target, place).await?).await?;

    let mut flags =
        vec![format!("--namespace={}", target.namespace), format!("--backup={}", stored.name.unwrap_or_default())];
    flags.extend(args.wait_seconds.map(|seconds| format!("--wait-seconds={seconds}")));
    flags.extend(location_flags.into_iter().chain(context.flags()));
    let flags: Vec<_> = flags.iter().map(|flag| shell_word(flag)).collect();
    println!(
        "\nTo undo the restore:\n\n  kubectl conclave restore {} {}\n\n\
         That lacks the writes after revision {} ({}). Those until the old members stop remain only on their kept claims.\n",
        target.name,
        flags.join(" "),
        stored.revision.unwrap_or_default(),
        stored.taken.map(|time| time.0.to_string()).unwrap_or_default(),
    );
    Ok(())
}

fn shell_word(word: &str) -> String {
    let is_plain = word.chars().all(|character| character.is_ascii_alphanumeric() || "-_=:/.@".contains(character));
    if is_plain { word.to_owned() } else { format!("'{}'", word.replace('\'', r"'\''")) }
}

/// Follows the approved restore, and then the growth of the new cluster.
async fn follow(target: &TargetCluster, name: &str) -> Done {
    // The operation stays open in that state, because the operator keeps trying.
    let failed = format!("{:?}", Reason::RestoreFailed);
    let status_of = |operation: &ConclaveOperation| match operation::status_of(operation)? {
        RequestStatus::InProgress(message) if message.starts_with(&failed) => Some(RequestStatus::Failed(message)),
        status => Some(status),
    };
    println!("{}", operation::follow(target, name, status_of).await?);
    println!("The old claims have the label conclave.dev/kept. Delete them when you no longer need them.");
    change::settled(target, /* generation */ None).await
}
