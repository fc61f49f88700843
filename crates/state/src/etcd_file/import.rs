//! Validates an etcd database.
//!
//! A restore or migration uses an [`EtcdFile`] in three steps:
//!
//! 1. [`EtcdFile::open`] reads the applied index and other metadata.
//! 2. [`EtcdFile::digest`] verifies the file's SHA-256, and [`EtcdFile::check`] decodes every record. They write
//!    nothing, so that an invalid file is rejected before loading.
//! 3. [`EtcdFile::load`] reads the records again, and writes them to the store.

use std::collections::BTreeSet;

use bytes::Bytes;
use conclave_storage::types::{LeaseId, LogIndex, MemberId, Revision, Sub, Term};
use conclave_wire::{
    authpb::{self, Permission, permission::Type},
    conclave::raft::v1::{QuotaSet, StorageQuotaSet},
    etcdserverpb::AlarmMember,
    mvccpb::KeyValue,
};
use prost::Message as _;
use ring::digest::{Context, SHA256};

use super::{
    InvalidFile, ReadAt,
    bolt::Reader,
    key_map::KeyMap,
    schema::{self, LARGEST, decode_number, decode_position},
    znodes,
};
use crate::{
    alarm::{self, Alarm},
    auth, lease,
    members::Member,
    mvcc::{Change, Kind},
    state::{LEVEL, Point},
    table::Table,
};

/// The newest etcd version whose schema is known.
const NEWEST_ETCD_VERSION: (u32, u32) = (3, 7);
const DIGEST_BYTES: u64 = 32;
/// A database's length is a multiple of this, so a remainder of [`DIGEST_BYTES`] shows that a digest follows it.
const ALIGNMENT: u64 = 512;
/// Bytes per read while the digest is computed.
const CHUNK_BYTES: usize = 256 << 10;
/// Limits text from the file that may appear in an error message.
const MAX_QUOTED_BYTES: usize = 64;

/// Returns the buckets that are imported, in the order of `Table::ALL`.
pub(super) fn buckets() -> impl Iterator<Item = &'static [u8]> {
    Table::ALL.iter().copied().filter_map(bucket_of)
}

/// Returns the bucket (a key space of etcd's bbolt file) from which one of Conclave's tables is imported.
fn bucket_of(table: Table) -> Option<&'static [u8]> {
    match table {
        Table::Leases => Some(schema::LEASE),
        Table::Keys => Some(schema::KEY),
        Table::Alarms => Some(schema::ALARM),
        Table::AgreedVersions => Some(schema::CLUSTER),
        Table::Users => Some(schema::USERS),
        Table::Roles => Some(schema::ROLES),
        Table::DeletedUsers => Some(schema::DELETED_USERS),
        Table::PrefixQuotas => Some(schema::QUOTAS),
        Table::StorageQuota => Some(schema::STORAGE_QUOTA),
        Table::Znodes => Some(schema::ZNODES),
        // etcd keeps all versions of the keys in one bucket, which `Table::Keys` imports.
        Table::History => None,
        // `EtcdFile` reads these separately, before the import.
        Table::Position | Table::AuthStatus | Table::Members => None,
        // The format has no equivalent.
        Table::ResumePoint | Table::PendingBump | Table::MemberVersions | Table::Outcomes => None,
    }
}

/// An etcd database with a valid header.
pub struct EtcdFile<R> {
    pub(super) bolt: Reader<R>,
    /// The applied index, term and compacted revision. Its `revision` is a placeholder; `visit_items` computes that.
    pub(super) point: Point,
    /// The file's applied index as stored, which may be 0. `point.index` is at least 1.
    consistent_index: u64,
    pub(super) auth: auth::Status,
    version: String,
    release: Option<(u32, u32)>,
}

/// What a database shows about the etcd that its clients have used.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EtcdSetup {
    /// The cluster's major and minor version. A file that Conclave wrote has none.
    pub release: Option<(u32, u32)>,
    pub is_auth_enabled: bool,
}

/// A summary of a valid file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Contents {
    pub point: Point,
    /// The size and version, as `etcdutl snapshot status` reports them.
    pub bytes: u64,
    pub version: String,
    pub keys: u64,
    pub leases: u64,
    pub users: u64,
    /// Has only the number of znodes and the zxid.
    pub tree: crate::znode::Summary,
    pub alarms: Vec<Alarm>,
    pub setup: EtcdSetup,
    /// The changes that no later one replaces, in order. The file's first change has the number 0.
    pub(super) current_versions: Vec<u64>,
}

/// A decoded record of the file.
pub(super) enum Item {
    Lease { id: LeaseId, ttl_ms: i64 },
    Change(Box<Change>),
    User(String, authpb::User),
    Role(String, Vec<Permission>),
    DeletedUser(String),
    Alarm(Alarm),
    Quota(QuotaSet),
    StorageQuota(StorageQuotaSet),
    FeatureLevel(u32),
    Znode(znodes::Item),
}

