//! The version table: each member's capabilities, and the cluster's agreed values.
//!
//! Version 1 values use varints. A member's value has its level, then the major, minor and patch of the version that it
//! serves. The cluster's value has the level, then the cluster version and the downgrade target, each as a presence
//! byte followed, if 1, by major and minor.
//!
//! Here, *level* is Conclave's feature level, and a [`Version`] is the etcd version that clients see. `VERSION` is
//! neither: it numbers the encoding of these values.

use bytes::{BufMut, Bytes, BytesMut};
use conclave_storage::{
    engine::{self, Batch, Family, Key, MetaKey, Read},
    types::MemberId,
};
use prost::encoding::{decode_varint, encode_varint};

use super::{AgreedVersions, Capabilities, Version};

/// First byte of every value.
const VERSION: u8 = 1;

pub fn put_member(batch: &mut Batch, member: MemberId, capabilities: Capabilities) {
    batch.put(&Key::MemberVersion(member), encode_capabilities(capabilities));
}

#[must_use]
pub fn member(read: &impl Read, member: MemberId) -> Option<Capabilities> {
    read.get(&Key::MemberVersion(member)).map(|value| read_capabilities(member, &value))
}

/// Returns all published capabilities, sorted by member ID.
#[must_use]
pub fn members(read: &impl Read) -> Vec<(MemberId, Capabilities)> {
    let mut found = Vec::new();
    let mut cursor = read.scan(Family::Meta, Key::MEMBER_VERSIONS, None);
    while cursor.valid() && cursor.key().starts_with(Key::MEMBER_VERSIONS) {
        let Ok(Key::MemberVersion(member)) = Key::decode(Family::Meta, cursor.key()) else {
            engine::fatal("reading the version table", "invalid member ID key")
        };
        found.push((member, read_capabilities(member, cursor.value())));
        cursor.next();
    }
    found
}

pub fn put_cluster(batch: &mut Batch, agreed: &AgreedVersions) {
    batch.put(&Key::Meta(MetaKey::ClusterVersion), encode_agreed(agreed));
}

/// Raises the feature level of a store that is being imported to at least `level`.
pub fn require_level(batch: &mut Batch, level: u32) {
    let agreed = cluster(batch);
    put_cluster(batch, &AgreedVersions { level: agreed.level.max(level), ..agreed });
}

#[must_use]
pub fn cluster(read: &impl Read) -> AgreedVersions {
    let Some(value) = read.get(&Key::Meta(MetaKey::ClusterVersion)) else { return AgreedVersions::FIRST };
    decode_agreed(&value).unwrap_or_else(|| {
        engine::fatal("reading the version of the cluster", "the value is corrupt, or was written by a newer version")
    })
}

fn read_capabilities(member: MemberId, value: &[u8]) -> Capabilities {
    decode_capabilities(value).unwrap_or_else(|| {
        engine::fatal("reading the version table", format!("the value of member {:x} cannot be read", member.0))
    })
}

/// Decodes a cluster version record from outside the store. Returns `None` if it is invalid.
#[must_use]
pub fn agreed_versions(value: &[u8]) -> Option<AgreedVersions> {
    decode_agreed(value)
}

pub(super) fn encode_capabilities(capabilities: Capabilities) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(VERSION);
    for number in [capabilities.level, capabilities.serves.major, capabilities.serves.minor, capabilities.serves.patch]
    {
        encode_varint(u64::from(number), &mut out);
    }
    out.freeze()
}

pub(super) fn decode_capabilities(value: &[u8]) -> Option<Capabilities> {
    let (&VERSION, mut rest) = value.split_first()? else { return None };
    let level = take_u32(&mut rest)?;
    let serves = Version { major: take_u32(&mut rest)?, minor: take_u32(&mut rest)?, patch: take_u32(&mut rest)? };
    rest.is_empty().then_some(Capabilities { level, serves })
}

pub(super) fn encode_agreed(agreed: &AgreedVersions) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(VERSION);
    encode_varint(u64::from(agreed.level), &mut out);
    for version in [agreed.cluster, agreed.downgrade] {
        out.put_u8(u8::from(version.is_some()));
        if let Some(version) = version {
            encode_varint(u64::from(version.major), &mut out);
            encode_varint(u64::from(version.minor), &mut out);
        }
    }
    out.freeze()
}

pub(super) fn decode_agreed(value: &[u8]) -> Option<AgreedVersions> {
    let (&VERSION, mut rest) = value.split_first()? else { return None };
    let level = take_u32(&mut rest)?;
    let cluster = take_version(&mut rest)?;
    let downgrade = take_version(&mut rest)?;
    rest.is_empty().then_some(AgreedVersions { level, cluster, downgrade })
}

fn take_u32(rest: &mut &[u8]) -> Option<u32> {
    u32::try_from(decode_varint(rest).ok()?).ok()
}

#[expect(clippy::option_option, reason = "distinguishes a corrupt value from an absent one")]
fn take_version(rest: &mut &[u8]) -> Option<Option<Version>> {
    let (&presence, after) = rest.split_first()?;
    *rest = after;
    match presence {
        0 => Some(None),
        1 => Some(Some(Version { major: take_u32(rest)?, minor: take_u32(rest)?, patch: 0 })),
        _ => None,
    }
}
