//! `--token-file`, for the calls that do not go through the client library.

use std::{
    path::PathBuf,
    sync::{Mutex, MutexGuard, PoisonError},
};

use conclave_client::read_token_file;

pub(super) struct TokenFile {
    pub(super) path: PathBuf,
    /// The last token that a member accepted, or else the file's first.
    fallback: Mutex<String>,
}

impl TokenFile {
    pub(super) fn new(path: PathBuf, first_token: String) -> Self {
        Self { path, fallback: Mutex::new(first_token) }
    }

    /// The file may be missing or empty while it is renewed.
    pub(super) fn newest(&self) -> String {
        read_token_file(&self.path).unwrap_or_else(|_| self.fallback().clone())
    }

    pub(super) fn fallback(&self) -> MutexGuard<'_, String> {
        self.fallback.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
