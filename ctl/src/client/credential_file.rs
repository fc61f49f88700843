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

use conclave_agent::PasswordSource;
use conclave_client::passwords_in;
use conclave_supervisor::EARLIER_PASSWORDS;

use super::{Config, Credentials};
use crate::{cli::Globals, print::warn};

/// Enough for the newest value, the one before it, and the last accepted one.
const MAX_VALUES: usize = 3;
const REREAD_INTERVAL: Duration = Duration::from_secs(1);

pub(super) struct CredentialFile {
    pub(super) path: PathBuf,
    /// False for a pipe, which can be read only once.
    pub(super) can_change: bool,
    /// Returns `None` if the file is missing or empty, as it may be while it is replaced.
    read: fn(&Path) -> Option<String>,
    history: Mutex<History>,
}

struct History {
    /// The file's texts: newest first, and never empty.
    values: Vec<String>,
    /// The last password or token that worked.
    accepted: Option<String>,
}

impl CredentialFile {
    pub(super) fn follow(path: &Path, first: String, read: fn(&Path) -> Option<String>) -> Arc<Self> {
        let inherited = env::var(EARLIER_PASSWORDS).unwrap_or_default();
        let earlier = match serde_json::from_str::<(String, Vec<String>)>(&inherited) {
            Ok((inherited_path, earlier)) if inherited_path == path.to_string_lossy() => earlier,
            _ => Vec::new(),
        };
        let values = [first].into_iter().chain(earlier).take(MAX_VALUES).collect();
        let history = Mutex::new(History { values, accepted: None });
        let file = Arc::new(Self { path: path.to_owned(), can_change: path.is_file(), read, history });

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
        let Some(newest) = self.can_change.then(|| (self.read)(&self.path)).flatten() else { return };
        let History { values, accepted } = &mut *self.history();
        values.retain(|value| *value != newest);
        values.insert(0, newest);
        if values.len() > MAX_VALUES {
            let oldest = passwords_in(&values[MAX_VALUES], None);
            let keeps_oldest = accepted.as_ref().is_some_and(|accepted| oldest.contains(accepted));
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

    /// Returns the passwords or tokens that a login should try, newest first. A token has only one form.
    pub(super) fn candidates(&self) -> Vec<String> {
        self.reread();
        let History { values, accepted } = &*self.history();
        let mut candidates = Vec::new();
        for candidate in values.iter().flat_map(|value| passwords_in(value, accepted.as_deref())) {
            if !candidates.contains(&candidate) {
                candidates.push(candidate);
            }
        }
        candidates
    }

    pub(super) fn record_accepted(&self, value: String) {
        self.history().accepted = Some(value);
    }

    pub(super) fn pass_earlier_to(&self, conclavectl: &mut Command) {
        self.reread();
        let earlier = serde_json::json!([self.path.to_string_lossy(), self.earlier()]);
        conclavectl.env(EARLIER_PASSWORDS, earlier.to_string());
    }
}

/// A user whose password is in a file.
#[derive(Clone)]
pub(super) struct PasswordFile {
    pub(super) user: String,
    pub(super) file: Arc<CredentialFile>,
}

impl PasswordSource for PasswordFile {
    fn consul_tokens(&self) -> Vec<String> {
        let mut passwords = passwords_in(&self.file.newest(), None);
        if let Some(accepted) = self.file.history().accepted.clone() {
            passwords.retain(|password| *password != accepted);
            passwords.insert(0, accepted);
        }
        passwords.iter().map(|password| format!("{}:{password}", self.user)).collect()
    }

    fn record_accepted(&self, consul_token: &str) {
        self.file.record_accepted(consul_token[self.user.len() + 1..].to_owned());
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
        let file = CredentialFile::follow(&env::current_exe().expect("an existing file"), "0\n".to_owned(), read);
        file.record_accepted("0".to_owned());

        let has_followed = (0..600).any(|_| {
            thread::sleep(REREAD_INTERVAL / 10);
            file.earlier() == ["2", "0\n"]
        });
        assert!(has_followed, "{:?}", file.earlier());
    }

    #[test]
    fn the_form_that_worked_is_tried_first() {
        let file = CredentialFile::follow(Path::new("/nowhere"), "secret\r\n".to_owned(), |_| None);
        assert_eq!(file.candidates(), ["secret", "secret\r\n"]);
        file.record_accepted("secret\r\n".to_owned());
        assert_eq!(file.candidates(), ["secret\r\n", "secret"]);
    }
}
