//! Keeps passwords in step with their Secrets.

use std::collections::BTreeMap;

use kube::ResourceExt;

use crate::{
    access::{ObservedAccess, PASSWORD_ROLE, ROOT},
    manifest::CLUSTER,
    members::{Credentials, set_password},
    observe::Objects,
    resource::{SecretKey, declared_users},
};

/// The declared password of each managed user, or why it cannot be read. `Ok(None)` means that the user declares none.
/// The type has no `Debug`, so that it is never printed.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Passwords(BTreeMap<String, Result<Option<String>, SecretError>>);

/// Why a password cannot be read from its Secret.
#[derive(Clone, Debug, PartialEq, thiserror::Error)]
enum SecretError {
    #[error("there is no Secret {name} with the label {label}={cluster}", label = CLUSTER)]
    Missing { name: String, cluster: String },
    #[error("key {key} of Secret {name} is missing, empty or not UTF-8")]
    InvalidKey { name: String, key: String },
}

impl Passwords {
    pub(super) fn declared(objects: &Objects) -> Self {
        let users = declared_users(&objects.users).into_iter().map(|(name, user)| (name, &user.spec.password_secret));
        let root = (ROOT.to_owned(), &objects.cluster.spec.root_password_secret);
        let mut passwords = BTreeMap::new();
        for (user, source) in users.chain([root]) {
            passwords.insert(user, source.as_ref().map(|source| read(objects, source)).transpose());
        }
        Self(passwords)
    }

    /// Sets or revokes passwords through the leader at `url`, and returns the failures by user. An unreadable Secret
    /// leaves the password as it is.
    ///
    /// `applied` holds the entries that earlier calls have applied. They are skipped, and each success is added.
    pub(super) async fn apply_changed(
        &self,
        applied: &mut Self,
        url: &str,
        tls: Option<&Credentials>,
        current: &ObservedAccess,
    ) -> BTreeMap<String, String> {
        let mut failures = BTreeMap::new();
        // Forget the passwords that have changed, and those of deleted users.
        applied.0.retain(|user, password| current.users.contains_key(user) && self.0.get(user) == Some(password));
        for (user, password) in &self.0 {
            if applied.0.contains_key(user) {
                continue;
            }

            let result = match password {
                Err(error) => Err(error.to_string()),
                // No password is declared. The operator revokes only one that it has set, which `PASSWORD_ROLE` marks.
                Ok(None) if !current.users.get(user).is_some_and(|roles| roles.contains(PASSWORD_ROLE)) => Ok(()),
                Ok(password) => set_password(url, tls, user, password.as_deref())
                    .await
                    .map_err(|status| status.message().to_owned()),
            };
            if let Err(reason) = result {
                failures.insert(user.clone(), format!("cannot set the password of {user}: {reason}"));
            } else {
                applied.0.insert(user.clone(), password.clone());
            }
        }
        failures
    }
}

fn read(objects: &Objects, SecretKey { name, key }: &SecretKey) -> Result<String, SecretError> {
    let missing = || SecretError::Missing { name: name.clone(), cluster: objects.cluster.name_any() };
    let value = objects.secret(name).ok_or_else(missing)?.data.as_ref().and_then(|data| data.get(key));
    let text = value.and_then(|value| String::from_utf8(value.0.clone()).ok()).filter(|text| !text.is_empty());
    text.ok_or_else(|| SecretError::InvalidKey { name: name.clone(), key: key.clone() })
}
