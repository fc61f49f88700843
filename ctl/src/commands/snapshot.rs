//! `snapshot`: saves a member's state to a file, and inspects such files.

use std::{
    fs::{self, File, OpenOptions},
    io::Write,
    num::NonZero,
    os::unix::fs::OpenOptionsExt,
    path::{Path, PathBuf},
};

use conclave_node::runtime::thread::lower_priority;
use conclave_offline::restore::SnapshotSummary;
use conclave_wire::{
    conclave::admin::v1::admin_client::AdminClient,
    etcdserverpb::{self as pb, kv_client::KvClient, maintenance_client::MaintenanceClient},
};
use ring::digest::{Context, SHA256};
use rustix::fs::{Advice, fadvise};
use tonic::Code;

use super::restore;
use crate::{
    arguments::serializable,
    cli::{Globals, Snapshot},
    client::{Client, Deadline, Fault, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    print::{Format, Progress, draw, emit, humanize},
};

/// The size of the digest at a file's end.
const DIGEST_BYTES: usize = 32;
/// The data before the digest is a multiple of this size.
const ALIGNMENT: u64 = 512;
/// Maximum unsynced bytes, so that members on the same disk do not stall on a large sync.
const SYNC_BYTES: usize = 8 << 20;

pub(super) async fn run(globals: &Globals, command: Snapshot) -> Result<(), Failure> {
    match command {
        Snapshot::Save { args, archive, consistency } => {
            let [path] = args.as_slice() else {
                return Err(Failure::bad_args("snapshot save expects one argument <filename>"));
            };
            save(globals, path, archive, serializable(&consistency)?).await
        }
        Snapshot::Status { args } => show(globals, &args, false),
        Snapshot::Verify { args } => show(globals, &args, true),
        Snapshot::Restore(args) => restore::run(globals, &args),
    }
}

fn failed(text: String) -> Failure {
    Failure::new(code::INTERRUPTED, text)
}

/// `FILE.part`, renamed once complete and synced, and deleted otherwise.
pub(super) struct AtomicFile<'p> {
    pub(super) file: File,
    part: PathBuf,
    path: &'p Path,
}

impl<'p> AtomicFile<'p> {
    pub(super) fn begin(path: &'p Path) -> Result<Self, Failure> {
        let part = PathBuf::from(format!("{}.part", path.display()));
        let open = OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(&part);
        let file = open.map_err(|error| failed(format!("could not open {} ({error})", part.display())))?;
        Ok(Self { file, part, path })
    }

    pub(super) fn finish(self) -> Result<(), Failure> {
        let Self { file, part, path } = &self;
        file.sync_all().map_err(|error| failed(format!("could not fsync snapshot: {error}")))?;
        fs::rename(part, path)
            .map_err(|error| failed(format!("could not rename {} to {} ({error})", part.display(), path.display())))?;
        // Sync the directory, so that the rename survives a power loss.
        let dir = path.parent().filter(|dir| !dir.as_os_str().is_empty()).unwrap_or(Path::new("."));
        let synced = File::open(dir).and_then(|dir| dir.sync_all());
        synced.map_err(|error| failed(format!("could not fsync {}: {error}", dir.display())))
    }
}

impl Drop for AtomicFile<'_> {
    fn drop(&mut self) {
        // After the rename in `finish`, there is nothing to remove.
        let _ = fs::remove_file(&self.part);
    }
}

async fn save(globals: &Globals, path: &Path, as_archive: bool, allow_stale: bool) -> Result<(), Failure> {
    let invocation = Invocation::new(globals)?;
    if invocation.config.targets.len() != 1 {
        let endpoints: Vec<_> = invocation.config.targets.iter().map(|target| target.text.as_str()).collect();
        let endpoints = endpoints.join(" ");
        return Err(failed(format!("snapshot must be requested to one selected node, not multiple [{endpoints}]"))
            .hint("Pass one member in --endpoints, preferably a follower to avoid loading the leader."));
    }

    let mut part = AtomicFile::begin(path)?;
    // Yield the CPU: this often runs next to a member, and hashing uses a full core.
    lower_priority();
    let version = fetch(&invocation, as_archive, allow_stale, &mut part.file).await?;
    part.finish()?;

    let mut text = format!("Snapshot saved at {}\n", path.display());
    if !version.is_empty() {
        text += &format!("Server version {version}\n");
    }
    emit(text.as_bytes())
}

