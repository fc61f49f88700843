//! The auth records: one status, one per user, one per role, and one per deleted user.
//!
//! In version 1, integers are varints, and strings and bytes are length-prefixed:
//!
//! - Status: an enabled byte (0 or 1), the auth revision, and the oldest revision whose tokens are valid.
//! - User: a no-password byte (0 or 1), the revision that created the user or its password, the password hash, the role
//!   count, and the sorted roles.
//! - Role: the permission count, then each permission's type, key and range end, sorted by key.
//! - Deleted user: nothing after the version.

use bytes::{Buf, BufMut, Bytes, BytesMut};
use conclave_storage::engine::{self, Batch, Family, Key, Read};
use conclave_wire::authpb::{Permission, permission::Type};
use prost::encoding::{decode_varint, encode_varint};

use super::ROOT;

/// First byte of every value.
const VERSION: u8 = 1;

/// The cluster's authentication status.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Status {
    pub enabled: bool,
    /// The auth revision of the last change.
    pub revision: u64,
    /// Tokens issued before this revision are invalid, because authentication was disabled since.
    pub tokens_since: u64,
}

impl Status {
    /// The status of a store that has never used authentication.
    pub const FIRST: Self = Self { enabled: false, revision: 1, tokens_since: 1 };
}

#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct User {
    /// The user authenticates by certificate only.
    pub no_password: bool,
    /// The auth revision that created the user or set its current password.
    pub since: u64,
    /// The bcrypt hash. If empty, no password matches.
    pub password_hash: Bytes,
    /// Sorted by name.
    pub roles: Vec<String>,
}

impl User {
    #[must_use]
    pub fn is_root(&self) -> bool {
        self.roles.iter().any(|role| role == ROOT)
    }
}

#[must_use]
pub fn status(read: &impl Read) -> Status {
    let value = read.get(&Key::AuthStatus);
    value.map_or(Status::FIRST, |value| decode_status(&value).unwrap_or_else(|| unreadable("the status")))
}

/// Returns the user, if it exists.
#[must_use]
pub fn user(read: &impl Read, name: &str) -> Option<User> {
    let value = read.get(&Key::User(name.as_bytes()))?;
    Some(decode_user(&value).unwrap_or_else(|| unreadable(name)))
}

/// Returns a role's permissions sorted by key, if the role exists.
#[must_use]
pub fn role(read: &impl Read, name: &str) -> Option<Vec<Permission>> {
    let value = read.get(&Key::Role(name.as_bytes()))?;
    Some(decode_role(&value).unwrap_or_else(|| unreadable(name)))
}

/// Names of all users, in order.
#[must_use]
pub fn users(read: &impl Read) -> Vec<String> {
    names(read, Key::USERS)
}

/// Names of all roles, in order.
#[must_use]
pub fn roles(read: &impl Read) -> Vec<String> {
    names(read, Key::ROLES)
}

/// Names of all users that were deleted and not added again, in order.
#[must_use]
pub fn deleted_users(read: &impl Read) -> Vec<String> {
    names(read, Key::DELETED_USERS)
}

pub(super) fn is_deleted_user(read: &impl Read, name: &str) -> bool {
    read.get(&Key::DeletedUser(name.as_bytes())).is_some()
}

fn names(read: &impl Read, prefix: &[u8]) -> Vec<String> {
    let mut found = Vec::new();
    let mut cursor = read.scan(Family::Auth, prefix, None);
    while cursor.valid() && cursor.key().starts_with(prefix) {
        let name = match Key::decode(Family::Auth, cursor.key()) {
            Ok(Key::User(name) | Key::Role(name) | Key::DeletedUser(name)) => String::from_utf8(name.to_vec()).ok(),
            _ => None,
        };
        found.push(name.unwrap_or_else(|| unreadable("a name")));
        cursor.next();
    }
    found
}

pub fn put_status(batch: &mut Batch, status: Status) {
    batch.put(&Key::AuthStatus, encode_status(status));
}

pub fn put_user(batch: &mut Batch, name: &str, user: &User) {
    batch.put(&Key::User(name.as_bytes()), encode_user(user));
}

