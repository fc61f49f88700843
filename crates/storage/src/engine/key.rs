//! The on-disk encoding of all keys.
//!
//! A variant's encoding sorts in the order of its fields, for any user bytes. `docs/internals/disk-format.md` documents
//! the format, and golden vectors in the tests pin it.

use std::borrow::Cow;

use crate::types::{LeaseId, MemberId, Revision, Sub};

/// One ordered key space inside the store.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum Family {
    /// The current version of each user key.
    Cur,
    /// The history of changes, by revision. This is not the Raft log.
    Log,
    /// For each user key, the changes that superseded its versions.
    Idx,
    /// Deleted user keys, for reads at past revisions.
    Gone,
    /// The number of user keys in each of a series of key ranges.
    Count,
    Leases,
    LeaseKeys,
    /// The outcomes of requests that had an idempotency key.
    Requests,
    Auth,
    Members,
    Meta,
    /// Large values, which `cur` and `log` refer to.
    Val,
    /// The large values that a compaction may delete, by revision.
    Superseded,
    /// The ZooKeeper tree.
    Zk,
    /// User key → its record in `cur` without the value. An incomplete index that each member keeps for itself.
    Heads,
}

impl Family {
    /// All families of the replicated state, in the order in which `as usize` numbers them.
    pub const ALL: [Self; 14] = [
        Self::Cur,
        Self::Log,
        Self::Idx,
        Self::Gone,
        Self::Count,
        Self::Leases,
        Self::LeaseKeys,
        Self::Requests,
        Self::Auth,
        Self::Members,
        Self::Meta,
        Self::Val,
        Self::Superseded,
        Self::Zk,
    ];

    /// [`Self::ALL`], followed by the family that is in no snapshot, backup or hash.
    pub const STORED: [Self; Self::ALL.len() + 1] = {
        let mut families = [Self::Heads; Self::ALL.len() + 1];
        families.split_at_mut(Self::ALL.len()).0.copy_from_slice(&Self::ALL);
        families
    };

    /// Whether the family is created only by its first write. These need feature level 3, and a version that does not
    /// know a family cannot open a store that has it.
    #[must_use]
    pub fn is_optional(self) -> bool {
        matches!(self, Self::Val | Self::Superseded | Self::Zk)
    }

    /// Whether members compare their writes to this family, entry by entry.
    #[must_use]
    pub fn is_digested(self) -> bool {
        match self {
            Self::Log | Self::Leases | Self::Auth | Self::Members | Self::Zk => true,
            // These are derived from the others, or depend on where batches end.
            Self::Cur
            | Self::Idx
            | Self::Gone
            | Self::Count
            | Self::LeaseKeys
            | Self::Requests
            | Self::Meta
            | Self::Val
            | Self::Superseded
            | Self::Heads => false,
        }
    }

    /// Whether the family holds the only copy of its data, so that the storage quota counts all of its bytes.
    #[must_use]
    pub fn is_stored_once(self) -> bool {
        match self {
            Self::Val | Self::Zk => true,
            // Most of these bytes are small values, which are stored twice and counted once, as in etcd.
            Self::Cur
            | Self::Log
            | Self::Idx
            | Self::Gone
            | Self::Count
            | Self::Leases
            | Self::LeaseKeys
            | Self::Requests
            | Self::Auth
            | Self::Members
            | Self::Meta
            | Self::Superseded
            | Self::Heads => false,
        }
    }

    /// The name on disk.
    #[must_use]
    pub fn name(self) -> &'static str {
        match self {
            Self::Cur => "cur",
            Self::Log => "log",
            Self::Idx => "idx",
            Self::Gone => "gone",
            Self::Count => "count",
            Self::Leases => "leases",
            Self::LeaseKeys => "lease_keys",
            Self::Requests => "requests",
            Self::Auth => "auth",
            Self::Members => "members",
            Self::Meta => "meta",
            Self::Val => "val",
            Self::Superseded => "superseded",
            Self::Zk => "zk",
            // Every RocksDB store has this family, so older versions can still open the store.
            Self::Heads => "default",
        }
    }
}

