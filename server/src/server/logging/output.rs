//! Log destinations.

use std::{
    fs::{File, OpenOptions},
    io::{self, Write},
    sync::{Mutex, PoisonError},
};

use super::{journal::Journal, rotate::RotatingFile};
use crate::config::{LogOutput, Rotation};

/// One log destination.
pub(super) enum Output {
    Stderr,
    Stdout,
    Journal(Journal),
    /// Each line is appended atomically, even if several processes share the file.
    File(File),
    Rotating(Mutex<RotatingFile>),
}

impl Output {
    /// Opens an output. Without `rotation`, a file grows without limit.
    ///
    /// # Errors
    /// Fails with etcd's message if it cannot be opened.
    pub(super) fn open(output: &LogOutput, rotation: Option<Rotation>) -> Result<Self, String> {
        let reason = |path: &dyn std::fmt::Display, error: io::Error| format!("couldn't open sink \"{path}\": {error}");
        Ok(match (output, rotation) {
            (LogOutput::Stderr, _) => Self::Stderr,
            (LogOutput::Stdout, _) => Self::Stdout,
            (LogOutput::Journal, _) => {
                Self::Journal(Journal::connect().map_err(|error| format!("can't find journal ({error})"))?)
            }
            (LogOutput::File(path), Some(rotation)) => {
                let file = RotatingFile::open(path, rotation).map_err(|error| reason(&path.display(), error))?;
                Self::Rotating(Mutex::new(file))
            }
            (LogOutput::File(path), None) => {
                let file = OpenOptions::new().create(true).append(true).open(path);
                Self::File(file.map_err(|error| reason(&path.display(), error))?)
            }
        })
    }

    /// Writes one line, which must include its newline. This blocks for as long as the output does.
    ///
    /// # Errors
    /// Fails if the line was not completely written.
    pub(super) fn write(&self, line: &[u8]) -> io::Result<()> {
        match self {
            Self::Stderr => io::stderr().write_all(line),
            Self::Stdout => io::stdout().write_all(line),
            Self::Journal(journal) => journal.write(line),
            Self::File(file) => (&*file).write_all(line),
            // Ignore poisoning: each line is one write, so the file is intact.
            Self::Rotating(file) => file.lock().unwrap_or_else(PoisonError::into_inner).write(line),
        }
    }
}
