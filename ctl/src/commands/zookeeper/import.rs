//! `zookeeper import`: reads an ensemble's whole tree, then sends it to the cluster in batches.
//!
//! An import is a `Begin` step, the batches and a `Finish` step, all under one random ID. The cluster either builds the
//! tree in place, and refuses ZooKeeper clients until the end, or *stages* the batches: it stores them beside the old
//! tree, and builds the new one in the last step. It stages them if it already holds a complete tree and has feature
//! level 4, which the user-facing messages call *finalized*. An import below `--chroot` is always staged.

use std::{iter::Peekable, path::Path};

use conclave_state::{
    error::Error,
    znode::{BUILT_IN, CONFIG, Record, is_valid_chroot, permits, perms},
};
use conclave_wire::{
    conclave::admin::v1::{
        ImportZnodesRequest, ImportZnodesResponse, ZnodeImportAbort, ZnodeImportBatch, ZnodeImportBegin,
        ZnodeImportBeginSubtree, ZnodeImportFinish, ZnodesRequest, admin_client::AdminClient,
        import_znodes_request::Step,
    },
    etcdserverpb::{AuthStatusRequest, StatusRequest, auth_client::AuthClient, maintenance_client::MaintenanceClient},
};
use prost::Message as _;
use serde_json::json;

use super::json_line;
use crate::{
    cli::zookeeper::ZookeeperImport,
    client::{Client, Repeat, prompt_password, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, Progress, emit, humanize, warn},
    server_error::ServerError,
    zookeeper::{SourceTree, differences, files, live},
};

/// Small enough that a batch delays the cluster's other writes only briefly. A larger znode is sent alone.
const BATCH_BYTES: usize = 128 << 10;
/// An estimate of what the store needs for a znode beyond its record.
const NODE_OVERHEAD_BYTES: usize = 128;
/// The last step of a staged import builds the whole tree, which can take longer than `--command-timeout`. The step is
/// therefore allowed one retry for each multiple of this many znodes.
const ZNODES_PER_RETRY: u64 = 20_000;
/// On a busy machine, that step takes seconds for this many znodes.
const LARGE_TREE_ZNODES: usize = 100_000;

pub(super) async fn run(invocation: &Invocation, args: &ZookeeperImport) -> Result<(), Failure> {
    if args.chroot.is_some() && (args.replace || args.abort) {
        return Err(Failure::bad_args("--chroot cannot be combined with --replace or --abort"));
    }
    if args.chroot.as_deref().is_some_and(|path| !is_valid_chroot(path)) {
        return Err(Failure::bad_args(
            "--chroot must be a path such as /kafka, without a trailing slash and outside /zookeeper",
        ));
    }

    let tree = match (&args.source, args.abort) {
        (Some(source), false) => read_source(source, args)?,
        (None, true) if !args.replace => SourceTree::default(),
        _ => return Err(Failure::bad_args("zookeeper import needs either a SOURCE, or --abort without --replace")),
    };
    tree.warnings.iter().for_each(warn);
    differences::warnings(&tree).iter().for_each(warn);
    if (args.chroot.is_some() || args.replace) && tree.nodes.len() >= LARGE_TREE_ZNODES {
        warn("the last step holds all writes while it builds this large tree; waiting clients may be disconnected");
    }
    let report = report(&tree, args, invocation.printer.format);

    if !args.dry_run {
        // The cluster rejects ID 0, which stands for no import.
        let mut upload = Upload { client: invocation.client(), id: rand::random_range(1..=u64::MAX) };
        let has_protected_nodes = tree.nodes.values().any(is_protected);
        if args.abort {
            upload.abort().await?;
        } else if let Some(chroot) = &args.chroot {
            upload.import_below(tree, chroot).await?;
        } else {
            upload.import(tree, args.replace).await?;
        }
        if has_protected_nodes && upload.is_auth_off().await {
            warn("until authentication is enabled, any client of the etcd port can bypass the ACLs of these znodes");
        }
    }
    emit(report.as_bytes())
}

/// Whether the znode's ACL keeps an anonymous client from reading or writing it.
fn is_protected(node: &Record) -> bool {
    let is_open = [perms::READ, perms::WRITE].into_iter().all(|permission| permits(&node.acl, permission, &[]));
    // An empty list stands for the ACL that permits everything.
    // `/zookeeper/config` is read-only by default, so its ACL is no sign that the user protects any data.
    !is_open && !node.acl.is_empty() && node.path != CONFIG
}