/// A key in the store.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Key<'a> {
    /// Current version of a user key (the encoded key is the user key).
    Cur(&'a [u8]),
    /// One change. `sub` is its zero-based index within the revision.
    Log {
        revision: Revision,
        sub: Sub,
    },
    /// `key` was superseded by the change at (revision, sub).
    Idx {
        key: Cow<'a, [u8]>,
        revision: Revision,
        sub: Sub,
    },
    /// A deleted user key.
    Gone(&'a [u8]),
    /// The upper bound of a count index bucket (see `mvcc`).
    Count(&'a [u8]),
    Lease(LeaseId),
    LeaseKey {
        lease: LeaseId,
        key: &'a [u8],
    },
    /// Outcome remembered under a client's idempotency key.
    Request(&'a [u8]),
    /// Age order of the remembered outcomes.
    RequestAge(u64),
    /// The authentication status.
    AuthStatus,
    /// By name.
    User(&'a [u8]),
    /// By name.
    Role(&'a [u8]),
    /// By name.
    DeletedUser(&'a [u8]),
    Member(MemberId),
    Meta(MetaKey),
    /// A member's alarm, with etcd's type number.
    Alarm {
        kind: i32,
        member: MemberId,
    },
    /// A member's capabilities.
    MemberVersion(MemberId),
    /// The quota for a prefix of user keys.
    Quota(&'a [u8]),
    /// A large value, which `cur` and `log` refer to.
    Val(ValueId),
    /// No read at or above `revision` needs `value`.
    Superseded {
        revision: Revision,
        value: ValueId,
    },
    /// A record of the ZooKeeper tree, which encodes its own keys.
    Zk(&'a [u8]),
}

/// Identifies a large value by the change that wrote it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct ValueId {
    pub revision: Revision,
    pub sub: Sub,
    /// The value's length, which tells the engine how much a delete frees.
    pub bytes: u32,
}

impl ValueId {
    fn encode(self) -> Vec<u8> {
        [&encode_position(self.revision, self.sub)[..], &self.bytes.to_be_bytes()].concat()
    }

    fn decode(encoded: &[u8]) -> Option<Self> {
        let (position, bytes) = encoded.split_last_chunk()?;
        let (rest, revision, sub) = split_position(position)?;
        rest.is_empty().then_some(Self { revision, sub, bytes: u32::from_be_bytes(*bytes) })
    }
}

/// The keys of [`Family::Meta`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum MetaKey {
    /// Applied index and term, ConfState, revision, compacted revision: one value, so that they never disagree.
    Applied,
    /// The resume point of an entry that is written in several batches.
    Resume,
    /// The cluster version, downgrade target and agreed feature level.
    ClusterVersion,
    /// The cluster's initial members.
    Founders,
    /// Where the deletion of compacted large values continues. Absent when none is left.
    Releasing,
    /// The storage quota of all members. Absent if each uses its own.
    StorageQuota,
    /// Present while the revision of a restored or recovered cluster has yet to rise to the clock.
    PendingBump,
}

impl MetaKey {
    const ALL: [Self; 7] = [
        Self::Applied,
        Self::Resume,
        Self::ClusterVersion,
        Self::Founders,
        Self::Releasing,
        Self::StorageQuota,
        Self::PendingBump,
    ];

    fn name(self) -> &'static [u8] {
        match self {
            Self::Applied => b"applied",
            Self::Resume => b"resume",
            Self::ClusterVersion => b"cluster_version",
            Self::Founders => b"founders",
            Self::Releasing => b"releasing",
            Self::StorageQuota => b"storage_quota",
            Self::PendingBump => b"pending_bump",
        }
    }
}

/// Bytes that are not a valid key of their family.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("a key of {} bytes in family {} is not in the disk format", .length, .family.name())]
pub struct Malformed {
    pub family: Family,
    pub length: usize,
}

// The two kinds of records in `requests`, kept apart by their first byte.
const REQUEST: u8 = b'k';
const REQUEST_AGE: u8 = b'a';

// The kinds of records in `auth`.
const AUTH_STATUS: u8 = b's';
const USER: u8 = b'u';
const ROLE: u8 = b'r';
const DELETED_USER: u8 = b'd';

// Prefixes of the per-member and per-prefix records in `meta`. No other key starts with them.
const ALARM: &[u8] = b"alarm/";
const MEMBER_VERSION: &[u8] = b"version/";
const QUOTA: &[u8] = b"quota/";

impl<'a> Key<'a> {
    /// The family the key belongs to.
    #[must_use]
    pub fn family(&self) -> Family {
        match self {
            Self::Cur(_) => Family::Cur,
            Self::Log { .. } => Family::Log,
            Self::Idx { .. } => Family::Idx,
            Self::Gone(_) => Family::Gone,
            Self::Count(_) => Family::Count,
            Self::Lease(_) => Family::Leases,
            Self::LeaseKey { .. } => Family::LeaseKeys,
            Self::Request(_) | Self::RequestAge(_) => Family::Requests,
            Self::AuthStatus | Self::User(_) | Self::Role(_) | Self::DeletedUser(_) => Family::Auth,
            Self::Member(_) => Family::Members,
            Self::Meta(_) | Self::Alarm { .. } | Self::MemberVersion(_) | Self::Quota(_) => Family::Meta,
            Self::Val(_) => Family::Val,
            Self::Superseded { .. } => Family::Superseded,
            Self::Zk(_) => Family::Zk,
        }
    }

    /// The key's bytes.
    #[must_use]
    pub fn encode(&self) -> Vec<u8> {
        self.bytes().into_owned()
    }

    /// Like `encode`, but borrows where possible.
    pub fn bytes(&self) -> Cow<'_, [u8]> {
        match self {
            Self::Cur(key) | Self::Gone(key) | Self::Count(key) | Self::Zk(key) => Cow::Borrowed(key),
            Self::Log { revision, sub } => Cow::Owned(encode_position(*revision, *sub).to_vec()),
            Self::Idx { key, revision, sub } => {
                let mut bytes = Self::idx_prefix(key);
                bytes.extend_from_slice(&encode_position(*revision, *sub));
                Cow::Owned(bytes)
            }
            Self::Lease(id) => Cow::Owned(lease_bytes(*id).to_vec()),
            Self::LeaseKey { lease, key } => Cow::Owned([&lease_bytes(*lease)[..], key].concat()),
            Self::Request(key) => Cow::Owned([&[REQUEST][..], key].concat()),
            Self::RequestAge(age) => Cow::Owned([&[REQUEST_AGE][..], &age.to_be_bytes()].concat()),
            Self::AuthStatus => Cow::Borrowed(&[AUTH_STATUS]),
            Self::User(name) => Cow::Owned([&[USER][..], name].concat()),
            Self::Role(name) => Cow::Owned([&[ROLE][..], name].concat()),
            Self::DeletedUser(name) => Cow::Owned([&[DELETED_USER][..], name].concat()),
            Self::Member(id) => Cow::Owned(id.0.to_be_bytes().to_vec()),
            Self::Meta(key) => Cow::Borrowed(key.name()),
            Self::Alarm { kind, member } => {
                Cow::Owned([ALARM, &alarm_kind_bytes(*kind), &member.0.to_be_bytes()].concat())
            }
            Self::MemberVersion(member) => Cow::Owned([MEMBER_VERSION, &member.0.to_be_bytes()].concat()),
            Self::Quota(prefix) => Cow::Owned([QUOTA, prefix].concat()),
            Self::Val(value) => Cow::Owned(value.encode()),
            Self::Superseded { revision, value } => {
                Cow::Owned([&revision.0.to_be_bytes()[..], &value.encode()].concat())
            }
        }
    }

    /// The prefix of all `User` keys.
    pub const USERS: &'static [u8] = &[USER];
    /// The prefix of all `Role` keys.
    pub const ROLES: &'static [u8] = &[ROLE];
    /// The prefix of all `DeletedUser` keys.
    pub const DELETED_USERS: &'static [u8] = &[DELETED_USER];
    /// The prefix of all `Alarm` keys.
    pub const ALARMS: &'static [u8] = ALARM;
    /// The prefix of all `MemberVersion` keys.
    pub const MEMBER_VERSIONS: &'static [u8] = MEMBER_VERSION;
    /// The prefix of all `Quota` keys.
    pub const QUOTAS: &'static [u8] = QUOTA;

    /// Returns the prefix unique to one user key's `Idx` entries: the key with each zero byte escaped as `00 ff`,
    /// terminated by `00 01`. The terminator sorts below any continuation, so shorter keys come first.
    #[must_use]
    pub fn idx_prefix(key: &[u8]) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(key.len() + 16);
        for &byte in key {
            bytes.push(byte);
            if byte == 0 {
                bytes.push(0xff);
            }
        }
        bytes.extend_from_slice(&[0, 1]);
        bytes
    }

    /// Decodes a key.
    ///
    /// # Errors
    /// Fails if the bytes are not a valid key of `family`.
    pub fn decode(family: Family, bytes: &'a [u8]) -> Result<Self, Malformed> {
        let malformed = Malformed { family, length: bytes.len() };
        let key = match family {
            Family::Cur | Family::Heads => Some(Self::Cur(bytes)),
            Family::Gone => Some(Self::Gone(bytes)),
            Family::Count => Some(Self::Count(bytes)),
            Family::Zk => Some(Self::Zk(bytes)),
            Family::Val => ValueId::decode(bytes).map(Self::Val),
            Family::Superseded => decode_superseded(bytes),
            Family::Log => split_position(bytes)
                .filter(|(rest, ..)| rest.is_empty())
                .map(|(_, revision, sub)| Self::Log { revision, sub }),
            Family::Idx => split_position(bytes).and_then(|(rest, revision, sub)| {
                unescape(rest).map(|key| Self::Idx { key: Cow::Owned(key), revision, sub })
            }),
            Family::Leases => bytes.try_into().ok().map(|id| Self::Lease(lease_id(id))),
            Family::LeaseKeys => {
                bytes.split_first_chunk().map(|(lease, key)| Self::LeaseKey { lease: lease_id(*lease), key })
            }
            Family::Requests => match bytes.split_first() {
                Some((&REQUEST, key)) => Some(Self::Request(key)),
                Some((&REQUEST_AGE, age)) => age.try_into().ok().map(|age| Self::RequestAge(u64::from_be_bytes(age))),
                _ => None,
            },
            Family::Auth => match bytes.split_first() {
                Some((&AUTH_STATUS, [])) => Some(Self::AuthStatus),
                Some((&USER, name)) => Some(Self::User(name)),
                Some((&ROLE, name)) => Some(Self::Role(name)),
                Some((&DELETED_USER, name)) => Some(Self::DeletedUser(name)),
                _ => None,
            },
            Family::Members => bytes.try_into().ok().map(|id| Self::Member(MemberId(u64::from_be_bytes(id)))),
            Family::Meta => {
                let named = MetaKey::ALL.into_iter().find(|key| key.name() == bytes).map(Self::Meta);
                named
                    .or_else(|| decode_alarm(bytes))
                    .or_else(|| decode_member_version(bytes))
                    .or_else(|| bytes.strip_prefix(QUOTA).map(Self::Quota))
            }
        };
        key.ok_or(malformed)
    }
}

fn decode_superseded(bytes: &[u8]) -> Option<Key<'_>> {
    let (revision, value) = bytes.split_first_chunk()?;
    let revision = Revision(i64::try_from(u64::from_be_bytes(*revision)).ok()?);
    Some(Key::Superseded { revision, value: ValueId::decode(value)? })
}

fn decode_alarm(bytes: &[u8]) -> Option<Key<'_>> {
    let (kind, member) = bytes.strip_prefix(ALARM)?.split_first_chunk::<4>()?;
    let kind = (u32::from_be_bytes(*kind) ^ (1 << 31)).cast_signed();
    Some(Key::Alarm { kind, member: MemberId(u64::from_be_bytes(member.try_into().ok()?)) })
}

fn decode_member_version(bytes: &[u8]) -> Option<Key<'_>> {
    let member = bytes.strip_prefix(MEMBER_VERSION)?;
    Some(Key::MemberVersion(MemberId(u64::from_be_bytes(member.try_into().ok()?))))
}