/// Waits until the member has every write that was acknowledged before. Returns their last revision. A snapshot needs
/// the root role, which also permits this read.
pub(super) async fn await_current(client: &mut Client, deadline: Deadline) -> Result<i64, Fault> {
    let read = pb::RangeRequest { key: "health".into(), count_only: true, ..Default::default() };
    let reply = rpc!(client, by deadline, Repeat::Yes, KvClient.range, read)?;
    Ok(reply.header.unwrap_or_default().revision)
}

/// Reports a failure of [`await_current`].
fn unconfirmed(fault: Fault) -> Failure {
    let rejections = [Code::PermissionDenied, Code::Unauthenticated, Code::InvalidArgument];
    let is_rejected =
        matches!(&fault, Fault::Status(status) | Fault::Login(status) if rejections.contains(&status.code()));
    let failure = fault.failure(code::INTERRUPTED);
    if is_rejected {
        return failure;
    }
    failure.hint("If the cluster has no quorum, --consistency=s saves the member's possibly stale state.")
}

/// Downloads the snapshot into `file`, checks its digest, and returns the server's version.
async fn fetch(
    invocation: &Invocation,
    as_archive: bool,
    allow_stale: bool,
    file: &mut File,
) -> Result<String, Failure> {
    let mut progress = Progress::begin("waiting for the snapshot");
    let mut client = invocation.client();
    // The command timeout covers connecting, but not the download.
    let deadline = client.deadline();
    client.connected(deadline).await.map_err(|fault| fault.failure(code::INTERRUPTED))?;
    let acknowledged_revision =
        if allow_stale { 0 } else { await_current(&mut client, deadline).await.map_err(unconfirmed)? };

    let chunks = if as_archive {
        rpc!(client, by Deadline::NEVER, Repeat::Yes, AdminClient.archive, pb::SnapshotRequest {})
    } else {
        rpc!(client, by Deadline::NEVER, Repeat::Yes, MaintenanceClient.snapshot, pb::SnapshotRequest {})
    };
    let mut chunks = chunks.map_err(|fault| fault.failure(code::INTERRUPTED))?;

    let mut writer = HashingWriter::new(file);
    let mut version = String::new();
    loop {
        let chunk = chunks.message().await.map_err(|status| {
            failed(format!("could not write snapshot: {}", crate::client::status_text(&status))).caused_by(&status)
        })?;
        let Some(chunk) = chunk else { break };
        // Behind a load balancer, a new connection may have reached another member.
        if let Some(header) = chunk.header.filter(|header| header.revision < acknowledged_revision) {
            let revision = header.revision;
            return Err(failed(format!(
                "the snapshot has revision {revision}, but {acknowledged_revision} was acknowledged"
            )));
        }
        if version.is_empty() {
            version = chunk.version;
        }
        writer.add(&chunk.blob)?;
        progress.show(writer.bytes, chunk.remaining_bytes);
    }
    writer.finish()?;
    Ok(version)
}

/// Writes a snapshot, hashing everything but the trailing digest.
struct HashingWriter<'a> {
    file: &'a mut File,
    digest: Context,
    /// The last bytes written, which are not hashed yet because they may be the digest.
    tail: Vec<u8>,
    bytes: u64,
    unsynced: usize,
}

impl<'a> HashingWriter<'a> {
    fn new(file: &'a mut File) -> Self {
        Self { file, digest: Context::new(&SHA256), tail: Vec::new(), bytes: 0, unsynced: 0 }
    }