fn unreadable(bucket: &[u8], key: &[u8]) -> InvalidFile {
    let key = key[..key.len().min(MAX_QUOTED_BYTES)].escape_ascii();
    InvalidFile::Damaged(format!("the record \"{key}\" of the bucket `{}` cannot be read", bucket.escape_ascii()))
}

fn has_digest(length: u64) -> bool {
    length % ALIGNMENT == DIGEST_BYTES
}

impl<R: ReadAt> EtcdFile<R> {
    /// # Errors
    /// See [`InvalidFile`].
    pub fn open(source: R, digest_is_optional: bool) -> Result<Self, InvalidFile> {
        let bolt = Reader::open(source)?;
        if !has_digest(bolt.source.length()?) && !digest_is_optional {
            return Err(InvalidFile::NoDigest);
        }

        // A record that the file lacks keeps the value of a new store.
        let revision = Revision::FIRST;
        let compacted = Revision::NEVER;
        let point = Point { index: LogIndex(1), term: Term(1), revision, compacted, conf_state: Bytes::new() };
        let auth = auth::Status::FIRST;
        let mut file = Self { bolt, point, consistent_index: 0, auth, version: String::new(), release: None };
        match file.read_metadata() {
            Ok(()) => Ok(file),
            // A wrong digest explains any other error.
            Err(error) => file.digest().and(Err(error)),
        }
    }

    fn read_metadata(&mut self) -> Result<(), InvalidFile> {
        let Self { bolt, point, consistent_index, auth, version, release } = self;
        if ![schema::KEY, schema::META].iter().all(|name| bolt.buckets().iter().any(|bucket| bucket == name)) {
            return Err(InvalidFile::Foreign);
        }

        for bucket in [schema::META, schema::AUTH, schema::CLUSTER] {
            bolt.walk(bucket, &mut |key, value| {
                let at_least_one =
                    || decode_number(&value).map(|number| number.max(1)).ok_or_else(|| unreadable(bucket, &key));
                match &key[..] {
                    schema::INDEX => {
                        point.index = LogIndex(at_least_one()?);
                        *consistent_index = decode_number(&value).unwrap_or(0);
                    }
                    schema::TERM => point.term = Term(at_least_one()?),
                    // Clients see a compaction from the moment it is scheduled.
                    schema::COMPACTED | schema::COMPACTING => {
                        let (revision, ..) = decode_position(&value).ok_or_else(|| unreadable(bucket, &key))?;
                        point.compacted = point.compacted.max(revision);
                    }
                    schema::STORAGE_VERSION => *version = check_storage_version(&value)?,
                    schema::CLUSTER_VERSION => *release = str::from_utf8(&value).ok().and_then(major_and_minor),
                    schema::AUTH_ENABLED => auth.enabled = value[..] != [0],
                    schema::AUTH_REVISION => auth.revision = at_least_one()?,
                    _ => {}
                }
                Ok(())
            })?;
        }
        Ok(())
    }

    /// Returns the database's SHA-256 in hexadecimal, and compares it with the digest that ends the file, if any. That
    /// is the only checksum of the data in bbolt's format.
    ///
    /// # Errors
    /// See [`InvalidFile`].
    pub fn digest(&self) -> Result<String, InvalidFile> {
        let source = &self.bolt.source;
        let length = source.length()?;
        let database_bytes = if has_digest(length) { length - DIGEST_BYTES } else { length };
        let mut digest = Context::new(&SHA256);
        let mut buffer = vec![0; CHUNK_BYTES];
        for offset in (0..database_bytes).step_by(CHUNK_BYTES) {
            let chunk = &mut buffer[..(database_bytes - offset).min(CHUNK_BYTES as u64) as usize];
            source.read_exact_at(chunk, offset)?;
            digest.update(chunk);
        }
        let computed = digest.finish();

        let stored = &mut buffer[..(length - database_bytes) as usize];
        source.read_exact_at(stored, database_bytes)?;
        if has_digest(length) && computed.as_ref() != stored {
            return Err(InvalidFile::Altered);
        }
        Ok(computed.as_ref().iter().map(|byte| format!("{byte:02x}")).collect())
    }

    /// Returns the members of the file's cluster.
    ///
    /// # Errors
    /// See [`InvalidFile`].
    pub fn members(&self) -> Result<Vec<Member>, InvalidFile> {
        let mut all = Vec::new();
        self.bolt.walk(schema::MEMBERS, &mut |key, value| {
            let schema::Member { id, name, peer_urls, client_urls, learner } =
                serde_json::from_slice(&value).map_err(|_| unreadable(schema::MEMBERS, &key))?;
            all.push(Member { name, client_urls, learner, ..Member::initial(MemberId(id), peer_urls) });
            Ok(())
        })?;
        Ok(all)
    }

