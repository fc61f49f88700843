//! Exports a view of the store as an etcd snapshot, for `etcdctl snapshot save`.
//!
//! The snapshot is a bbolt file, whose first page must state the file's length. An export therefore has two steps:
//! a [`Measurement`] reads the view to compute that length, and [`Export::write`] streams the file.
//!
//! etcd keeps all versions of all keys in one bucket, ordered by revision. Conclave stores only the changes after the
//! compacted revision in that order. The older versions that survived the compaction are stored by key, so they pass
//! through a [`Sorter`] and are written first. They are called the *survivors* here.
//!
//! The file has no storage version, as in etcd 3.5. All later versions accept such a file.

use std::{
    convert::Infallible,
    io::{self, Write},
    ops::ControlFlow,
    path::{Path, PathBuf},
    sync::{
        Mutex,
        atomic::{AtomicI64, Ordering},
    },
};

use conclave_storage::{
    engine::View,
    sync::lock,
    types::{Revision, Sub},
};
use conclave_wire::{
    authpb,
    conclave::raft::v1::{QuotaSet, StorageQuotaSet},
    etcdserverpb::AlarmMember,
};
use prost::Message as _;
use ring::digest::{Context, SHA256};

use super::{
    bolt::{Size, Writer},
    schema::{self, encode_position},
    sorter::{Rank, Sorter, Workspace},
    znodes,
};
use crate::{
    alarm, auth, lease, members,
    mvcc::{self, Exported, Kind, Position},
    quotas,
    state::Point,
    table::Table,
    version,
};

/// Memory for sorting records by revision.
const SORT_MEMORY_BYTES: usize = 32 << 20;
/// Sorting leaves at least this much disk space free, to stay well clear of the low-space threshold.
const RESERVED_DISK_BYTES: u64 = 1 << 30;
/// etcd's key for a version: 8 bytes of revision, `_`, 8 bytes of sub-revision, and for a deletion a marker byte.
const MAX_REVISION_KEY_BYTES: usize = 18;
/// The history is measured in this many ranges of revisions, so that two threads get similar shares.
const HISTORY_PARTS: i64 = 16;

type Records = Vec<(Vec<u8>, Vec<u8>)>;
/// A bucket's name, and the function that returns its records.
type Bucket = (&'static [u8], fn(&Export) -> Records);

/// Returns the buckets that are built in memory. Their size is bounded by `--max-leases` and by administrative actions.
fn small_buckets() -> impl Iterator<Item = Bucket> {
    Table::ALL.iter().flat_map(|table| small_buckets_of(*table)).copied()
}

fn small_buckets_of(table: Table) -> &'static [Bucket] {
    match table {
        Table::Position => &[(schema::META, Export::meta)],
        Table::Leases => &[(schema::LEASE, Export::leases)],
        Table::Alarms => &[(schema::ALARM, Export::alarms)],
        Table::AgreedVersions => &[(schema::CLUSTER, Export::feature_level)],
        Table::Members => &[(schema::MEMBERS, Export::members), (schema::REMOVED, Export::removed)],
        Table::AuthStatus => &[(schema::AUTH, Export::auth)],
        Table::Users => &[(schema::USERS, Export::users)],
        Table::Roles => &[(schema::ROLES, Export::roles)],
        Table::DeletedUsers => &[(schema::DELETED_USERS, Export::deleted_users)],
        Table::PrefixQuotas => &[(schema::QUOTAS, Export::quotas)],
        Table::StorageQuota => &[(schema::STORAGE_QUOTA, Export::storage_quota)],
        // These can exceed memory, so `Export::write` streams them.
        Table::Keys | Table::History | Table::Znodes => &[],
        // etcd's format has no equivalent, and a new cluster works without them.
        Table::ResumePoint | Table::PendingBump | Table::MemberVersions | Table::Outcomes => &[],
    }
}

