//! Lets a restarted container prove that its previous `lock` command is dead, so that the lock passes on at once.
//!
//! The cluster cannot tell a dead holder from a silent one, but the holder's kernel can. A holder keeps `flock` on a
//! file in `/dev/shm`, which outlasts a container's restart in its Pod. The file names the holder's key and session. If
//! the next command can lock that file, it revokes the session.
//!
//! Only the first process of a PID namespace takes part, because only its death makes the kernel kill all its work.
//! The kernel closes that process's descriptors *before* it kills the others, so the watchdog and the program inherit
//! a locked descriptor too. The watchdog keeps it even if the program closes its own.
//!
//! Nothing depends on a proof. After any error or doubt, the session expires as usual.

use std::{
    env,
    fs::{self, DirBuilder, File},
    io::{self, Read, Write},
    os::{
        fd::{AsRawFd, IntoRawFd},
        unix::fs::{DirBuilderExt, MetadataExt},
    },
    path::{Path, PathBuf},
    time::Duration,
};

use conclave_client::{Client, Error, Guard};
use conclave_supervisor::PROOF_FILE;
use conclave_wire::etcdserverpb::{RangeRequest, RangeResponse};
use rustix::{
    fs::{FlockOperation, FsWord, Mode, OFlags, flock, fstatfs, open},
    io::{FdFlags, fcntl_setfd},
    process::{geteuid, getpid},
};
use serde::{Deserialize, Serialize};
use tempfile::NamedTempFile;
use tokio::time::{sleep, timeout};

use super::{end_reason, run_marker, session::Holder};
use crate::print::notice;

/// A file system that other machines share may not share its locks, so only this kind counts.
const TMPFS_MAGIC: FsWord = 0x0102_1994;
const GROUP_AND_OTHER_PERMISSIONS: u32 = 0o077;
/// Each lock's name has one file. At this number, the files of dead holders are deleted.
const MAX_FILES: usize = 64;
const MAX_RECORD_BYTES: u64 = 64 << 10;
/// A runtime restarts a container only when all its processes are gone. A neighbour may start just as the watchdog
/// dies, while the kernel is still killing processes that have closed the descriptor.
const SETTLING_TIME: Duration = Duration::from_millis(100);
const REVOCATION_TIMEOUT: Duration = Duration::from_secs(2);

/// The content of a file.
#[derive(Deserialize, Serialize)]
struct Record {
    origin: Origin,
    cluster: u64,
    key: Vec<u8>,
    token: i64,
    session: i64,
    /// The key and the session of the latest record that a nested `service register` has noted.
    instance: Option<(Vec<u8>, i64)>,
}

/// Tells a file from its copies, which nobody has ever locked.
#[derive(Deserialize, PartialEq, Serialize)]
struct Origin {
    boot: String,
    device: u64,
    inode: u64,
}

impl Origin {
    fn of(file: &File) -> io::Result<Self> {
        let boot = fs::read_to_string("/proc/sys/kernel/random/boot_id")?;
        let metadata = file.metadata()?;
        Ok(Self { boot, device: metadata.dev(), inode: metadata.ino() })
    }
}

/// The place of one lock's file.
pub(crate) struct DeathProof {
    directory: File,
    /// The ID of the lock's run marker. As a hash of the namespace and the name, it also names the file.
    marker: i64,
}

impl DeathProof {
    /// Returns `None` unless this is a container's first process, and has a private directory in `/dev/shm`.
    pub(crate) fn open(holder: &Holder, name: &[u8]) -> Option<Self> {
        if !getpid().is_init() {
            return None;
        }

        let path = PathBuf::from(format!("/dev/shm/conclave-{}", geteuid().as_raw()));
        // It may exist already.
        let _ = DirBuilder::new().mode(0o700).create(&path);
        let directory = open_private(&path).ok()?;
        let is_usable = directory.metadata().ok()?.is_dir() && fstatfs(&directory).ok()?.f_type == TMPFS_MAGIC;

        let marker = run_marker::lease_id(&[&holder.session().key_prefix()[..], name].concat());
        is_usable.then_some(Self { directory, marker })
    }

    /// This path leads to the directory that was checked, even if another has taken its name since.
    fn directory_path(&self) -> PathBuf {
        PathBuf::from(format!("/proc/self/fd/{}", self.directory.as_raw_fd()))
    }

    fn file_path(&self) -> PathBuf {
        self.directory_path().join(format!("{:x}", self.marker))
    }

    /// Ends the session of the lock's holder, if the file proves that it is dead.
    pub(crate) async fn release_dead_holder(&self, client: &Client) {
        if let Some(record) = self.read_if_dead() {
            let _ = timeout(REVOCATION_TIMEOUT, self.revoke(client, record)).await;
        }
    }

    fn read_if_dead(&self) -> Option<Record> {
        let file = open_unlocked(&self.file_path()).ok()?;
        let mut text = Vec::new();
        (&file).take(MAX_RECORD_BYTES).read_to_end(&mut text).ok()?;

        let record: Record = serde_json::from_slice(&text).ok()?;
        (record.origin == Origin::of(&file).ok()?).then_some(record)
    }