fn read_source(source: &Path, args: &ZookeeperImport) -> Result<SourceTree, Failure> {
    let _progress = Progress::begin("reading the source");
    // SOURCE is a list of HOST:PORT if it has a colon and is not an existing path.
    let servers = source.to_str().filter(|text| text.contains(':') && !source.exists());
    let tree = if let Some(servers) = servers {
        if args.log_dir.is_some() || args.snapshot_only {
            return Err(Failure::bad_args("--log-dir and --snapshot-only need a data directory as SOURCE"));
        }
        let credentials = args.digest.iter().map(|given| with_password(given)).collect::<Result<Vec<_>, _>>()?;
        live::read(servers, &credentials)
    } else {
        if !args.digest.is_empty() {
            return Err(Failure::bad_args("--digest needs a running ensemble as SOURCE"));
        }
        if args.log_dir.is_some() && args.snapshot_only {
            return Err(Failure::bad_args("--log-dir cannot be combined with --snapshot-only"));
        }
        // Without `--log-dir`, the transaction logs are in the data directory.
        let log_dir = if args.snapshot_only { None } else { Some(args.log_dir.as_deref().unwrap_or(source)) };
        files::read(source, log_dir)
    };
    tree.map_err(|error| Failure::new(code::ERROR, error.to_string()).hint("Nothing was imported."))
}

/// Completes `USER` to `USER:PASSWORD` by prompting, unless it has a password.
fn with_password(credentials: &str) -> Result<String, Failure> {
    if credentials.contains(':') {
        return Ok(credentials.to_owned());
    }
    match prompt_password(&format!("ZooKeeper password of {credentials}: ")) {
        Ok(password) => Ok(format!("{credentials}:{password}")),
        Err(error) => Err(Failure::new(code::INVALID_INPUT, format!("cannot read the password: {error}"))),
    }
}

fn with_feature_level_hint(failure: Failure) -> Failure {
    if failure.is(Error::NotCapable) {
        return failure.hint("Znodes need feature level 3: upgrade and start every member.");
    }
    failure
}

fn report(tree: &SourceTree, args: &ZookeeperImport, format: Format) -> String {
    let SourceTree { ephemerals, zxid, .. } = tree;
    let znodes = tree.nodes.len();
    let bytes: u64 = tree.nodes.values().filter_map(|node| node.data.as_ref()).map(|data| data.len() as u64).sum();
    if format == Format::Json {
        return json_line(&json!({
            "znodes": znodes, "data_bytes": bytes, "ephemerals_skipped": ephemerals, "source_zxid": zxid,
            "dry_run": args.dry_run,
        }));
    }
    if args.abort {
        return format!("{} the unfinished import\n", if args.dry_run { "Would discard" } else { "Discarded" });
    }
    let verb = if args.dry_run { "Would import" } else { "Imported" };
    format!(
        "{verb} {znodes} znodes with {} of data, as of zxid {zxid:#x}; skipped {ephemerals} ephemeral\n",
        humanize(bytes)
    )
}

/// Sends the steps of one import, which `id` identifies to the cluster.
struct Upload {
    client: Client,
    id: u64,
}

impl Upload {
    async fn send(&mut self, step: Step) -> Result<ImportZnodesResponse, Failure> {
        let request = ImportZnodesRequest { id: self.id, step: Some(step) };
        Ok(rpc!(self.client, Repeat::Yes, AdminClient.import_znodes, request)?)
    }

    async fn import(&mut self, tree: SourceTree, replace: bool) -> Result<(), Failure> {
        let finish = ZnodeImportFinish { total: tree.nodes.len() as u64, zxid: tree.zxid };
        let batches = into_batches(tree.nodes.into_values());
        let mut old_znodes = 0;
        // With `replace`, `Begin` may delete the old tree at once, so first check that the new one will fit.
        if replace {
            let root = ZnodesRequest { limit: 1, ..ZnodesRequest::default() };
            old_znodes = rpc!(self.client, Repeat::Yes, AdminClient.znodes, root)?.total_nodes;
            // Do not count the znodes that even an empty tree has, such as `/zookeeper`.
            old_znodes = old_znodes.saturating_sub(BUILT_IN.len() as u64);
            // The staged copy is reclaimed only after the new tree has been built from it.
            let copies = if old_znodes > 0 { 2 } else { 1 };
            let checked = self.check_fit(&batches, copies).await;
            checked.map_err(|failure| with_feature_level_hint(failure).hint("No znode was deleted or imported."))?;
        }

        let is_staged =
            self.send(Step::Begin(ZnodeImportBegin { replace })).await.map_err(with_feature_level_hint)?.staging;
        if old_znodes > 0 && !is_staged {
            warn(
                "the old znodes were deleted first; only a complete tree in a finalized cluster is kept until the end",
            );
        }

        self.upload(batches, finish.total, is_staged).await?;
        let finished = self.finish(Step::Finish(finish), (old_znodes + finish.total) / ZNODES_PER_RETRY).await;
        finished.map_err(|failure| failure.hint("The import may have finished. If not, run it again."))
    }

    async fn import_below(&mut self, tree: SourceTree, chroot: &str) -> Result<(), Failure> {
        let finish = ZnodeImportFinish { total: tree.nodes.len() as u64, zxid: tree.zxid };
        let batches = into_batches(tree.nodes.into_values());
        let explain = |failure: Failure, hint: &str| {
            if failure.is(Error::ZnodesExist) {
                return Failure::new(code::ERROR, format!("{chroot} already exists, or is below an ephemeral znode"))
                    .hint("Nothing was imported. Delete it, or choose another --chroot.");
            }
            failure.hint(hint)
        };
        // The staged copy and the subtree that is built from it exist at the same time.
        let copies = 2;
        self.check_fit(&batches, copies).await.map_err(with_feature_level_hint)?;

        let begun = self.send(Step::BeginSubtree(ZnodeImportBeginSubtree { chroot: chroot.to_owned() })).await;
        begun.map_err(|failure| explain(failure, "Nothing was imported. --chroot needs a finalized cluster."))?;
        let is_staged = true;
        self.upload(batches, finish.total, is_staged).await?;
        let finished = self.finish(Step::FinishSubtree(finish), finish.total / ZNODES_PER_RETRY).await;
        finished
            .map_err(|failure| explain(failure, "If the chroot exists, the import has finished. If not, run it again."))
    }