    /// The IDs of former members.
    pub(super) fn removed_members(&self) -> Result<BTreeSet<MemberId>, InvalidFile> {
        let mut removed = BTreeSet::new();
        self.bolt.walk(schema::REMOVED, &mut |key, _| {
            let id = u64::from_str_radix(&String::from_utf8_lossy(&key), 16);
            removed.insert(MemberId(id.map_err(|_| unreadable(schema::REMOVED, &key))?));
            Ok(())
        })?;
        Ok(removed)
    }

    /// The index of the last WAL entry that the database reflects, or 0.
    pub fn consistent_index(&self) -> u64 {
        self.consistent_index
    }

    /// Validates every record, using 30 to 60 bytes of memory per live key. `progress` receives the number of bytes
    /// read, and `visit` each change of a key, oldest first.
    ///
    /// # Errors
    /// See [`InvalidFile`].
    pub fn check(
        &self,
        progress: &mut dyn FnMut(u64),
        visit: &mut dyn FnMut(&Change),
    ) -> Result<Contents, InvalidFile> {
        let mut users = 0;
        let mut tree = crate::znode::Summary::default();
        let mut current_by_key = KeyMap::new();
        let mut changes = 0;
        let mut leases = 0;
        let mut alarms = Vec::new();
        let compacted = self.point.compacted;
        let revision = self.visit_items(buckets(), progress, &mut |item| {
            match item {
                Item::Lease { .. } => leases += 1,
                Item::User(..) => users += 1,
                Item::Znode(znodes::Item::Node(_)) => tree.nodes += 1,
                Item::Znode(znodes::Item::End(zxid)) => tree.zxid = zxid,
                Item::Alarm(alarm) => alarms.push(alarm),
                Item::Change(change) => {
                    visit(&change);
                    let is_put = change.kind == Kind::Put;
                    let was_live = current_by_key.replace(&change.kv.key, is_put.then_some(changes)).is_some();
                    changes += 1;

                    // Up to the compacted revision, the put before a deletion may be missing.
                    let revision = change.kv.mod_revision;
                    if !is_put && !was_live && revision > compacted.0 {
                        return Err(InvalidFile::Damaged(format!(
                            "revision {revision} deletes a key that does not exist"
                        )));
                    }
                }
                Item::Role(..)
                | Item::DeletedUser(_)
                | Item::Quota(_)
                | Item::StorageQuota(_)
                | Item::FeatureLevel(_) => {}
            }
            Ok(())
        })?;

        let mut current_versions: Vec<u64> = current_by_key.into_values().collect();
        current_versions.sort_unstable();
        Ok(Contents {
            point: Point { revision, ..self.point.clone() },
            bytes: self.bolt.bytes(),
            version: self.version.clone(),
            keys: current_versions.len() as u64,
            leases,
            users,
            tree,
            alarms,
            setup: EtcdSetup { release: self.release, is_auth_enabled: self.auth.enabled },
            current_versions,
        })
    }

    /// The CRC-32C of all buckets, which `etcdutl snapshot status` prints.
    ///
    /// # Errors
    /// See [`InvalidFile`].
    pub fn hash(&self) -> Result<u32, InvalidFile> {
        let mut hash = 0;
        for bucket in self.bolt.buckets() {
            hash = crc32c::crc32c_append(hash, &bucket);
            self.bolt.walk(&bucket, &mut |key, value| {
                hash = crc32c::crc32c_append(crc32c::crc32c_append(hash, &key), &value);
                Ok(())
            })?;
        }
        Ok(hash)
    }

    /// Whether this record of the key bucket is the one that `etcdutl snapshot restore --bump-revision` writes to raise
    /// the revision.
    pub(super) fn is_placeholder(&self, position: &[u8], value: &[u8]) -> bool {
        value.is_empty() && decode_position(position).is_some_and(|(revision, ..)| revision <= self.point.compacted)
    }