    async fn revoke(&self, client: &Client, record: Record) -> Result<(), Error> {
        sleep(SETTLING_TIME).await;

        // If the dead command has lost its key, the marker may belong to a live holder.
        let found = client.range(RangeRequest { key: record.key.into(), ..Default::default() }).await?;
        let has_key = found.kvs.iter().any(|kv| kv.lease == record.session && kv.create_revision == record.token);
        if !has_key || cluster_of(&found) != record.cluster {
            return Ok(());
        }

        // Without a reason, a revocation from the holder's own address would read as a release.
        let reason = end_reason::killed("its container died");

        // The nested command may have other credentials. If this fails, its record expires.
        if let Some((key, session)) = record.instance
            && client.get(key).await.is_ok_and(|kv| kv.is_some_and(|kv| kv.lease == session))
        {
            let _ = client.revoke_lease_because(session, Some(&reason)).await;
        }

        // The marker goes first, because the next holder creates its own as soon as the session has ended.
        client.revoke_lease(self.marker).await?;
        client.revoke_lease_because(record.session, Some(&reason)).await?;
        notice("Released the lock of the previous command, whose container has died");
        Ok(())
    }

    /// Leaves the file for the next command, and keeps it locked until this process and its descendants have exited.
    /// `found` is a read of the guard's key. Returns a path by which the program can open the file.
    ///
    /// Call this only after the wait for the run marker. Until then, an earlier holder's program may still be running.
    pub(crate) fn record(&self, guard: &Guard, found: &RangeResponse) -> io::Result<PathBuf> {
        let session = found.kvs.first().ok_or(io::ErrorKind::NotFound)?.lease;
        self.prune_if_full()?;

        let mut file = NamedTempFile::new_in(self.directory_path())?;
        let origin = Origin::of(file.as_file())?;
        let record = Record {
            origin,
            cluster: cluster_of(found),
            key: guard.key().to_vec(),
            token: guard.token(),
            session,
            instance: None,
        };
        file.write_all(&serde_json::to_vec(&record)?)?;

        // The program gets a separate, read-only descriptor, so it can neither unlock nor change this process's.
        let inherited = open_private(file.path())?;
        flock(file.as_file(), FlockOperation::NonBlockingLockShared)?;
        flock(&inherited, FlockOperation::NonBlockingLockShared)?;
        fcntl_setfd(&inherited, FdFlags::empty())?;

        // The file gets its name only once it is locked. Its descriptors are never closed.
        let own = file.persist(self.file_path())?;
        let _ = own.into_raw_fd();
        Ok(PathBuf::from(format!("/proc/self/fd/{}", inherited.into_raw_fd())))
    }

    fn prune_if_full(&self) -> io::Result<()> {
        let list = || fs::read_dir(self.directory_path()).map(|entries| entries.take(MAX_FILES));
        if list()?.count() < MAX_FILES {
            return Ok(());
        }

        for path in list()?.flatten().map(|entry| entry.path()) {
            if open_unlocked(&path).is_ok() {
                fs::remove_file(path)?;
            }
        }
        if list()?.count() < MAX_FILES { Ok(()) } else { Err(io::ErrorKind::QuotaExceeded.into()) }
    }
}

/// Adds the record that a nested command has just written to its lock's file, so that a proof ends that too.
pub(crate) async fn note_instance(client: &Client, service: &str, address: &str) -> Option<()> {
    let path = env::var_os(PROOF_FILE)?;

    // Further processes at this address have keys that end in `#LEASE`. Only a single key is certain to be this one's.
    let key = format!("{service}/{address}");
    let request = RangeRequest { range_end: format!("{key}$").into(), key: key.into(), limit: 2, ..Default::default() };
    let found = timeout(REVOCATION_TIMEOUT, client.range(request)).await.ok()?.ok()?;
    let [own] = &found.kvs[..] else { return None };

    // The file must keep its inode and its locks. Half a record proves nothing.
    let mut record: Record = serde_json::from_slice(&fs::read(&path).ok()?).ok()?;
    record.instance = Some((own.key.to_vec(), own.lease));
    fs::write(path, serde_json::to_vec(&record).ok()?).ok()
}

fn cluster_of(response: &RangeResponse) -> u64 {
    response.header.as_ref().map_or(0, |header| header.cluster_id)
}

/// Opens a file or directory that only this user can access. Follows no link, and does not wait for a pipe's writer.
fn open_private(path: &Path) -> io::Result<File> {
    let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK | OFlags::CLOEXEC;
    let file = File::from(open(path, flags, Mode::empty())?);

    let metadata = file.metadata()?;
    let is_private = metadata.uid() == geteuid().as_raw() && metadata.mode() & GROUP_AND_OTHER_PERMISSIONS == 0;
    if is_private { Ok(file) } else { Err(io::ErrorKind::PermissionDenied.into()) }
}

/// Opens a private file, and fails if any process has it locked.
fn open_unlocked(path: &Path) -> io::Result<File> {
    let file = open_private(path)?;
    flock(&file, FlockOperation::NonBlockingLockExclusive)?;
    Ok(file)
}
