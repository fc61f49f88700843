//! Validates an etcd database and imports it into an empty store.
//!
//! A restore or migration uses an [`EtcdFile`] in three steps:
//!
//! 1. [`EtcdFile::open`] verifies the file's SHA-256, and reads the applied index and other metadata.
//! 2. [`EtcdFile::check`] decodes every record and writes nothing, so that an invalid file is rejected before loading.
//! 3. [`EtcdFile::load`] decodes the records again, and writes them to the store in batches.

use std::{
    collections::BTreeSet,
    io::{self, Read, Seek, SeekFrom},
};

use bytes::Bytes;
use conclave_storage::{
    engine::{Batch, Engine, Key, MetaKey},
    types::{LeaseId, LogIndex, MemberId, Revision, Sub, Term},
};
use conclave_wire::{
    authpb::{self, Permission, permission::Type},
    conclave::raft::v1::{QuotaSet, StorageQuotaSet},
    etcdserverpb::AlarmMember,
    mvccpb::KeyValue,
};
use prost::Message as _;
use ring::digest::{Context, SHA256};

use super::{
    HashingWriter, InvalidFile,
    bolt::Reader,
    schema::{self, LARGEST, decode_number, decode_position},
    znodes,
};
use crate::{
    alarm::{self, Alarm},
    auth, lease,
    members::Member,
    mvcc::{Change, KeyImporter, Kind},
    quotas,
    state::{LEVEL, Point},
    table::Table,
    version,
};

/// The newest etcd version whose schema is known.
const NEWEST_ETCD_VERSION: (u32, u32) = (3, 7);
const DIGEST_BYTES: u64 = 32;
/// A database's length is a multiple of this, so a remainder of [`DIGEST_BYTES`] shows that a digest follows it.
const ALIGNMENT: u64 = 512;
/// A batch of imported records is written once it reaches this size.
const BATCH_BYTES: usize = 2 << 20;
/// Limits text from the file that may appear in an error message.
const MAX_QUOTED_BYTES: usize = 64;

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

/// An etcd database with a valid digest and header.
pub struct EtcdFile<R> {
    bolt: Reader<R>,
    /// The applied index, term and compacted revision. Its `revision` is a placeholder; `visit_items` computes that.
    point: Point,
    /// The file's applied index as stored, which may be 0. `point.index` is at least 1.
    consistent_index: u64,
    auth: auth::Status,
    version: String,
    release: Option<(u32, u32)>,
    digest: String,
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
    /// SHA-256 of the database, in hexadecimal.
    pub digest: String,
    /// The hash, size and version, as `etcdutl snapshot status` reports them.
    pub hash: u32,
    pub bytes: u64,
    pub version: String,
    pub keys: u64,
    pub leases: u64,
    pub users: u64,
    /// Has only the number of znodes and the zxid.
    pub tree: crate::znode::Summary,
    pub alarms: Vec<Alarm>,
    pub setup: EtcdSetup,
}

/// A decoded record of the file.
enum Item {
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

/// Computes the SHA-256 and checks it against the trailing digest. Returns it in hexadecimal.
fn verify_digest(source: &mut (impl Read + Seek), digest_is_optional: bool) -> Result<String, InvalidFile> {
    let length = source.seek(SeekFrom::End(0))?;
    let has_digest = length % ALIGNMENT == DIGEST_BYTES;
    if !has_digest && !digest_is_optional {
        return Err(InvalidFile::NoDigest);
    }

    source.rewind()?;
    let database_bytes = if has_digest { length - DIGEST_BYTES } else { length };
    let mut hasher = HashingWriter { out: io::sink(), digest: Context::new(&SHA256) };
    io::copy(&mut source.by_ref().take(database_bytes), &mut hasher)?;
    let computed = hasher.digest.finish();

    let mut stored_digest = Vec::new();
    source.take(DIGEST_BYTES).read_to_end(&mut stored_digest)?;
    if has_digest && computed.as_ref() != stored_digest {
        return Err(InvalidFile::Altered);
    }
    Ok(computed.as_ref().iter().map(|byte| format!("{byte:02x}")).collect())
}

impl<R: Read + Seek> EtcdFile<R> {
    /// Opens a file and verifies its digest, which is the only checksum of the data in bbolt's format.
    ///
    /// # Errors
    /// See [`InvalidFile`].
    pub fn open(source: R, digest_is_optional: bool) -> Result<Self, InvalidFile> {
        let mut bolt = Reader::open(source)?;
        let digest = verify_digest(&mut bolt.source, digest_is_optional)?;
        if ![schema::KEY, schema::META].iter().all(|name| bolt.buckets().iter().any(|bucket| bucket == name)) {
            return Err(InvalidFile::Foreign);
        }

        // A record that the file lacks keeps the value of a new store.
        let revision = Revision::FIRST;
        let compacted = Revision::NEVER;
        let mut point = Point { index: LogIndex(1), term: Term(1), revision, compacted, conf_state: Bytes::new() };
        let mut auth = auth::Status::FIRST;
        let mut version = String::new();
        let mut release = None;
        let mut consistent_index = 0;
        for bucket in [schema::META, schema::AUTH, schema::CLUSTER] {
            bolt.walk(bucket, &mut |key, value| {
                let at_least_one =
                    || decode_number(&value).map(|number| number.max(1)).ok_or_else(|| unreadable(bucket, &key));
                match &key[..] {
                    schema::INDEX => {
                        point.index = LogIndex(at_least_one()?);
                        consistent_index = decode_number(&value).unwrap_or(0);
                    }
                    schema::TERM => point.term = Term(at_least_one()?),
                    // Clients see a compaction from the moment it is scheduled.
                    schema::COMPACTED | schema::COMPACTING => {
                        let (revision, ..) = decode_position(&value).ok_or_else(|| unreadable(bucket, &key))?;
                        point.compacted = point.compacted.max(revision);
                    }
                    schema::STORAGE_VERSION => version = check_storage_version(&value)?,
                    schema::CLUSTER_VERSION => release = str::from_utf8(&value).ok().and_then(major_and_minor),
                    schema::AUTH_ENABLED => auth.enabled = value[..] != [0],
                    schema::AUTH_REVISION => auth.revision = at_least_one()?,
                    _ => {}
                }
                Ok(())
            })?;
        }
        Ok(Self { bolt, point, consistent_index, auth, version, release, digest })
    }

