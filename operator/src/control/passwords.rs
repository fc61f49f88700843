//! Keeps passwords in step with their Secrets.

use std::collections::BTreeMap;

use kube::ResourceExt;

use crate::{
    access::{Found, ROOT},
    manifest::CLUSTER,
    members::{Credentials, PASSWORD_ROLE, set_password},
    observe::Objects,
    resource::{SecretKey, declared_users},
};

/// The declared password of each managed user, or why it cannot be read. Never printed.
#[derive(Clone, Default, PartialEq)]
pub(super) struct Passwords(BTreeMap<String, Result<Option<String>, String>>);

impl Passwords {
    pub(super) fn declared(objects: &Objects) -> Self {
        let users = declared_users(&objects.users).into_iter().map(|(name, user)| (name, &user.spec.password_secret));
        let all = users.chain([(ROOT.to_owned(), &objects.cluster.spec.root_password_secret)]);
        Self(
            all.map(|(user, source)| (user, source.as_ref().map(|source| read(objects, source)).transpose())).collect(),
        )
    }

    /// Applies the passwords that differ from `applied`, and returns the failures by user. An unreadable Secret leaves the
    /// password as it is.
    pub(super) async fn apply(
        &self,
        applied: &mut Self,
        url: &str,
        tls: Option<&Credentials>,
        found: &Found,
    ) -> BTreeMap<String, String> {
        let mut failures = BTreeMap::new();
        applied.0.retain(|user, password| found.users.contains_key(user) && self.0.get(user) == Some(password));
        for (user, password) in &self.0 {
            let result = match password {
                _ if applied.0.contains_key(user) => continue,
                Err(reason) => Err(reason.clone()),
                Ok(None) if !found.users.get(user).is_some_and(|roles| roles.contains(PASSWORD_ROLE)) => Ok(()),
                Ok(password) => set_password(url, tls, user, password.as_deref())
                    .await
                    .map_err(|status| status.message().to_owned()),
            };
            match result {
                Ok(()) => drop(applied.0.insert(user.clone(), password.clone())),
                Err(reason) => {
                    drop(failures.insert(user.clone(), format!("cannot set the password of {user}: {reason}")))
                }
            }
        }
        failures
    }
}

fn read(objects: &Objects, SecretKey { name, key }: &SecretKey) -> Result<String, String> {
    let missing = || format!("there is no Secret {name} with the label {CLUSTER}={}", objects.cluster.name_any());
    let value = objects.secret(name).ok_or_else(missing)?.data.as_ref().and_then(|data| data.get(key));
    let text = value.and_then(|value| String::from_utf8(value.0.clone()).ok()).filter(|text| !text.is_empty());
    text.ok_or_else(|| format!("key {key} of Secret {name} is missing, empty or not UTF-8"))
}
