//! Keeps passwords in step with their Secrets.

use std::collections::BTreeMap;

use kube::ResourceExt;
use tonic::Status;

use super::now_s;
use crate::{
    access::{APPLY_AT_ONCE, ObservedAccess, PASSWORD_ROLE, PasswordChanges, RESTORED_ROLE, ROOT},
    manifest::CLUSTER,
    members::{Credentials, PasswordCheck, check_password, set_password},
    observe::Objects,
    resource::{SecretKey, declared_users},
};

/// The declared password of each managed user, or why it cannot be read. `Ok(None)` means that the user declares none.
/// The type has no `Debug`, so that it is never printed.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Passwords(BTreeMap<String, Result<Option<Password>, SecretError>>);

#[derive(Clone, PartialEq)]
struct Password {
    text: String,
    applies_at_once: bool,
}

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

    pub(super) fn users_with_line_end(&self) -> impl Iterator<Item = &String> {
        self.0.iter().filter_map(|(user, password)| {
            matches!(password, Ok(Some(password)) if password.text.ends_with(['\n', '\r'])).then_some(user)
        })
    }

    /// Sets or revokes passwords through the leader at `url`, and returns the failures by user. An unreadable Secret
    /// leaves the password as it is.
    ///
    /// `applied` holds the entries that earlier calls have applied. They are skipped, and each success is added.
    /// `changes` holds those that wait for the kubelets.
    pub(super) async fn apply_changed(
        &self,
        applied: &mut Self,
        changes: &mut PasswordChanges,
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
                Ok(None) if !current.has_role(user, PASSWORD_ROLE) => Ok(Progress::Applied),
                Ok(password) => apply(user, password.as_ref(), changes, url, tls, current)
                    .await
                    .map_err(|status| status.message().to_owned()),
            };
            match result {
                Ok(Progress::Applied) => _ = applied.0.insert(user.clone(), password.clone()),
                Ok(Progress::Waiting) => {}
                Err(reason) => {
                    _ = failures.insert(user.clone(), format!("cannot set the password of {user}: {reason}"))
                }
            }
        }

        changes.retain(|user| self.0.get(user).is_some_and(Result::is_ok) && !applied.0.contains_key(user));
        failures
    }
}

enum Progress {
    Applied,
    Waiting,
}

/// Sets or revokes a password. Only the replacement of one that clients may be using has to wait.
async fn apply(
    user: &str,
    password: Option<&Password>,
    changes: &mut PasswordChanges,
    url: &str,
    tls: Option<&Credentials>,
    current: &ObservedAccess,
) -> Result<Progress, Status> {
    let may_be_in_use = current.has_role(user, PASSWORD_ROLE) && !current.has_role(user, RESTORED_ROLE);
    if may_be_in_use && let Some(Password { text, applies_at_once: false }) = password {
        let check = if changes.is_scheduled(user, text) {
            PasswordCheck::Wrong
        } else {
            check_password(url, tls, user, text).await?
        };
        match check {
            PasswordCheck::Correct => return Ok(Progress::Applied),
            PasswordCheck::Wrong if !changes.schedule(user, text, now_s()) => return Ok(Progress::Waiting),
            PasswordCheck::Wrong | PasswordCheck::UserHasNone => {}
        }
    }

    set_password(url, tls, user, password.map(|password| password.text.as_str())).await?;
    Ok(Progress::Applied)
}

fn read(objects: &Objects, SecretKey { name, key }: &SecretKey) -> Result<Password, SecretError> {
    let missing = || SecretError::Missing { name: name.clone(), cluster: objects.cluster.name_any() };
    let secret = objects.secret(name).ok_or_else(missing)?;
    let value = secret.data.as_ref().and_then(|data| data.get(key));
    let text = value.and_then(|value| String::from_utf8(value.0.clone()).ok()).filter(|text| !text.is_empty());
    let text = text.ok_or_else(|| SecretError::InvalidKey { name: name.clone(), key: key.clone() })?;

    // No client has logged in to a cluster that is new, just restored, or without authentication.
    let has_logins = objects.cluster.status.as_ref().is_some_and(|status| status.auth_enabled == Some(true));
    let is_urgent = secret.annotations().get(APPLY_AT_ONCE).is_some_and(|value| value == "true");
    Ok(Password { text, applies_at_once: is_urgent || !has_logins })
}