pub fn put_role(batch: &mut Batch, name: &str, permissions: &[Permission]) {
    batch.put(&Key::Role(name.as_bytes()), encode_role(permissions));
}

pub fn put_deleted_user(batch: &mut Batch, name: &str) {
    batch.put(&Key::DeletedUser(name.as_bytes()), Bytes::from_static(&[VERSION]));
}

fn unreadable(description: &str) -> ! {
    engine::fatal("reading the table of users and roles", format!("the record of {description} cannot be read"))
}

pub(super) fn encode_status(status: Status) -> Bytes {
    let mut out = BytesMut::with_capacity(12);
    out.put_u8(VERSION);
    out.put_u8(u8::from(status.enabled));
    encode_varint(status.revision, &mut out);
    encode_varint(status.tokens_since, &mut out);
    out.freeze()
}

pub(super) fn decode_status(value: &[u8]) -> Option<Status> {
    let mut rest = strip_version_byte(value)?;
    let enabled = take_bool(&mut rest)?;
    let revision = decode_varint(&mut rest).ok()?;
    let tokens_since = decode_varint(&mut rest).ok()?;
    rest.is_empty().then_some(Status { enabled, revision, tokens_since })
}

pub(super) fn encode_user(user: &User) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(VERSION);
    out.put_u8(u8::from(user.no_password));
    encode_varint(user.since, &mut out);
    put_bytes(&mut out, &user.password_hash);
    encode_varint(user.roles.len() as u64, &mut out);
    user.roles.iter().for_each(|role| put_bytes(&mut out, role.as_bytes()));
    out.freeze()
}

pub(super) fn decode_user(value: &[u8]) -> Option<User> {
    let mut rest = strip_version_byte(value)?;
    let no_password = take_bool(&mut rest)?;
    let since = decode_varint(&mut rest).ok()?;
    let password_hash = take_bytes(&mut rest)?;
    let count = decode_varint(&mut rest).ok()?;
    // Each role takes at least one byte, so the input's length bounds this loop even if `count` is wrong.
    let roles = (0..count).map(|_| String::from_utf8(take_bytes(&mut rest)?.to_vec()).ok()).collect::<Option<_>>()?;
    rest.is_empty().then_some(User { no_password, since, password_hash, roles })
}

pub(super) fn encode_role(permissions: &[Permission]) -> Bytes {
    let mut out = BytesMut::new();
    out.put_u8(VERSION);
    encode_varint(permissions.len() as u64, &mut out);
    for permission in permissions {
        out.put_u8(u8::try_from(permission.perm_type).expect("only types that etcd names are granted"));
        put_bytes(&mut out, &permission.key);
        put_bytes(&mut out, &permission.range_end);
    }
    out.freeze()
}

pub(super) fn decode_role(value: &[u8]) -> Option<Vec<Permission>> {
    let mut rest = strip_version_byte(value)?;
    let count = decode_varint(&mut rest).ok()?;
    let mut permission = || {
        let perm_type = i32::from(rest.try_get_u8().ok()?);
        Type::try_from(perm_type).ok()?;
        Some(Permission { perm_type, key: take_bytes(&mut rest)?, range_end: take_bytes(&mut rest)? })
    };
    let permissions = (0..count).map(|_| permission()).collect::<Option<_>>()?;
    rest.is_empty().then_some(permissions)
}

fn strip_version_byte(value: &[u8]) -> Option<&[u8]> {
    value.split_first().filter(|(version, _)| **version == VERSION).map(|(_, rest)| rest)
}

fn take_bool(rest: &mut &[u8]) -> Option<bool> {
    match rest.try_get_u8().ok()? {
        0 => Some(false),
        1 => Some(true),
        _ => None,
    }
}

fn put_bytes(out: &mut BytesMut, bytes: &[u8]) {
    encode_varint(bytes.len() as u64, out);
    out.put_slice(bytes);
}

fn take_bytes(rest: &mut &[u8]) -> Option<Bytes> {
    let length = usize::try_from(decode_varint(rest).ok()?).ok()?;
    let (bytes, after) = rest.split_at_checked(length)?;
    *rest = after;
    Some(Bytes::copy_from_slice(bytes))
}