    /// Decodes and visits the records to import, checks that the history has no gaps, and returns the final revision.
    pub(super) fn visit_items(
        &self,
        buckets: impl Iterator<Item = &'static [u8]>,
        progress: &mut dyn FnMut(u64),
        visit: &mut dyn FnMut(Item) -> Result<(), InvalidFile>,
    ) -> Result<Revision, InvalidFile> {
        let compacted = self.point.compacted;
        let mut last_revision = compacted.max(Revision::FIRST);
        let mut last_sub: Option<Sub> = None;
        let mut bytes_read = 0;
        for bucket in buckets {
            self.bolt.walk(bucket, &mut |key, value| {
                bytes_read += (key.len() + value.len()) as u64;
                progress(bytes_read);

                if bucket == schema::KEY && self.is_placeholder(&key, &value) {
                    return Ok(());
                }
                // The other records of this bucket hold etcd's versions, which the new cluster negotiates again.
                if bucket == schema::CLUSTER && key != schema::FEATURE_LEVEL {
                    return Ok(());
                }

                let item = decode(bucket, &key, value).ok_or_else(|| unreadable(bucket, &key))?;
                if let Item::Change(change) = &item
                    && change.kv.mod_revision > compacted.0
                {
                    // The history after the compacted revision must have no gaps.
                    let revision = Revision(change.kv.mod_revision);
                    let starts_next_revision = revision == last_revision.next() && change.sub == Sub(0);
                    let continues_revision = revision == last_revision && Some(change.sub) == last_sub.map(Sub::next);
                    if !starts_next_revision && !continues_revision {
                        return Err(InvalidFile::Damaged(format!(
                            "changes are missing after revision {last_revision}"
                        )));
                    }
                    last_revision = revision;
                    last_sub = Some(change.sub);
                }
                visit(item)
            })?;
        }
        Ok(last_revision)
    }
}

fn major_and_minor(version: &str) -> Option<(u32, u32)> {
    let mut numbers = version.split('.').map_while(|number| number.parse().ok());
    numbers.next().zip(numbers.next())
}

/// Returns a storage version such as `3.6.0` as text. Fails if it is malformed or newer than this program knows.
fn check_storage_version(value: &[u8]) -> Result<String, InvalidFile> {
    let text = value[..value.len().min(MAX_QUOTED_BYTES)].escape_ascii().to_string();
    let is_known = major_and_minor(&text).is_some_and(|version| version <= NEWEST_ETCD_VERSION);
    if is_known { Ok(text) } else { Err(InvalidFile::Newer(format!("the schema of etcd {text}"))) }
}

/// Decodes one record of a bucket. Returns `None` if the record is invalid.
fn decode(bucket: &[u8], key: &Bytes, value: Bytes) -> Option<Item> {
    let name = || String::from_utf8(key.to_vec()).ok();
    match bucket {
        schema::KEY => decode_change(key, value).ok().map(|change| Item::Change(Box::new(change))),
        schema::LEASE => {
            let lease = schema::Lease::decode(value).ok().filter(|lease| lease.id != 0)?;
            // The minimum TTL depends on the election timeout. With 0 there is no minimum, so the lease keeps its TTL.
            let election_ms = 0;
            let ttl_ms = lease::clamp_ttl(lease.ttl.max(1), election_ms).ok()?;
            Some(Item::Lease { id: LeaseId(lease.id), ttl_ms })
        }
        schema::USERS => Some(Item::User(name()?, authpb::User::decode(value).ok()?)),
        schema::ROLES => {
            let mut permissions = authpb::Role::decode(value).ok()?.key_permission;
            // etcd stores unknown permission types, but they grant nothing.
            permissions.retain(|permission| Type::try_from(permission.perm_type).is_ok());
            Some(Item::Role(name()?, permissions))
        }
        schema::DELETED_USERS => name().map(Item::DeletedUser),
        schema::ALARM => {
            let AlarmMember { member_id, alarm } = AlarmMember::decode(key.clone()).ok()?;
            Some(Item::Alarm(Alarm { kind: alarm::Kind(alarm), member: MemberId(member_id) }))
        }
        schema::ZNODES => znodes::Item::decode(key, value).map(Item::Znode),
        schema::QUOTAS => QuotaSet::decode(value).ok().map(Item::Quota),
        schema::STORAGE_QUOTA => StorageQuotaSet::decode(value).ok().map(Item::StorageQuota),
        // A newer release may have exported a feature level that this program does not know. Cap it: the import writes
        // all records in this program's formats, so the new store needs no higher level.
        schema::CLUSTER => Some(Item::FeatureLevel(u32::try_from(decode_number(&value)?).ok()?.min(LEVEL))),
        _ => None,
    }
}

/// Decodes a record of the key bucket.
pub(super) fn decode_change(position: &[u8], value: Bytes) -> Result<Change, InvalidFile> {
    let invalid = || unreadable(schema::KEY, position);
    let (revision, sub, kind) = decode_position(position).ok_or_else(invalid)?;
    let kv = KeyValue::decode(value).ok().filter(|kv| !kv.key.is_empty()).ok_or_else(invalid)?;
    let is_valid_put = kv.mod_revision == revision.0
        && (1..=revision.0).contains(&kv.create_revision)
        && (1..LARGEST).contains(&kv.version);
    if kind == Kind::Put && !is_valid_put {
        return Err(invalid());
    }
    Ok(Change { kind, sub, kv: KeyValue { mod_revision: revision.0, ..kv }, prev: None })
}
