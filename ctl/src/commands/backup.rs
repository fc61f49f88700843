//! `backup`: connects a member's snapshot stream to a backup location ([`conclave_backup`]).

use std::{
    fs::File,
    io::Write,
    path::Path,
    time::{Duration, Instant},
};

use chrono::Utc;
use conclave_backup::{
    Access, BackupUpload, Chains, Inventory, KeepReason, Keys, LIST_HINT, Location, Manifest, Name, Plan, Rules, Scope,
    Source, named, plan, read, read_increments, sweep,
};
use conclave_node::maintenance::backup::LINEAGE_HEADER;
use conclave_offline::{census::Counts, restore::Until};
use conclave_wire::{
    conclave::admin::v1::admin_client::AdminClient,
    etcdserverpb::{self as pb, kv_client::KvClient},
};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tonic::Streaming;

use super::{Session, backup_list, backup_restore, backup_run, endpoint, rpc, serializable, snapshot::Part, stub};
use crate::{
    cli::{self, Backup, Globals},
    client::{Client, Deadline, Endpoint, Repeat},
    failure::{Failure, code},
    print::{Format, Progress, emit, humanize, quote, warn},
};

/// After a signal, a backup that is fully streamed gets this long to complete.
const STOP_GRACE: Duration = Duration::from_secs(10);
/// The default of `backup prune --cluster-id`. The operator sets it, because older images would reject the flag.
const PRUNE_CLUSTER_ID: &str = "CONCLAVE_PRUNE_CLUSTER_ID";

pub(super) async fn run(globals: &Globals, command: Backup) -> Result<(), Failure> {
    match command {
        Backup::Create { args, to, taken, manifest } => {
            no_more("create", &args)?;
            let location = open("create", "--to", &to.to, &to.store)?;
            let session = Session::new(globals)?;
            // Create the file first, so that a bad path cannot fail a backup that is already stored.
            let note = (!manifest.is_empty()).then(|| File::create(&manifest)).transpose()?;
            let created = create(&session, &location, &taken, None, &mut Stop::new()?).await?;
            if let Some(mut note) = note {
                note.write_all(&created.manifest.encode())?;
            }
            emit(created.text(&location).as_bytes())
        }
        Backup::Run { args, to, taken, schedule, keep } => {
            no_more("run", &args)?;
            let rules = rules(&keep)?;
            let location = open("run", "--to", &to.to, &to.store)?;
            backup_run::run(&Session::new(globals)?, &location, &taken, &schedule, rules).await
        }
        Backup::List { args, from } => {
            no_more("list", &args)?;
            let format = Format::parse(&globals.write_out)?;
            let location = open("list", "--from", &from.from, &from.store)?;
            backup_list::run(format, &Inventory::read(&location).await?)
        }
        Backup::Verify { args, from, all, test_restore_dir } => {
            let location = open("verify", "--from", &from.from, &from.store)?;
            verify(&location, &args, all, test_restore_dir.as_deref()).await
        }
        Backup::Fetch { args, from, allow_incomplete } => {
            let location = open("fetch", "--from", &from.from, &from.store)?;
            let (name, file) = match args.as_slice() {
                [file] => (None, file),
                [name, file] => (Some(name.as_str()), file),
                _ => return Err(Failure::bad_args("backup fetch expects [name] and <filename>")),
            };
            let manifest = to_fetch(&location, name, allow_incomplete).await?;
            fetch(&location, &manifest, Path::new(file)).await?;
            emit(format!("{} saved at {file}\n", manifest.name).as_bytes())
        }
        Backup::Restore { args, from, member, moment, once } => {
            let name = match args.as_slice() {
                [] => None,
                [name] => Some(name.as_str()),
                _ => return Err(Failure::bad_args("backup restore expects at most one name")),
            };
            let location = open("restore", "--from", &from.from, &from.store)?;
            backup_restore::run(globals, &location, (name, &moment), &member, once).await
        }
        Backup::Prune { args, from, keep, cluster_id, all_clusters, dry_run, verify } => {
            no_more("prune", &args)?;
            let rules = rules(&keep)?.ok_or_else(|| {
                Failure::bad_args("backup prune expects --keep-last, --keep-days or both")
                    .hint("Backups that neither rule keeps are deleted. Preview the result with --dry-run.")
            })?;
            let location = open("prune", "--from", &from.from, &from.store)?;
            prune(&location, rules, cluster_id, all_clusters, dry_run, verify).await
        }
    }
}

