//! Decides which users get no certificate yet.
//!
//! While authentication is off, any certificate can read and write all keys. `auth: Disabled` asks for that, and
//! `auth: Enabled` keeps users out until authentication is on. With `Unmanaged`, a user's first certificate waits until
//! the members enforce its permissions. An issued certificate is always renewed, because an application depends on it.

use std::collections::BTreeSet;

use crate::{
    manifest::Names,
    observe::Objects,
    resource::{Auth, ConclaveUser, TlsMode, declared_users},
};

/// Returns the users whose first certificate must wait. `is_enforced` tells whether members check a user's permissions.
#[must_use]
pub fn withheld_users(objects: &Objects, is_enforced: impl Fn(&str) -> bool) -> BTreeSet<String> {
    let spec = &objects.cluster.spec;
    if spec.auth != Auth::Unmanaged || spec.tls.mode != TlsMode::Auto {
        return BTreeSet::new();
    }

    // The status remembers a Secret that was just deleted, which is how an administrator asks for a new key.
    let has_certificate = |name: &str, user: &ConclaveUser| {
        objects.secret(&Names::of(&objects.cluster).user_secret(name)).is_some()
            || user.status.as_ref().is_some_and(|status| status.secret.is_some())
    };
    let users = declared_users(&objects.users).into_iter();
    users.filter(|(name, user)| !has_certificate(name, user) && !is_enforced(name)).map(|(name, _)| name).collect()
}