    /// Returns the members of the file's cluster.
    ///
    /// # Errors
    /// See [`InvalidFile`].
    pub fn members(&mut self) -> Result<Vec<Member>, InvalidFile> {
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
    pub(super) fn removed_members(&mut self) -> Result<BTreeSet<MemberId>, InvalidFile> {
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

    /// Validates every record, using about 30 bytes of memory per live key. `progress` receives the number of bytes
    /// read.
    ///
    /// # Errors
    /// See [`InvalidFile`].
    pub fn check(&mut self, progress: &mut dyn FnMut(u64)) -> Result<Contents, InvalidFile> {
        self.check_and_visit(progress, &mut |_| {})
    }

    /// Like [`Self::check`], and also passes each change of a key to `visit`, oldest first.
    ///
    /// # Errors
    /// See [`InvalidFile`].
    pub fn check_and_visit(
        &mut self,
        progress: &mut dyn FnMut(u64),
        visit: &mut dyn FnMut(&Change),
    ) -> Result<Contents, InvalidFile> {
        let mut users = 0;
        let mut tree = crate::znode::Summary::default();
        let mut live_keys = BTreeSet::<[u8; 16]>::new();
        let mut leases = 0;
        let mut alarms = Vec::new();
        let compacted = self.point.compacted;
        let revision = self.visit_items(progress, &mut |item| {
            match item {
                Item::Lease { .. } => leases += 1,
                Item::User(..) => users += 1,
                Item::Znode(znodes::Item::Node(_)) => tree.nodes += 1,
                Item::Znode(znodes::Item::End(zxid)) => tree.zxid = zxid,
                Item::Alarm(alarm) => alarms.push(alarm),
                Item::Change(change) => {
                    visit(&change);
                    let key_hash = hash_key(&change.kv.key);
                    let revision = change.kv.mod_revision;
                    if change.kind == Kind::Put {
                        live_keys.insert(key_hash);
                        return Ok(());
                    }

                    // Up to the compacted revision, the put before a deletion may be missing.
                    let was_live = live_keys.remove(&key_hash);
                    if !was_live && revision > compacted.0 {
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

        Ok(Contents {
            point: Point { revision, ..self.point.clone() },
            digest: self.digest.clone(),
            hash: self.hash()?,
            bytes: self.bolt.bytes(),
            version: self.version.clone(),
            keys: live_keys.len() as u64,
            leases,
            users,
            tree,
            alarms,
            setup: EtcdSetup { release: self.release, is_auth_enabled: self.auth.enabled },
        })
    }

    /// The CRC-32C of all buckets, which `etcdutl snapshot status` prints.
    fn hash(&mut self) -> Result<u32, InvalidFile> {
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

    /// Loads a checked file into an empty store. The store is not flushed and has no members yet (`State::rebootstrap`).
    ///
    /// # Errors
    /// Fails if the file has changed since it was opened. The store is then unusable.
    pub fn load(&mut self, engine: &Engine, progress: &mut dyn FnMut(u64)) -> Result<(), InvalidFile> {
        let mut batch = Batch::new(engine.view());
        let mut keys = KeyImporter::new(self.point.compacted);
        // The file does not say when a lease was granted or a password was set. Leases are dated to the file's applied
        // index, and passwords to its auth revision.
        let index = self.point.index;
        let since = self.auth.revision;
        let revision = self.visit_items(progress, &mut |item| {
            match item {
                Item::Lease { id, ttl_ms } => lease::grant(&mut batch, id, lease::Grant { ttl_ms, index }),
                Item::Change(change) => import_change(&mut batch, &mut keys, &change),
                Item::User(name, authpb::User { password: password_hash, roles, options, .. }) => {
                    let no_password = options.is_some_and(|options| options.no_password);
                    auth::put_user(&mut batch, &name, &auth::User { no_password, since, password_hash, roles });
                }
                Item::Role(name, permissions) => auth::put_role(&mut batch, &name, &permissions),
                // etcd keeps this bucket without reading it, so it may have added the user again.
                Item::DeletedUser(name) if auth::user(&batch, &name).is_some() => {}
                Item::DeletedUser(name) => {
                    auth::put_deleted_user(&mut batch, &name);
                    version::require_level(&mut batch, auth::DELETED_USERS_LEVEL);
                }
                Item::Quota(quota) => set_quota(&mut batch, quota)?,
                Item::StorageQuota(quota) => {
                    quotas::storage::set(&mut batch, quota.bytes);
                    version::require_level(&mut batch, quotas::storage::LEVEL);
                }
                Item::FeatureLevel(level) => version::require_level(&mut batch, level),
                Item::Znode(item) => item.load(&mut batch)?,
                // Alarms refer to members of the old cluster.
                Item::Alarm(_) => {}
            }
            if batch.bytes() >= BATCH_BYTES {
                engine.write(std::mem::replace(&mut batch, Batch::new(engine.view())));
                // The replacement above is a placeholder whose view predates the write. The next batch must see it.
                batch = Batch::new(engine.view());
            }
            Ok(())
        })?;

        auth::put_status(&mut batch, self.auth);
        batch.put(&Key::Meta(MetaKey::Applied), Point { revision, ..self.point.clone() }.into_value());
        engine.write(batch);

        // `open` has already decided whether a trailing digest is required. This pass only detects a change since then.
        let digest_is_optional = true;
        let digest = verify_digest(&mut self.bolt.source, digest_is_optional)?;
        if digest == self.digest { Ok(()) } else { Err(InvalidFile::Altered) }
    }

    /// Decodes and visits the records to import, checks that the history has no gaps, and returns the final revision.
    ///
    /// `load` relies on the order of `Table::ALL`. Leases precede keys, because a key is attached only to a lease that
    /// is already stored. Keys precede prefix quotas, because a quota counts the keys that are already stored.
    fn visit_items(
        &mut self,
        progress: &mut dyn FnMut(u64),
        visit: &mut dyn FnMut(Item) -> Result<(), InvalidFile>,
    ) -> Result<Revision, InvalidFile> {
        let compacted = self.point.compacted;
        let mut last_revision = compacted.max(Revision::FIRST);
        let mut last_sub: Option<Sub> = None;
        let mut bytes_read = 0;
        for bucket in Table::ALL.iter().copied().filter_map(bucket_of) {
            self.bolt.walk(bucket, &mut |key, value| {
                bytes_read += (key.len() + value.len()) as u64;
                progress(bytes_read);

                // Skip the placeholder that `etcdutl snapshot restore --bump-revision` writes to raise the revision.
                if bucket == schema::KEY
                    && value.is_empty()
                    && decode_position(&key).is_some_and(|(revision, ..)| revision <= compacted)
                {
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

/// Identifies a key of any length in 16 bytes.
fn hash_key(key: &[u8]) -> [u8; 16] {
    *ring::digest::digest(&SHA256, key).as_ref().first_chunk().expect("a digest has 32 bytes")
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
        schema::KEY => {
            let (revision, sub, kind) = decode_position(key)?;
            let kv = KeyValue::decode(value).ok().filter(|kv| !kv.key.is_empty())?;
            let is_valid_put = kv.mod_revision == revision.0
                && (1..=revision.0).contains(&kv.create_revision)
                && (1..LARGEST).contains(&kv.version);
            let change = Change { kind, sub, kv: KeyValue { mod_revision: revision.0, ..kv }, prev: None };
            (kind == Kind::Delete || is_valid_put).then(|| Item::Change(Box::new(change)))
        }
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

/// Stores one version of a key, and moves the key to that version's lease.
fn import_change(batch: &mut Batch, keys: &mut KeyImporter, change: &Change) {
    let old_lease = keys.add(batch, change);
    let new_lease = LeaseId(change.kv.lease);
    if old_lease != LeaseId::NONE {
        lease::detach(batch, old_lease, &change.kv.key);
    }
    // Old versions may refer to leases that no longer exist.
    if change.kind == Kind::Put && new_lease != LeaseId::NONE && lease::get(batch, new_lease).is_some() {
        lease::attach(batch, new_lease, &change.kv.key);
    }
}

/// Stores a prefix quota, and counts the imported keys under the prefix towards it.
fn set_quota(batch: &mut Batch, QuotaSet { prefix, keys, bytes, writes, .. }: QuotaSet) -> Result<(), InvalidFile> {
    let limits = quotas::Limits { keys, bytes, writes };
    quotas::set(batch, &prefix, limits).map_err(|error| InvalidFile::Damaged(error.to_string()))?;
    // Each call counts one batch of the existing keys. `counted_to` is `None` after the last.
    while quotas::get(batch, &prefix).is_some_and(|quota| quota.counted_to.is_some()) {
        quotas::count(batch, &prefix);
    }
    Ok(())
}
