//! Reports a fatal error with an exit code, a machine-readable cause and a message that includes the remedy.
//!
//! The report is one JSON line on standard error and in the termination log, because the normal log may be redirected
//! or filtered. Start-up errors and later disk failures both use it.

use std::{
    fs::OpenOptions,
    io::{self, Write},
    path::PathBuf,
    sync::OnceLock,
};

use serde_json::json;

/// Exit code for an unrecoverable error in the member's state (`EX_SOFTWARE` in `sysexits.h`).
pub const EXIT_STATE: i32 = 70;

/// Longest text that Kubernetes reads from a termination log.
const MAX_TERMINATION_LOG: usize = 4096;

static TERMINATION_LOG: OnceLock<PathBuf> = OnceLock::new();
static PRINTER: OnceLock<fn(&str)> = OnceLock::new();

/// A fatal error. `cause` is machine-readable; [`Failure::of_disk`] sets it for disk errors.
#[derive(Debug)]
pub struct Failure {
    pub code: i32,
    pub cause: &'static str,
    pub text: String,
}

/// Sets the termination log for [`Failure::report`]. Only the first call has an effect. The file is never created: a
/// container provides it, and it is of no use elsewhere.
pub fn set_termination_log(termination_log: PathBuf) {
    let _ = TERMINATION_LOG.set(termination_log);
}

/// Sets the function that writes a failure's line to standard error, for a program that queues its output. It must
/// flush the log too, and return even if an output is blocked. Only the first call has an effect.
pub fn set_printer(print: fn(&str)) {
    let _ = PRINTER.set(print);
}

/// Returns whether the error means a full disk or an exhausted disk quota.
#[must_use]
pub fn is_full(kind: io::ErrorKind) -> bool {
    matches!(kind, io::ErrorKind::StorageFull | io::ErrorKind::QuotaExceeded)
}

/// Builds the failure for an unrecoverable internal error.
pub fn broken(text: String) -> Failure {
    Failure { code: EXIT_STATE, cause: "state-broken", text }
}

impl Failure {
    /// Classifies a file error as a full or failed disk.
    #[must_use]
    pub fn of_disk(code: i32, kind: io::ErrorKind, text: String) -> Self {
        Self { code, cause: if is_full(kind) { "disk-full" } else { "disk-failed" }, text }
    }

    /// Reports the failure to the log, standard error and the termination log.
    pub fn report(&self) {
        tracing::error!(target: "conclave", error = self.text, cause = self.cause, "fatal error");
        let line = self.line();
        write_termination_log(&line);
        match PRINTER.get() {
            Some(print) => print(&line),
            // Not `eprintln!`: the test harness would capture the line and lose it at the exit.
            None => drop(writeln!(io::stderr(), "{line}")),
        }
    }

    /// Reports the failure and exits immediately. A normal exit would run C++ exit handlers while threads still use
    /// those libraries. All acknowledged writes are already on disk.
    pub fn stop(&self) -> ! {
        self.report();
        signal_hook::low_level::exit(self.code)
    }

    fn line(&self) -> String {
        let line = |message: &str| json!({ "exit": self.code, "cause": self.cause, "message": message }).to_string();
        let whole = line(&self.text);
        // Truncating the line would make it invalid JSON.
        if whole.len() <= MAX_TERMINATION_LOG { whole } else { line("see the log") }
    }
}

fn write_termination_log(line: &str) {
    let Some(path) = TERMINATION_LOG.get() else { return };
    let file = OpenOptions::new().write(true).truncate(true).open(path);
    if let Err(error) = file.and_then(|mut file| file.write_all(line.as_bytes()))
        && error.kind() != io::ErrorKind::NotFound
    {
        tracing::warn!(target: "conclave", error = %error, file = %path.display(), "cannot write the termination log");
    }
}

impl From<String> for Failure {
    fn from(text: String) -> Self {
        Self { code: 1, cause: "failed", text }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn failures_are_written_to_the_termination_log() {
        let temp = tempfile::tempdir().expect("create a directory");
        let file = temp.path().join("log");
        set_termination_log(file.clone());
        let failure = Failure::of_disk(75, io::ErrorKind::StorageFull, "no room".to_owned());
        failure.report();
        assert!(!file.exists(), "the file is not made");
        std::fs::write(&file, "something longer ".repeat(1000)).expect("written");
        failure.report();
        let reported: serde_json::Value = serde_json::from_slice(&std::fs::read(&file).expect("read")).expect("JSON");
        assert_eq!(reported, json!({ "exit": 75, "cause": "disk-full", "message": "no room" }));
        let long = Failure { text: "x".repeat(MAX_TERMINATION_LOG), ..failure };
        assert!(long.line().len() < 100 && long.line().contains("see the log"));
    }
}
