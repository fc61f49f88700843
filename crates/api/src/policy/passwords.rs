//! Hashes and verifies passwords with bcrypt on dedicated threads.
//!
//! Each operation deliberately takes about 50 ms of CPU, so threads and waiters are limited, and only callers that may
//! change users can have a password hashed. An unknown user takes as long as a wrong password, so timing does not
//! reveal which users exist.

use std::{
    io,
    sync::{Arc, OnceLock},
};

use bytes::Bytes;
use conclave_state::{
    auth::User,
    error::{Code, Error},
};

use crate::{Readers, pipeline::status::Status};

/// bcrypt ignores further bytes, and etcd rejects longer passwords.
const MAX_BYTES: usize = 72;

pub struct Passwords {
    threads: Arc<Readers>,
    cost: u32,
    /// A dummy hash, verified when the user does not exist.
    dummy_hash: Arc<OnceLock<String>>,
}

impl Passwords {
    /// Starts the pool. `cost` is the base-2 logarithm of bcrypt's rounds, from 4 to 31. `threads` limits concurrent
    /// checks, leaving the other CPUs free.
    ///
    /// # Errors
    /// Fails if a thread cannot be spawned.
    pub fn start(cost: u32, threads: usize) -> io::Result<Self> {
        Ok(Self { threads: Arc::new(Readers::start_named("password", threads)?), cost, dummy_hash: Arc::default() })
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

    /// Whether the password is the user's.
    pub(crate) async fn verify(&self, user: Option<User>, password: String) -> Result<bool, Error> {
        let cost = self.cost;
        let cached_dummy = Arc::clone(&self.dummy_hash);
        let work = move || {
            let dummy_hash = || cached_dummy.get_or_init(|| bcrypt::hash("", cost).unwrap_or_default()).clone();
            let user_exists = user.is_some();
            let hash = match user {
                Some(user) => String::from_utf8(user.password_hash.to_vec()).unwrap_or_default(),
                None => dummy_hash(),
            };
            // A malformed hash matches no password.
            password.len() <= MAX_BYTES && bcrypt::verify(password, &hash).unwrap_or(false) && user_exists
        };
        self.threads.run(work).await
    }
}
