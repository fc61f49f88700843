//! Hashes and verifies passwords with bcrypt on dedicated threads.
//!
//! Each operation deliberately takes about 50 ms of CPU, so threads and waiters are limited, and only callers that may
//! change users can have a password hashed. An unknown user takes as long as a wrong password, so timing does not
//! reveal which users exist. A correct password is checked only once (`accepted_passwords`).

use std::{
    io,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use conclave_state::{
    auth::User,
    error::{Code, Error},
};

use super::accepted_passwords::{AcceptedPasswords, Fingerprint};
use crate::{Readers, pipeline::status::Status};

/// bcrypt ignores further bytes, and etcd rejects longer passwords.
const MAX_BYTES: usize = 72;

pub struct Passwords {
    threads: Arc<Readers>,
    cost: u32,
    /// A dummy hash, verified when the user does not exist.
    dummy_hash: Arc<OnceLock<String>>,
    accepted: Arc<AcceptedPasswords>,
}

impl Passwords {
    /// Starts the pool. `cost` is the base-2 logarithm of bcrypt's rounds, from 4 to 31. `threads` limits concurrent
    /// checks, leaving the other CPUs free.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn start(cost: u32, threads: usize) -> io::Result<Self> {
        Ok(Self {
            threads: Arc::new(Readers::start_named("password", threads)?),
            cost,
            dummy_hash: Arc::default(),
            accepted: Arc::new(AcceptedPasswords::new()),
        })
    }

    #[must_use]
    pub fn pool(&self) -> Arc<Readers> {
        Arc::clone(&self.threads)
    }

    /// The hash of a new password.
    ///
    /// # Errors
    /// Fails if the password is too long, or too many callers are waiting.
    pub async fn hash(&self, password: String) -> Result<Bytes, Status> {
        if password.len() > MAX_BYTES {
            return Err(Status::new(Code::Unknown, "bcrypt: password length exceeds 72 bytes"));
        }
        let cost = self.cost;
        let hashed = self.threads.run(move || bcrypt::hash(password, cost)).await?;
        hashed
            .map(Bytes::from)
            .map_err(|error| Status::with(Code::Unknown, format!("conclave: cannot hash the password: {error}")))
    }

    /// Returns a value that identifies the credentials within this process.
    pub(crate) fn fingerprint(&self, name: &str, password: &str) -> Fingerprint {
        self.accepted.fingerprint(&[name.as_bytes(), password.as_bytes()])
    }

    /// Whether the password is that of `user`, the record that is stored under `name`.
    pub(crate) async fn verify(&self, name: &str, user: Option<User>, password: String) -> Result<bool, Error> {
        if password.len() > MAX_BYTES {
            return Ok(false);
        }
        let stored_hash = user.as_ref().map(|user| &user.password_hash[..]).unwrap_or_default();
        let fingerprint = self.accepted.fingerprint(&[name.as_bytes(), stored_hash, password.as_bytes()]);
        if self.accepted.accepts_at_once(name, &fingerprint) {
            return Ok(true);
        }

        let cost = self.cost;
        let cached_dummy = Arc::clone(&self.dummy_hash);
        let run_bcrypt = move || {
            let dummy_hash = || cached_dummy.get_or_init(|| bcrypt::hash("", cost).unwrap_or_default()).clone();
            let user_exists = user.is_some();
            let hash = match user {
                Some(user) => String::from_utf8(user.password_hash.to_vec()).unwrap_or_default(),
                None => dummy_hash(),
            };
            // A malformed hash matches no password.
            bcrypt::verify(password, &hash).unwrap_or(false) && user_exists
        };
        let accepted = Arc::clone(&self.accepted);
        let name = name.to_owned();
        self.threads.run(move || accepted.check(&name, &fingerprint, run_bcrypt)).await
    }
}

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::sync::mpsc;

    use futures::FutureExt;

    use super::*;

    async fn user_with(passwords: &Passwords, password: &str) -> User {
        User { password_hash: passwords.hash(password.to_owned()).await.unwrap(), ..User::default() }
    }

    #[tokio::test]
    async fn only_an_accepted_password_skips_the_queue() {
        let passwords = Passwords::start(4, 1).unwrap();
        let user = user_with(&passwords, "right").await;
        let verify = |password: &str| passwords.verify("app", Some(user.clone()), password.to_owned());
        assert_eq!(verify("right").await, Ok(true));

        let (_release, released) = mpsc::channel::<()>();
        let mut blocker = Box::pin(passwords.threads.run(move || released.recv()));
        assert!(blocker.as_mut().now_or_never().is_none());
        assert_eq!(verify("right").now_or_never(), Some(Ok(true)));
        assert_eq!(verify("wrong").now_or_never(), None);
    }

    #[tokio::test]
    async fn a_changed_password_or_deleted_user_is_rejected_at_once() {
        let passwords = Passwords::start(4, 1).unwrap();
        let original = user_with(&passwords, "old").await;
        let changed = user_with(&passwords, "new").await;

        for later in [Some(changed.clone()), Some(User::default()), None] {
            assert_eq!(passwords.verify("app", Some(original.clone()), "old".to_owned()).await, Ok(true));
            assert_eq!(passwords.verify("app", later, "old".to_owned()).await, Ok(false));
        }
        assert_eq!(passwords.verify("app", Some(changed), "new".to_owned()).await, Ok(true));
    }
}