    fn add(&mut self, blob: &[u8]) -> Result<(), Failure> {
        let to_failure = |error| failed(format!("could not write snapshot: {error}"));
        self.file.write_all(blob).map_err(to_failure)?;
        // This advice makes Linux start to write the pages, so that the sync finds little left to do.
        let _ = fadvise(&*self.file, self.bytes, NonZero::new(blob.len() as u64), Advice::DontNeed);
        self.bytes += blob.len() as u64;
        self.unsynced += blob.len();
        if self.unsynced >= SYNC_BYTES {
            self.file.sync_data().map_err(to_failure)?;
            // The synced pages can now be dropped. Reusing them halves the time to write, and spares the cache of a
            // member on this machine.
            let synced_bytes = self.unsynced as u64;
            let _ = fadvise(&*self.file, self.bytes - synced_bytes, NonZero::new(synced_bytes), Advice::DontNeed);
            self.unsynced = 0;
        }

        let ready = (self.tail.len() + blob.len()).saturating_sub(DIGEST_BYTES);
        let ready_in_tail = ready.min(self.tail.len());
        let (ready_in_blob, held_back) = blob.split_at(ready - ready_in_tail);
        self.digest.update(self.tail.drain(..ready_in_tail).as_slice());
        self.digest.update(ready_in_blob);
        self.tail.extend_from_slice(held_back);
        Ok(())
    }

    fn finish(self) -> Result<(), Failure> {
        if self.bytes % ALIGNMENT != DIGEST_BYTES as u64 {
            return Err(failed(format!("sha256 checksum not found [bytes: {}]", self.bytes)));
        }
        if self.digest.finish().as_ref() != self.tail.as_slice() {
            return Err(failed("the snapshot does not match its sha256 checksum".to_owned())
                .hint("It was corrupted in transit; try again."));
        }
        Ok(())
    }
}

/// Checks a whole file, and prints the report of `snapshot verify` or, without `verify`, that of `snapshot status`.
fn show(globals: &Globals, args: &[PathBuf], verify: bool) -> Result<(), Failure> {
    let [path] = args else {
        let name = if verify { "verify" } else { "status" };
        return Err(Failure::bad_args(format!("snapshot {name} requires exactly one argument")));
    };
    let skip_hash_check = false;
    let SnapshotSummary { meta, keys, counts, bytes, hash, version, .. } =
        restore::verify_file(path, skip_hash_check)?.held;
    let revision = meta.revision.0;
    let size = humanize(bytes);
    if verify {
        let index = meta.index.0;
        let term = meta.term.0;
        let path = path.display();
        // etcd's format does not record the cluster ID.
        let origin = if meta.cluster.0 == 0 {
            "in etcd's format".to_owned()
        } else {
            format!("of cluster {:x}", meta.cluster.0)
        };
        return emit(
            format!("{path} is sound: revision {revision} {origin}, entry {index} of term {term}, {keys} keys, {counts}, {size}\n")
                .as_bytes(),
        );
    }

    let row = vec![format!("{hash:x}"), revision.to_string(), keys.to_string(), size, version.clone()];
    let text = match Format::parse(&globals.write_out)? {
        Format::Simple => row.join(", ") + "\n",
        Format::Fields => {
            format!(
                "\"Hash\" : {hash}\n\"Revision\" : {revision}\n\"Keys\" : {keys}\n\"Size\" : {bytes}\n\"Version\" : {version}\n"
            )
        }
        Format::Json => {
            format!(
                "{{\"hash\":{hash},\"revision\":{revision},\"totalKey\":{keys},\"totalSize\":{bytes},\"version\":{version:?}}}\n"
            )
        }
        Format::Table => draw(&["HASH", "REVISION", "TOTAL KEYS", "TOTAL SIZE", "VERSION"], &[row]),
        Format::Protobuf => return Err(Format::Protobuf.not_supported()),
    };
    emit(text.as_bytes())
}