/// Big endian with the sign bit flipped, so that the bytes sort like the signed number.
fn alarm_kind_bytes(kind: i32) -> [u8; 4] {
    (kind.cast_unsigned() ^ (1 << 31)).to_be_bytes()
}

/// Encodes (revision, sub) in twelve order-preserving bytes. Stored revisions are never negative.
fn encode_position(revision: Revision, sub: Sub) -> [u8; 12] {
    let mut bytes = [0; 12];
    let revision = u64::try_from(revision.0).expect("a change has a positive revision");
    bytes[..8].copy_from_slice(&revision.to_be_bytes());
    bytes[8..].copy_from_slice(&sub.0.to_be_bytes());
    bytes
}

/// Decodes the position at the end of `bytes`. Also returns the bytes before it.
fn split_position(bytes: &[u8]) -> Option<(&[u8], Revision, Sub)> {
    let (rest, sub) = bytes.split_last_chunk::<4>()?;
    let (rest, revision) = rest.split_last_chunk::<8>()?;
    let revision = i64::try_from(u64::from_be_bytes(*revision)).ok()?;
    Some((rest, Revision(revision), Sub(u32::from_be_bytes(*sub))))
}

/// The inverse of [`Key::idx_prefix`].
fn unescape(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut key = Vec::with_capacity(bytes.len());
    let mut rest = bytes.iter();
    loop {
        match rest.next()? {
            0 => match rest.next()? {
                0xff => key.push(0),
                1 => return rest.as_slice().is_empty().then_some(key),
                _ => return None,
            },
            &byte => key.push(byte),
        }
    }
}

/// Big endian with the sign bit flipped, so that negative ids sort first.
fn lease_bytes(id: LeaseId) -> [u8; 8] {
    (id.0.cast_unsigned() ^ (1 << 63)).to_be_bytes()
}

fn lease_id(bytes: [u8; 8]) -> LeaseId {
    LeaseId((u64::from_be_bytes(bytes) ^ (1 << 63)).cast_signed())
}
