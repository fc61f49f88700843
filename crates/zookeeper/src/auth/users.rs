//! The users file. DIGEST-MD5 needs the passwords themselves, so it cannot use the cluster's bcrypt hashes.

use std::collections::BTreeMap;

use subtle::ConstantTimeEq;

/// Passwords by user name.
#[derive(Default)]
pub struct Users(BTreeMap<String, String>);

/// Why a users file is invalid.
#[derive(Debug, thiserror::Error)]
pub enum UsersError {
    #[error("line {line} contains a control character")]
    ControlCharacter { line: usize },
    #[error("line {line} is not of the form user:password")]
    Malformed { line: usize },
    #[error("line {line} repeats the user {user:?}")]
    RepeatedUser { line: usize, user: String },
    #[error("the file lists no users")]
    Empty,
}

impl Users {
    /// Parses lines of `user:password`, ignoring blank lines and lines that start with `#`.
    ///
    /// # Errors
    /// Names the invalid line by its number, since its text may be a password.
    pub fn parse(text: &str) -> Result<Self, UsersError> {
        let mut users = BTreeMap::new();
        for (number, line) in (1..).zip(text.lines().map(str::trim)) {
            if line.is_empty() || line.starts_with('#') {
                continue;
            }
            if line.contains(char::is_control) {
                return Err(UsersError::ControlCharacter { line: number });
            }
            let entry = line.split_once(':').filter(|(user, password)| !user.is_empty() && !password.is_empty());
            let (user, password) = entry.ok_or(UsersError::Malformed { line: number })?;
            if users.insert(user.to_owned(), password.to_owned()).is_some() {
                return Err(UsersError::RepeatedUser { line: number, user: user.to_owned() });
            }
        }
        if users.is_empty() {
            return Err(UsersError::Empty);
        }
        Ok(Self(users))
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub(super) fn password(&self, user: &str) -> Option<&str> {
        self.0.get(user).map(String::as_str)
    }

    /// Returns whether `credentials` is a listed `user:password`.
    pub(super) fn accept(&self, credentials: &[u8]) -> bool {
        let Some((user, given)) = str::from_utf8(credentials).ok().and_then(|text| text.split_once(':')) else {
            return false;
        };
        self.password(user).is_some_and(|password| password.as_bytes().ct_eq(given.as_bytes()).into())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn windows_files_are_read_and_errors_name_their_line() {
        let users = Users::parse("ann:a:b\r\n\r\n# comment\r\nbob:é").expect("the file is valid");
        assert!(users.accept(b"ann:a:b") && users.accept("bob:é".as_bytes()) && !users.accept(b"ann:a"));
        for text in ["a:b\nsecret", "a:b\na:secret", "a:b\nc:", "a:b\nc:secret\rd:e"] {
            let parsed = Users::parse(text).map_err(|error| error.to_string());
            assert!(parsed.is_err_and(|error| error.starts_with("line 2") && !error.contains("secret")));
        }
    }
}
