//! The error of every operation on a backup location.

use std::fmt;

/// A failure, with hints for the user.
#[derive(Debug, thiserror::Error)]
pub struct BackupError {
    pub kind: ErrorKind,
    text: String,
    pub hints: Vec<String>,
    /// The store responded and refused the request, so it may still serve requests for other objects.
    pub(crate) is_refusal: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ErrorKind {
    /// A location, key file or setting is invalid, so a retry cannot succeed.
    InvalidOption,
    /// The store, its contents or a local file prevented the operation.
    Failed,
}

impl fmt::Display for BackupError {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.text)?;
        self.hints.iter().try_for_each(|hint| write!(f, "\nHint:  {hint}"))
    }
}

impl BackupError {
    pub(crate) fn new(text: impl Into<String>) -> Self {
        Self { kind: ErrorKind::Failed, text: text.into(), hints: Vec::new(), is_refusal: false }
    }

    pub(crate) fn invalid_option(text: impl Into<String>) -> Self {
        Self { kind: ErrorKind::InvalidOption, ..Self::new(text) }
    }

    pub(crate) fn hint(mut self, hint: impl Into<String>) -> Self {
        self.hints.push(hint.into());
        self
    }

    /// Wraps the message in context.
    pub(crate) fn within(self, wrap: impl FnOnce(String) -> String) -> Self {
        Self { text: wrap(self.text), ..self }
    }

    pub fn text(&self) -> &str {
        &self.text
    }
}