fn no_more(command: &str, args: &[String]) -> Result<(), Failure> {
    match args.first() {
        None => Ok(()),
        Some(word) => {
            Err(Failure::bad_args(format!("backup {command} takes no argument, and got {}", quote(word.as_bytes()))))
        }
    }
}

/// Returns `None` if no retention rule was given.
fn rules(keep: &cli::Keep) -> Result<Option<Rules>, Failure> {
    let bad = |flag: &str| Failure::bad_args(format!("{flag} is negative or too large"));
    let last = usize::try_from(keep.keep_last).map_err(|_| bad("--keep-last"))?;
    let days = u32::try_from(keep.keep_days).map_err(|_| bad("--keep-days"))?;
    Ok((last > 0 || days > 0).then_some(Rules { last, days }))
}

fn open(command: &str, flag: &str, url: &str, store: &cli::Store) -> Result<Location, Failure> {
    if url.is_empty() {
        return Err(Failure::bad_args(format!("backup {command} expects {flag}"))
            .hint("Use file:///directory, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix."));
    }
    let access = Access {
        endpoint: store.store_endpoint.clone(),
        cacert: store.store_cacert.clone(),
        skip_tls_verify: store.store_insecure_skip_tls_verify,
    };
    let mut location = Location::open(url, &access)?;
    location.keys = store.encryption_key_file.as_deref().map(Keys::read).transpose()?.unwrap_or_default();
    if location.is_dir() {
        // Keep backups private: they contain every key and value.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    }
    Ok(location)
}

/// Listens for SIGINT and SIGTERM, which abort a backup cleanly.
pub(super) struct Stop {
    int: Signal,
    term: Signal,
    called: bool,
}

impl Stop {
    pub(super) fn new() -> Result<Self, Failure> {
        let listen = |kind| {
            signal(kind).map_err(|error| Failure::new(code::ERROR, format!("cannot listen for signals: {error}")))
        };
        Ok(Self { int: listen(SignalKind::interrupt())?, term: listen(SignalKind::terminate())?, called: false })
    }

    pub(super) async fn called(&mut self) {
        tokio::select! {
            _ = self.int.recv() => {}
            _ = self.term.recv() => {}
        }
        self.called = true;
    }

    pub(super) fn was_called(&self) -> bool {
        self.called
    }
}

/// A completed backup.
pub(super) struct CompletedBackup {
    pub(super) manifest: Manifest,
    pub(super) elapsed: Duration,
    endpoint: String,
}

impl CompletedBackup {
    pub(super) fn text(&self, location: &Location) -> String {
        let Manifest { name, revision, index, keys, archive, .. } = &self.manifest;
        let counts = backup_list::counts_text(&self.manifest);
        let (size, seconds) = (humanize(archive.bytes), self.elapsed.as_secs_f64());
        format!(
            "Backup {name} stored in {}: revision {revision}, {keys} keys, {counts}, index {index}, {size}, \
             by {} in {seconds:.1} s\n",
            location.display(),
            self.endpoint
        )
    }
}

/// Takes one backup atomically.
pub(super) async fn create(
    session: &Session,
    location: &Location,
    taken: &cli::SnapshotArgs,
    chain: Option<String>,
    stop: &mut Stop,
) -> Result<CompletedBackup, Failure> {
    let stale = serializable(&taken.consistency)?;
    let started = Instant::now();
    let mut stream = tokio::select! {
        stream = open_snapshot_stream(session, stale) => stream?,
        () = stop.called() => return Err(interrupted()),
    };
    let mut upload = BackupUpload::new(location, Source { chain, ..stream.source.clone() }, Utc::now(), rand::random());
    let mut progress = Progress::new();
    let passed = tokio::select! {
        passed = pass(&mut stream, &mut upload, &mut progress) => passed,
        () = stop.called() => Err(interrupted()),
    };
    progress.end();
    if let Err(failure) = passed {
        upload.abort().await;
        return Err(failure);
    }
    let grace = async {
        stop.called().await;
        tokio::time::sleep(STOP_GRACE).await;
    };
    let manifest = tokio::select! {
        manifest = upload.finish(taken.verify) => manifest?,
        () = grace => return Err(interrupted()),
    };
    Ok(CompletedBackup { manifest, elapsed: started.elapsed(), endpoint: stream.endpoint })
}

fn interrupted() -> Failure {
    Failure::new(code::INTERRUPTED, "interrupted before the backup was complete")
}

/// A member's snapshot stream.
struct Stream {
    endpoint: String,
    source: Source,
    first: Option<pb::SnapshotResponse>,
    rest: Streaming<pb::SnapshotResponse>,
    /// Keeps the connection open.
    _client: Client,
}

async fn pass(stream: &mut Stream, upload: &mut BackupUpload, progress: &mut Progress) -> Result<(), Failure> {
    loop {
        let part = match stream.first.take() {
            Some(part) => Some(part),
            None => stream.rest.message().await.map_err(|status| {
                let reason = crate::client::status_text(&status);
                Failure::new(code::INTERRUPTED, format!("{} stopped streaming: {reason}", stream.endpoint))
                    .hint("No backup was created. Retry, or choose another member with --endpoints.")
            })?,
        };
        let Some(part) = part else { return Ok(()) };
        upload.push(part.blob).await?;
        progress.show(upload.bytes(), part.remaining_bytes);
    }
}

/// Opens a snapshot stream on the best available member.
async fn open_snapshot_stream(session: &Session, stale: bool) -> Result<Stream, Failure> {
    let targets = in_order(session).await;
    let mut failure = None;
    for target in targets {
        match open_stream(session, target, stale).await {
            Ok(stream) => return Ok(stream),
            Err(found) => failure = Some(found),
        }
    }
    let failure = failure.unwrap_or_else(|| Failure::new(code::BAD_CONNECTION, "etcdclient: no available endpoints"));
    Err(if failure.text().contains("code = Unimplemented") {
        failure.hint("Backups need a Conclave member. For etcd, use `conclavectl snapshot save FILE`.")
    } else if stale {
        failure
    } else {
        failure.hint("If the cluster has no quorum, --consistency=s backs up one member's possibly stale state.")
    })
}

/// Orders --endpoints: followers (most up to date first), the leader, learners, then unresponsive members, for their
/// errors.
async fn in_order(session: &Session) -> Vec<Endpoint> {
    let targets = session.config.targets.clone();
    if targets.len() < 2 {
        return targets;
    }
    let tasks: Vec<_> = targets
        .into_iter()
        .map(|target| {
            let mut client = endpoint::member_client(session, target.clone());
            tokio::task::spawn_local(async move {
                let deadline = client.deadline();
                (target, endpoint::status(&mut client, deadline).await.ok())
            })
        })
        .collect();
    let mut ranked = Vec::new();
    for task in tasks {
        let (target, status) = task.await.expect("the task neither panics nor is aborted");
        let rank = status.map_or((3, 0), |status| {
            let is_leader = status.header.unwrap_or_default().member_id == status.leader;
            let class = if status.is_learner { 2 } else { u8::from(is_leader) };
            (class, u64::MAX - status.raft_applied_index)
        });
        ranked.push((rank, target));
    }
    ranked.sort_by_key(|(rank, _)| *rank);
    ranked.into_iter().map(|(_, target)| target).collect()
}

async fn open_stream(session: &Session, target: Endpoint, stale: bool) -> Result<Stream, Failure> {
    let mut client = endpoint::member_client(session, target);
    let endpoint = client.endpoint().to_owned();
    let deadline = client.deadline();
    let failed = |failure: Failure| failure.within(code::INTERRUPTED, |text| format!("{endpoint}: {text}"));
    client.connected(deadline).await.map_err(|fault| failed(fault.failure(code::INTERRUPTED)))?;
    let mut min = 0;
    if !stale {
        // After a linearizable read, this member has every previously acknowledged write.
        let request = pb::RangeRequest { key: "health".into(), ..Default::default() };
        match rpc!(client, by deadline, Repeat::Yes, KvClient.range, request) {
            Ok(reply) => min = reply.header.unwrap_or_default().revision,
            Err(fault) if fault.text() == "etcdserver: permission denied" => {}
            Err(fault) => return Err(failed(fault.failure(code::INTERRUPTED))),
        }
    }
    let limit = client.config.max_recv;
    let requested = client.call(Repeat::Yes, Deadline::NEVER, pb::SnapshotRequest {}, async |channel, request| {
        let response = stub!(AdminClient, channel, limit).archive(request).await?;
        let lineage = response.metadata().get(LINEAGE_HEADER).and_then(|value| value.to_str().ok());
        let lineage: Vec<_> = lineage.unwrap_or_default().split_terminator(',').map(str::to_owned).collect();
        Ok(response.map(|stream| (stream, lineage)))
    });
    let (mut rest, lineage) = requested.await.map_err(|fault| failed(fault.failure(code::INTERRUPTED)))?;
    let rejected = |reason: String| failed(Failure::new(code::INTERRUPTED, reason));
    let first = match deadline.limit(rest.message()).await {
        Some(Ok(Some(first))) => first,
        Some(Ok(None)) => return Err(rejected("the snapshot stream was empty".to_owned())),
        Some(Err(status)) => return Err(rejected(crate::client::status_text(&status))),
        None => return Err(rejected("timed out waiting for the snapshot".to_owned())),
    };
    let header = first.header.unwrap_or_default();
    if header.revision < min {
        return Err(rejected(format!("it has revision {}, but {min} was acknowledged", header.revision)));
    }
    let source = Source {
        cluster: header.cluster_id,
        member: header.member_id,
        revision: header.revision,
        server_version: first.version.clone(),
        estimate: first.remaining_bytes.saturating_add(first.blob.len() as u64),
        chain: None,
        lineage,
        serializable: stale,
    };
    Ok(Stream { endpoint, source, first: Some(first), rest, _client: client })
}

/// The named backup, or the newest full backup.
async fn to_fetch(location: &Location, name: Option<&str>, allow_incomplete: bool) -> Result<Manifest, Failure> {
    if let Some(name) = name {
        return by_name(location, name).await;
    }
    let inventory = Inventory::read_for_restore(location).await?;
    let selection = inventory.select(Until::End)?;
    selection.confirm(allow_incomplete)?.iter().for_each(warn);
    let (newest, end) = (selection.history.newest(), selection.base.end());
    if end.index > newest.index {
        warn(format_args!(
            "this full backup ends at index {}; `backup restore` also applies the increments up to {end}",
            newest.index
        ));
    }
    Ok(newest.clone())
}

pub(super) async fn by_name(location: &Location, text: &str) -> Result<Manifest, Failure> {
    let text = text.trim_end_matches(".json").trim_end_matches(".archive");
    let missing = || {
        Failure::new(code::ERROR, format!("{} holds no backup {}", location.display(), quote(text.as_bytes())))
            .hint(LIST_HINT)
    };
    let name = Name::parse(text).ok_or_else(missing)?;
    let state = named(location, &name).await?.ok_or_else(missing)?;
    state.map_err(|reason| Failure::new(code::ERROR, format!("{name} in {}: {reason}", location.display())))
}

/// Reads and verifies a whole backup.
async fn verify_backup(location: &Location, manifest: &Manifest) -> Result<Counts, Failure> {
    let (mut progress, total) = (Progress::new(), manifest.archive.bytes);
    let done = read(location, manifest, |_, remaining| {
        progress.show(total - remaining, remaining);
        Ok(())
    })
    .await;
    progress.end();
    done
}

async fn verify(
    location: &Location,
    args: &[String],
    all: bool,
    test_restore_dir: Option<&Path>,
) -> Result<(), Failure> {
    match (args, all) {
        ([], false) => {
            let inventory = Inventory::read_for_restore(location).await?;
            let selection = inventory.select(Until::End)?;
            // The backups that `restore` and `fetch` would use.
            let mut manifests = vec![selection.base.backup.clone(), selection.history.newest().clone()];
            manifests.dedup();
            verify_all(location, &manifests, 0, test_restore_dir).await?;
            selection.confirm(false)?.iter().for_each(warn);
            Ok(())
        }
        ([name], false) => verify_all(location, &[by_name(location, name).await?], 0, test_restore_dir).await,
        ([], true) => {
            let inventory = Inventory::read(location).await?;
            let mut bad = 0;
            for entry in &inventory.catalog.backups {
                if let Err(reason) = &entry.state {
                    eprintln!("Error: {} in {}: {reason}", entry.name, location.display());
                    bad += 1;
                }
            }
            let good: Vec<_> = inventory.bases().map(|base| base.backup.clone()).collect();
            verify_all(location, &good, bad, test_restore_dir).await
        }
        _ => Err(Failure::bad_args("backup verify expects at most one name, or --all")),
    }
}

/// Verifies a backup and its increments up to index `next`, where the next verified backup starts.
async fn verify_one(location: &Location, chains: &Chains, manifest: &Manifest, next: u64) -> Result<String, Failure> {
    let counts = verify_backup(location, manifest).await?;
    let Manifest { name, revision, index, cluster, keys, archive, .. } = manifest;
    let mut text = format!(
        "{name} is sound: revision {revision} of cluster {cluster}, {keys} keys, {counts}, index {index}, {}",
        humanize(archive.bytes)
    );
    let increments = chains.leading(manifest, Until::End)?;
    let increments = &increments[..increments.len().min(increments.partition_point(|one| one.last < next) + 1)];
    read_increments(location, manifest, increments, |_| Ok::<_, Failure>(())).await?;
    text.extend(
        increments
            .last()
            .map(|end| format!("; so are its increments up to revision {}, index {}", end.revision, end.last)),
    );
    Ok(text)
}

async fn verify_all(
    location: &Location,
    manifests: &[Manifest],
    mut bad: usize,
    test_restore_dir: Option<&Path>,
) -> Result<(), Failure> {
    let chains = Chains::list(location).await?;
    for (at, manifest) in manifests.iter().enumerate() {
        let next = manifests[at + 1..].iter().find(|next| next.chain == manifest.chain);
        let verified = match test_restore_dir {
            Some(dir) => backup_restore::test_restore(location, manifest, dir).await,
            None => verify_one(location, &chains, manifest, next.map_or(u64::MAX, |next| next.index)).await,
        };
        match verified {
            Ok(text) => emit((text + "\n").as_bytes())?,
            Err(failure) if manifests.len() == 1 && bad == 0 => return Err(failure),
            Err(failure) => {
                eprint!("{failure}");
                bad += 1;
            }
        }
    }
    if bad > 0 {
        return Err(Failure::new(code::ERROR, format!("{bad} backups failed verification")));
    }
    Ok(())
}

/// Downloads a backup. The file gets its final name only once verified and synced.
pub(super) async fn fetch(location: &Location, manifest: &Manifest, file: &Path) -> Result<(), Failure> {
    let to_failure = |error| Failure::new(code::ERROR, format!("cannot write {}: {error}", file.display()));
    if file.symlink_metadata().is_ok() {
        return Err(Failure::new(code::ERROR, format!("{} exists", file.display())).hint("Choose another file name."));
    }
    let mut part = Part::begin(file)?;
    let (mut progress, total) = (Progress::new(), manifest.archive.bytes);
    let got = read(location, manifest, |bytes, remaining| {
        progress.show(total - remaining, remaining);
        part.file.write_all(bytes).map_err(to_failure)
    })
    .await;
    progress.end();
    got?;
    part.finish()
}

fn cluster_id_from_environment() -> Result<Option<String>, Failure> {
    let Some(value) = std::env::var_os(PRUNE_CLUSTER_ID).filter(|value| !value.is_empty()) else { return Ok(None) };
    let id = u64::from_str_radix(&value.to_string_lossy(), 16)
        .map_err(|_| Failure::bad_args(format!("{PRUNE_CLUSTER_ID} must be up to 16 hexadecimal digits")))?;
    Ok(Some(format!("{id:016x}")))
}

async fn prune(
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
        (None, false) => Scope::Current,
    };
    let plan = decide(location, rules, scope, verify).await?;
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

/// Plans a prune. With `verify`, first reads everything that the latest point of each history depends on.
pub(super) async fn decide(location: &Location, rules: Rules, scope: Scope<'_>, verify: bool) -> Result<Plan, Failure> {
    let inventory = Inventory::read(location).await?;
    if let Scope::Cluster(id) = scope
        && inventory.bases().all(|base| base.backup.cluster != id)
    {
        return Err(Failure::new(code::ERROR, format!("{} holds no backup of cluster {id}", location.display()))
            .hint(LIST_HINT));
    }
    let plan = plan(&inventory, rules, scope, Utc::now());
    if verify && !plan.delete.is_empty() {
        let essential =
            plan.keep.iter().filter(|(_, reason)| matches!(reason, KeepReason::Newest | KeepReason::ChainBase));
        let essential: Vec<_> = essential.map(|(name, _)| name.to_string()).collect();
        for base in inventory.bases().filter(|base| essential.contains(&base.backup.name)) {
            let verified = verify_one(location, &inventory.chains, &base.backup, u64::MAX).await;
            verified.map_err(|failure| failure.hint("Nothing was deleted."))?;
        }
    }
    Ok(plan)
}
