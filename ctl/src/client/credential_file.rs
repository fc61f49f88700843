//! Follows a file with a password or token.
//!
//! The file may be ahead of the cluster: the operator applies a password late, and a token's key may not have reached
//! the members. So a login also tries what the file held before.

use std::{
    env,
    path::{Path, PathBuf},
    process::Command,
    sync::{Arc, Mutex, MutexGuard, PoisonError},
    thread,
    time::Duration,
};

use super::{Config, Credentials};
use crate::{cli::Globals, print::warn};

/// Passes a file's path and earlier values, one per line, to a `conclavectl` that this one runs. No other program gets it.
pub(crate) const EARLIER_PASSWORDS: &str = "CONCLAVE_EARLIER_PASSWORDS";
/// Enough for the newest value, the one before it, and the last accepted one.
const MAX_VALUES: usize = 3;
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct CredentialFile {
    pub(super) path: PathBuf,
    /// Returns `None` if the file is missing or empty, as it may be while it is replaced.
    read: fn(&Path) -> Option<String>,
    history: Mutex<History>,
}

struct History {
    /// Newest first, and never empty.
    values: Vec<String>,
    accepted: Option<String>,
}

impl CredentialFile {
    pub(super) fn follow(path: &Path, first: String, read: fn(&Path) -> Option<String>) -> Arc<Self> {
        let inherited = env::var(EARLIER_PASSWORDS).unwrap_or_default();
        let earlier = inherited.strip_prefix(&format!("{}\n", path.display())).unwrap_or_default();
        let values = [first].into_iter().chain(earlier.lines().map(str::to_owned)).take(MAX_VALUES).collect();
        let file =
            Arc::new(Self { path: path.to_owned(), read, history: Mutex::new(History { values, accepted: None }) });

        // A stream can last for days without a login, and the value of its last login is then of no use.
        let followed = Arc::downgrade(&file);
        thread::spawn(move || {
            loop {
                thread::sleep(REREAD_INTERVAL);
                let Some(file) = followed.upgrade() else { return };
                file.reread();
            }
        });
        file
    }

    fn history(&self) -> MutexGuard<'_, History> {
        self.history.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn reread(&self) {
        let Some(newest) = (self.read)(&self.path) else { return };
        let History { values, accepted } = &mut *self.history();
        values.retain(|value| *value != newest);
        values.insert(0, newest);
        if values.len() > MAX_VALUES {
            let keeps_oldest = values.last() == accepted.as_ref();
            values.remove(if keeps_oldest { MAX_VALUES - 1 } else { MAX_VALUES });
        }
    }

    pub(super) fn newest(&self) -> String {
        self.reread();
        self.last_read()
    }

    /// Like [`Self::newest`], but never waits for the file system. The value may be [`REREAD_INTERVAL`] old.
    pub(super) fn last_read(&self) -> String {
        self.history().values[0].clone()
    }

    /// Returns the values to try after the newest has been refused.
    pub(super) fn earlier(&self) -> Vec<String> {
        self.history().values[1..].to_vec()
    }

    pub(super) fn record_accepted(&self, value: String) {
        self.history().accepted = Some(value);
    }

    pub(super) fn pass_earlier_to(&self, conclavectl: &mut Command) {
        self.reread();
        conclavectl.env(EARLIER_PASSWORDS, format!("{}\n{}", self.path.display(), self.earlier().join("\n")));
    }
}

impl Config {
    /// Names the mistakes that a member's refusal would not explain.
    pub(crate) fn warn_about_credential_files(&self, globals: &Globals) {
        match &self.credentials {
            None if !globals.password_file.is_empty() => {
                warn("the environment's password file is not used without a user; set CONCLAVECTL_USER or --user");
            }
            // Members log nothing about such a text, because it could be a token of Consul's clients.
            Some(Credentials::TokenFile(file)) if !resembles_token(&file.newest()) => {
                let path = file.path.display();
                warn(format_args!("{path} holds no JWT; write only the token, without quotes, JSON or encoding"));
            }
            _ => {}
        }
    }
}

/// Whether `text` begins like a JWT, with `{"` in base64, or ends like a member's simple token, with a log index.
fn resembles_token(text: &str) -> bool {
    text.starts_with("eyJ") || text.split_once('.').is_some_and(|(_, index)| index.parse::<u64>().is_ok())
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

    use super::*;

    #[test]
    fn the_previous_and_the_accepted_value_are_kept_without_a_login() {
        static READS: AtomicUsize = AtomicUsize::new(1);
        let read = |_: &Path| Some(READS.fetch_add(1, Relaxed).min(3).to_string());
        let file = CredentialFile::follow(Path::new("token"), "0".to_owned(), read);
        file.record_accepted("0".to_owned());

        let has_followed = (0..600).any(|_| {
            thread::sleep(REREAD_INTERVAL / 10);
            file.earlier() == ["2", "0"]
        });
        assert!(has_followed, "{:?}", file.earlier());
    }
}
