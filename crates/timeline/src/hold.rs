//! The record of one key's life, and the rules that classify keys.

use conclave_registry::{
    CHECKS_PREFIX,
    consul_records::{self, Table, service_with_prefix},
    is_reserved,
};
use conclave_state::session;
use conclave_storage::types::LeaseId;
use conclave_wire::conclave::admin::v1::{ClientIdentity, Ending, Moment};
use prost::{Enumeration, Message};

/// Longer names have no timeline.
pub(crate) const MAX_NAME_BYTES: usize = 1 << 10;
/// A record has only the start of a longer key.
const MAX_KEY_BYTES: usize = 4 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Enumeration)]
#[repr(i32)]
pub enum Shape {
    /// Any other key with a lease. Its name is the key.
    Leased = 0,
    /// A key in the queue of the lock of that name.
    Queued = 1,
    /// An endpoint record of the service of that name.
    Instance = 2,
    /// A key that a Consul session has locked. Key and name begin with the prefix of Consul's values.
    Consul = 3,
}

/// A key from its creation to its end, or a *summary* of many keys of one name.
#[derive(Clone, PartialEq, Message)]
pub struct Hold {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) name: Vec<u8>,
    /// Each key of the ring that ended up to this revision is in an earlier record.
    #[prost(int64, tag = "2")]
    pub(crate) settled: i64,
    #[prost(enumeration = "Shape", tag = "3")]
    pub(crate) shape: i32,
    /// As it is stored.
    #[prost(bytes = "vec", tag = "4")]
    pub key: Vec<u8>,
    /// The create revision. A summary has the lowest.
    #[prost(int64, tag = "5")]
    pub(crate) token: i64,
    #[prost(int64, tag = "6")]
    pub(crate) modified: i64,
    #[prost(sfixed64, tag = "7")]
    pub(crate) lease: i64,
    /// The ID of a Consul session.
    #[prost(string, tag = "8")]
    pub(crate) session: String,
    #[prost(message, optional, tag = "9")]
    pub(crate) client: Option<ClientIdentity>,
    /// The moment of `token`, which a query adds. A summary has its first end here.
    #[prost(message, optional, tag = "10")]
    pub(crate) start: Option<Moment>,
    /// `None` while the key exists.
    #[prost(message, optional, tag = "11")]
    pub(crate) end: Option<Moment>,
    #[prost(message, optional, tag = "12")]
    pub(crate) ending: Option<Ending>,
    /// The key is in the queue of a semaphore.
    #[prost(bool, tag = "13")]
    pub(crate) is_permit: bool,
    /// Whether no older key blocked this one just before its end, if the store was asked.
    #[prost(bool, optional, tag = "14")]
    pub(crate) was_unblocked: Option<bool>,
    /// The number of keys in a summary, and otherwise 0.
    #[prost(uint64, tag = "15")]
    pub(crate) changes: u64,
}

/// The fields of a [`Hold`] that a scan needs of every record.
#[derive(Clone, PartialEq, Message)]
pub(crate) struct HoldHead {
    #[prost(bytes = "vec", tag = "1")]
    pub(crate) name: Vec<u8>,
    #[prost(int64, tag = "2")]
    pub(crate) settled: i64,
}

/// The keys that a caller must be allowed to read in order to see a hold.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Permission<'a> {
    Key(&'a [u8]),
    /// All keys with this prefix.
    Queue(&'a [u8]),
    /// Likewise, or the service that has this prefix.
    Service(&'a [u8]),
}

impl Hold {
    /// Describes a stored key, unless it has no place in a timeline. Only Consul's locks need `value`.
    pub(crate) fn of_key(key: &[u8], value: &[u8], lease: LeaseId, is_endpoint: bool) -> Option<Self> {
        if let Some(locked) = key.strip_prefix(Table::Holders.prefix()) {
            let session: String = consul_records::decode(value)?;
            let key = Table::Values.key(locked);
            // Each contender of a semaphore locks a key of its own, which ends in its session.
            let name = key.strip_suffix(format!("/{session}").as_bytes()).unwrap_or(&key);
            return Some(Self { session, ..Self::new(Shape::Consul, name, &key, LeaseId::NONE)? });
        }
        if is_reserved(key) || key.starts_with(CHECKS_PREFIX) {
            return None;
        }

        let queue = session::lock_prefix(key, lease);
        // etcd's clients may name an endpoint after its lease, but only a lock's key has a further segment.
        let has_place = queue.is_some_and(|prefix| key[prefix.len()..].contains(&b'/'));
        let may_be_instance = is_endpoint && !has_place && !key.starts_with(consul_records::ROOT);
        if let Some(prefix) = service_prefix_of(key).filter(|_| may_be_instance) {
            let name = &prefix[..prefix.len() - 1];
            let decoded = service_with_prefix(prefix).filter(|_| !name.contains(&b'/'));
            return Self::new(Shape::Instance, decoded.as_deref().map_or(name, str::as_bytes), key, lease);
        }
        match queue {
            Some(prefix) => Self::new(Shape::Queued, &prefix[..prefix.len() - 1], key, lease),
            None if lease != LeaseId::NONE => Self::new(Shape::Leased, key, key, lease),
            None => None,
        }
    }

    pub(crate) fn new(shape: Shape, name: &[u8], key: &[u8], lease: LeaseId) -> Option<Self> {
        // This allows for Consul's prefix and for `/.lock`.
        (name.len() <= MAX_NAME_BYTES + 32).then(|| Self {
            shape: shape.into(),
            name: name.to_vec(),
            key: key[..key.len().min(MAX_KEY_BYTES)].to_vec(),
            lease: lease.0,
            ..Self::default()
        })
    }

    #[must_use]
    pub fn permission(&self) -> Permission<'_> {
        match self.shape() {
            Shape::Leased | Shape::Consul => Permission::Key(&self.key),
            Shape::Queued => Permission::Queue(self.key.get(..=self.name.len()).unwrap_or_default()),
            Shape::Instance => Permission::Service(service_prefix_of(&self.key).unwrap_or_default()),
        }
    }

    pub(crate) fn is_summary(&self) -> bool {
        self.changes > 0
    }

    /// A key that exists ends after every revision.
    pub(crate) fn end_revision(&self) -> i64 {
        self.end.map_or(i64::MAX, |end| end.revision)
    }

    /// The same on every member. A key that passes from one lease or session to another keeps its token.
    pub(crate) fn identity(&self) -> (i64, &[u8], i64, &str, bool) {
        (self.token, &self.key, self.lease, &self.session, self.is_summary())
    }
}

/// Returns `SERVICE/` of an endpoint record. Its address may have slashes, as in `unix:///run/a`.
fn service_prefix_of(key: &[u8]) -> Option<&[u8]> {
    let before_path = key.windows(2).position(|pair| pair == b":/").unwrap_or(key.len());
    key[..before_path].iter().rposition(|byte| *byte == b'/').map(|slash| &key[..=slash])
}