    async fn is_auth_off(&mut self) -> bool {
        rpc!(self.client, Repeat::Yes, AuthClient.auth_status, AuthStatusRequest {}).is_ok_and(|status| !status.enabled)
    }

    async fn upload(&mut self, batches: Vec<ZnodeImportBatch>, total: u64, is_staged: bool) -> Result<(), Failure> {
        let mut progress = Progress::new();
        let sent = self.send_batches(batches, total, &mut progress).await;
        sent.map_err(|failure| {
            let state = if is_staged { "The old tree is unchanged" } else { "ZooKeeper clients cannot connect" };
            failure.hint(format!(
                "{state}. Run the import again, or discard it with `conclavectl zookeeper import --abort`."
            ))
        })
    }

    async fn finish(&mut self, step: Step, mut retries: u64) -> Result<(), Failure> {
        loop {
            match self.send(step.clone()).await {
                Err(failure) if failure.is_retryable && retries > 0 => retries -= 1,
                outcome => return outcome.map(drop),
            }
        }
    }

    /// Discards an unfinished import. The `Abort` step handles only a staged one, and is rejected as invalid otherwise.
    async fn abort(&mut self) -> Result<(), Failure> {
        match self.send(Step::Abort(ZnodeImportAbort {})).await {
            Err(failure) if failure.is(Error::ZnodeImportInvalid) => {}
            outcome => return outcome.map(drop),
        }

        // An import may instead be building the tree in place. A new import supersedes it, so import an empty tree.
        // Without `replace`, the cluster refuses that if it holds a complete tree.
        let replace = false;
        match self.import(SourceTree::default(), replace).await {
            Err(failure) if failure.is(Error::ZnodesExist) => {
                Err(Failure::new(code::ERROR, "no import is unfinished, and the cluster already holds znodes"))
            }
            outcome => outcome,
        }
    }

    /// Fails if the cluster would reject a batch, or lacks the space to store all batches `copies` times.
    /// Changes no znode.
    async fn check_fit(&mut self, batches: &[ZnodeImportBatch], copies: u64) -> Result<(), Failure> {
        let Some(largest) = batches.iter().max_by_key(|batch| batch.encoded_len()) else { return Ok(()) };
        let cost = |batch: &ZnodeImportBatch| (batch.encoded_len() + batch.nodes.len() * NODE_OVERHEAD_BYTES) as u64;
        let needed = copies * batches.iter().map(cost).sum::<u64>();
        let status = rpc!(self.client, Repeat::Yes, MaintenanceClient.status, StatusRequest {})?;
        // The old tree's space does not count as free, because it is reclaimed only later.
        let free = u64::try_from(status.db_size_quota.saturating_sub(status.db_size)).unwrap_or(0);
        if status.db_size_quota > 0 && needed >= free {
            let text = format!("the tree needs {}, but the storage quota leaves {}", humanize(needed), humanize(free));
            return Err(Failure::new(code::ERROR, text).hint("Raise the storage quota of the members."));
        }

        // Try the largest batch. The cluster checks size limits and alarms first, and only then rejects the batch as
        // superseded, because this import has not begun.
        match self.send(Step::Batch(largest.clone())).await {
            Err(failure) if failure.is(Error::ZnodeImportSuperseded) => Ok(()),
            other => other.map(drop),
        }
    }

    async fn send_batches(
        &mut self,
        batches: Vec<ZnodeImportBatch>,
        total: u64,
        progress: &mut Progress,
    ) -> Result<(), Failure> {
        for batch in batches {
            progress.report(|| format!("{} of {total} znodes", batch.offset));
            self.send(Step::Batch(batch)).await?;
        }
        Ok(())
    }
}

fn into_batches(records: impl ExactSizeIterator<Item = Record>) -> Vec<ZnodeImportBatch> {
    let total = records.len();
    let mut rest = records.peekable();
    let mut batches = Vec::new();
    while rest.peek().is_some() {
        let offset = (total - rest.len()) as u64;
        batches.push(ZnodeImportBatch { offset, nodes: next_batch(&mut rest) });
    }
    batches
}

fn next_batch(records: &mut Peekable<impl Iterator<Item = Record>>) -> Vec<Record> {
    let mut batch = Vec::new();
    let mut bytes = 0;
    while let Some(record) = records.next_if(|record| batch.is_empty() || bytes + record.encoded_len() <= BATCH_BYTES) {
        bytes += record.encoded_len();
        batch.push(record);
    }
    batch
}