/// A measured state, ready to be written.
pub struct Export {
    view: View,
    point: Point,
    bytes: u64,
    /// `None` before the survivors are measured and after they are written.
    survivors: Option<Sorter>,
    /// Whether no record has the current revision, as between a restore and the first write. etcdutl takes a file's
    /// revision from its last record, so the file then ends with an empty record, as after etcdutl's own restore.
    needs_placeholder: bool,
}

/// One pass over the whole view, which computes the file's length. Several threads may share the work.
pub struct Measurement {
    export: Export,
    temp_dir: PathBuf,
    /// Part 0 is everything but the history.
    next_part: AtomicI64,
    totals: Mutex<Totals>,
}

#[derive(Default)]
struct Totals {
    key_bucket: Size,
    last_revision: i64,
    other_buckets: Vec<Size>,
    survivors: Option<Sorter>,
}

impl Measurement {
    /// `point` is the view's position. The view's history must not be dropped while the export exists. A large state is
    /// sorted in a temporary file in `temp_dir`, if that has space.
    #[must_use]
    pub fn new(view: View, point: Point, temp_dir: &Path) -> Self {
        let export = Export { view, point, bytes: 0, survivors: None, needs_placeholder: false };
        Self { export, temp_dir: temp_dir.to_owned(), next_part: AtomicI64::new(0), totals: Mutex::default() }
    }

    /// Measures parts until none is left. `progress` receives the size of each key version and znode record.
    pub fn run(&self, progress: &mut dyn FnMut(usize)) {
        let mut key_bucket = Size::default();
        let mut last_revision = 0;
        loop {
            let part = self.next_part.fetch_add(1, Ordering::Relaxed);
            let mut count_record = |record: Exported<'_>| {
                last_revision = last_revision.max(record.revision.0);
                let len = record.encoded_len();
                key_bucket.add(MAX_REVISION_KEY_BYTES, len);
                progress(MAX_REVISION_KEY_BYTES + len);
            };
            match part {
                0 => {
                    self.sort_survivors(&mut count_record);
                    self.measure_other_buckets(progress);
                }
                1..=HISTORY_PARTS => mvcc::export_history(&self.export.view, self.history(part), &mut |record| {
                    count_record(record);
                    ControlFlow::Continue(())
                }),
                _ => break,
            }
        }

        let mut totals = lock(&self.totals);
        totals.key_bucket.merge(key_bucket);
        totals.last_revision = totals.last_revision.max(last_revision);
    }

    /// Returns a position whose history is that part of the view's.
    fn history(&self, part: i64) -> Position {
        let Position { revision, compacted } = self.export.position();
        let length = (revision.0 - compacted.0) / HISTORY_PARTS + 1;
        let end_of = |part: i64| Revision((compacted.0 + part * length).min(revision.0));
        Position { revision: end_of(part), compacted: end_of(part - 1) }
    }

    /// The pass that measures the survivors also feeds them to the sorter.
    fn sort_survivors(&self, visit: &mut dyn FnMut(Exported<'_>)) {
        let dir = self.temp_dir.clone();
        let space = Workspace { memory_bytes: SORT_MEMORY_BYTES, dir, reserved_disk_bytes: RESERVED_DISK_BYTES };
        let survivors = self.export.feed_survivors(Sorter::new(space, Rank::new()), visit);
        lock(&self.totals).survivors = Some(survivors);
    }

    fn measure_other_buckets(&self, progress: &mut dyn FnMut(usize)) {
        let mut sizes = vec![Size::default(); small_buckets().count()];
        for (size, (_, read_records)) in sizes.iter_mut().zip(small_buckets()) {
            read_records(&self.export).iter().for_each(|(key, value)| size.add(key.len(), value.len()));
        }

        if znodes::exist(&self.export.view) {
            let mut size = Size::default();
            let Ok(()) = znodes::export::<Infallible>(&self.export.view, |key, value| {
                size.add(key.len(), value.len());
                progress(key.len() + value.len());
                Ok(())
            });
            sizes.push(size);
        }
        lock(&self.totals).other_buckets = sizes;
    }

    /// Measures the parts that no thread has taken, and returns the export.
    #[must_use]
    pub fn finish(self) -> Export {
        self.run(&mut |_| {});
        let Totals { mut key_bucket, last_revision, other_buckets: mut sizes, survivors } =
            std::mem::take(&mut *lock(&self.totals));

        let needs_placeholder = Revision(last_revision).max(Revision::FIRST) < self.export.point.revision;
        if needs_placeholder {
            key_bucket.add(MAX_REVISION_KEY_BYTES, 0);
        }
        sizes.push(key_bucket);
        Export { bytes: Size::of_file(&sizes), survivors, needs_placeholder, ..self.export }
    }
}

impl Export {
    /// Returns the file's length, without its 32-byte digest.
    #[must_use]
    pub fn bytes(&self) -> u64 {
        self.bytes
    }

    /// Writes the file, flushes, and appends its SHA-256.
    ///
    /// # Errors
    /// Fails if writing to `out` or reading the temporary file fails.
    pub fn write(mut self, out: &mut dyn Write) -> io::Result<()> {
        let mut file = Writer::begin(HashingWriter { out, digest: Context::new(&SHA256) }, self.bytes)?;
        for (name, read_records) in small_buckets() {
            let mut records = read_records(&self);
            records.sort_unstable();
            records.iter().try_for_each(|(key, value)| file.add(key, value))?;
            file.close_bucket(name)?;
        }

        // etcd orders keys by revision. The survivors come first. The history follows, and needs no sorting.
        while let Some(sorter) = self.survivors.take() {
            // A sorter that lacked disk space yields only the lowest records, and needs another pass for the rest.
            let next_pass = sorter.finish(|rank, value| file.add(rank, value))?;
            self.survivors = next_pass.map(|sorter| self.feed_survivors(sorter, &mut |_| {}));
        }

        let mut written = Ok(());
        let (mut key, mut value) = (Vec::new(), Vec::new());
        mvcc::export_history(&self.view, self.position(), &mut |record| {
            key.clear();
            value.clear();
            record.encode_key(&mut key);
            record.encode(&self.view, &mut value);
            written = file.add(&key, &value);
            if written.is_ok() { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        });
        written?;
        if self.needs_placeholder {
            file.add(&encode_position(self.point.revision, Sub(0), Kind::Put), &[])?;
        }
        file.close_bucket(schema::KEY)?;

        if znodes::exist(&self.view) {
            znodes::export(&self.view, |key, value| file.add(&key, &value))?;
            file.close_bucket(schema::ZNODES)?;
        }

        let HashingWriter { out, digest } = file.finish()?;
        out.flush()?;
        out.write_all(digest.finish().as_ref())?;
        out.flush()
    }

    fn position(&self) -> Position {
        Position { revision: self.point.revision, compacted: self.point.compacted }
    }

    /// Passes the survivors to `sorter` and `visit`.
    fn feed_survivors(&self, mut sorter: Sorter, visit: &mut dyn FnMut(Exported<'_>)) -> Sorter {
        let mut buffer = Vec::new();
        mvcc::export_compacted(&self.view, self.position(), &mut |record| {
            visit(record);
            sorter.add(encode_position(record.revision, record.sub, record.kind()), || {
                buffer.clear();
                record.encode(&self.view, &mut buffer);
                &buffer
            });
        });
        sorter
    }

    fn meta(&self) -> Records {
        let Point { index, term, compacted, .. } = self.point;
        let numbers = [(schema::INDEX, index.0), (schema::TERM, term.0)];
        let mut records = numbers.map(|(key, number)| (key.to_vec(), number.to_be_bytes().to_vec())).to_vec();
        if compacted != Revision::NEVER {
            let position = || encode_position(compacted, Sub(0), Kind::Put);
            records.extend([schema::COMPACTED, schema::COMPACTING].map(|key| (key.to_vec(), position())));
        }
        records
    }

    /// Records the level, so that a restore neither finalizes an upgrade nor undoes a finalization.
    fn feature_level(&self) -> Records {
        match version::cluster(&self.view).level {
            // A store without the record has level 1.
            1 => Vec::new(),
            level => vec![(schema::FEATURE_LEVEL.to_vec(), u64::from(level).to_be_bytes().to_vec())],
        }
    }

    /// etcd's TTLs are whole seconds. They are rounded up, so that no lease is shortened.
    fn leases(&self) -> Records {
        let all = lease::all(&self.view).into_iter();
        all.map(|(id, grant)| schema::Lease { id: id.0, ttl: (grant.ttl_ms + 999) / 1_000 })
            .map(|lease| (lease.id.to_be_bytes().to_vec(), lease.encode_to_vec()))
            .collect()
    }

    /// etcd stores an alarm as a key with an empty value.
    fn alarms(&self) -> Records {
        let all = alarm::all(&self.view).into_iter();
        all.map(|active| (AlarmMember { member_id: active.member.0, alarm: active.kind.0 }.encode_to_vec(), Vec::new()))
            .collect()
    }

    fn members(&self) -> Records {
        let record = |members::Member { id, name, peer_urls, client_urls, learner, .. }| {
            let member = schema::Member { id: id.0, name, peer_urls, client_urls, learner };
            (format!("{:x}", id.0).into(), serde_json::to_vec(&member).expect("strings and numbers serialize to JSON"))
        };
        members::all(&self.view).into_iter().map(record).collect()
    }

    fn removed(&self) -> Records {
        members::removed(&self.view).iter().map(|id| (format!("{:x}", id.0).into(), "removed".into())).collect()
    }

    fn auth(&self) -> Records {
        let status = auth::status(&self.view);
        vec![
            (schema::AUTH_ENABLED.to_vec(), vec![status.enabled.into()]),
            (schema::AUTH_REVISION.to_vec(), status.revision.to_be_bytes().to_vec()),
        ]
    }

    fn users(&self) -> Records {
        let record = |name: String| {
            let auth::User { no_password, password_hash: password, roles, .. } = auth::user(&self.view, &name)?;
            let options = Some(authpb::UserAddOptions { no_password });
            Some((name.clone().into(), authpb::User { name: name.into(), password, roles, options }.encode_to_vec()))
        };
        auth::users(&self.view).into_iter().filter_map(record).collect()
    }

    fn roles(&self) -> Records {
        let record = |name: String| {
            let key_permission = auth::role(&self.view, &name)?;
            Some((name.clone().into(), authpb::Role { name: name.into(), key_permission }.encode_to_vec()))
        };
        auth::roles(&self.view).into_iter().filter_map(record).collect()
    }

    fn deleted_users(&self) -> Records {
        auth::deleted_users(&self.view).into_iter().map(|name| (name.into(), Vec::new())).collect()
    }

    fn storage_quota(&self) -> Records {
        let quota = quotas::storage::get(&self.view).into_iter();
        quota.map(|bytes| (b"quota".to_vec(), StorageQuotaSet { bytes: bytes.get() }.encode_to_vec())).collect()
    }

    fn quotas(&self) -> Records {
        let numbered = (0_u64..).zip(quotas::all(&self.view));
        numbered
            .map(|(number, (prefix, quota))| {
                let quotas::Limits { keys, bytes, writes } = quota.limits;
                (number.to_be_bytes().to_vec(), QuotaSet { prefix, keys, bytes, writes, remove: false }.encode_to_vec())
            })
            .collect()
    }
}

/// A writer that hashes the bytes passing through it.
struct HashingWriter<W> {
    out: W,
    digest: Context,
}

impl<W: Write> Write for HashingWriter<W> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.out.write(bytes).inspect(|taken| self.digest.update(&bytes[..*taken]))
    }

    fn flush(&mut self) -> io::Result<()> {
        self.out.flush()
    }
}
