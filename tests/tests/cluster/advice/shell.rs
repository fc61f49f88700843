//! Types commands into a shell, as a user who copies them from a message does.

use std::{
    cell::RefCell,
    collections::BTreeMap,
    fs,
    path::PathBuf,
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    cluster::eventually,
    process::{Process, conclavectl, root, run_to_end},
};

use super::inventory;

/// Runs the program under test as `conclavectl` or `etcdctl`.
const WRAPPER: &str = r#"#!/bin/sh
exec "$PROGRAM" "$@"
"#;

/// A shell in a temporary directory.
pub(super) struct Shell {
    dir: tempfile::TempDir,
    /// The environment, and the values of placeholders such as `FILE`.
    variables: RefCell<BTreeMap<&'static str, String>>,
    /// The subcommands that were taken from messages.
    followed: RefCell<Vec<&'static str>>,
}

impl Shell {
    pub(super) fn new(endpoints: &str) -> Result<Self> {
        let shell = Self { dir: tempfile::tempdir()?, variables: RefCell::default(), followed: RefCell::default() };
        // A child writes the scripts. If this process did, another test's fork could keep them open and unexecutable.
        shell.set("WRAPPER", WRAPPER);
        shell.run("mkdir bin; echo \"$WRAPPER\" | tee bin/conclavectl >bin/etcdctl; chmod +x bin/*")?;

        shell.set("PROGRAM", conclavectl()?.display());
        shell.set("PATH", format!("{}:{}", shell.path("bin").display(), std::env::var("PATH")?));
        shell.set("TMPDIR", shell.dir.path().display());
        shell.set("CONCLAVECTL_CONFIG", shell.path("config.toml").display());
        shell.set("CONCLAVECTL_COMMAND_TIMEOUT", "25s");
        shell.connect_to(endpoints);
        Ok(shell)
    }

    pub(super) fn path(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub(super) fn set(&self, name: &'static str, value: impl ToString) {
        self.variables.borrow_mut().insert(name, value.to_string());
    }

    pub(super) fn connect_to(&self, endpoints: &str) {
        self.set("CONCLAVECTL_ENDPOINTS", endpoints);
    }

    fn command(&self, line: &str) -> Command {
        let mut command = Command::new("bash");
        command.args(["-ec", line]).current_dir(self.dir.path()).envs(self.variables.borrow().iter());
        command
    }

    /// Returns whether the line succeeded, and all that it printed.
    pub(super) fn attempt(&self, line: &str) -> Result<(bool, String)> {
        let output = run_to_end(self.command(line))?;
        Ok((output.status.success(), output.stdout + &output.stderr))
    }

    pub(super) fn run(&self, line: &str) -> Result<String> {
        let (succeeded, output) = self.attempt(line)?;
        ensure!(succeeded, "{line}: {output}");
        Ok(output)
    }

    /// Runs a line that must succeed and print `expected`.
    pub(super) fn prints(&self, line: &str, expected: &str) -> Result<String> {
        let output = self.run(line)?;
        ensure!(output.contains(expected), "{line}: no {expected:?} in {output}");
        Ok(output)
    }

    /// Runs a line that must fail and print `reason`.
    pub(super) fn fails(&self, line: &str, reason: &str) -> Result<String> {
        let (succeeded, output) = self.attempt(line)?;
        ensure!(!succeeded && output.contains(reason), "{line} did not fail with {reason:?}: {output}");
        Ok(output)
    }

    pub(super) fn start(&self, line: &str) -> Result<Process> {
        let (_, log) = tempfile::NamedTempFile::new_in(self.dir.path())?.keep()?;
        Process::spawn_logged(self.command(&format!("exec {line}")).stdin(Stdio::null()), &log)
    }

    /// Waits until `status` or `doctor` reports `evidence`, and returns the remedy.
    pub(super) async fn remedy(&self, command: &str, evidence: &str) -> Result<String> {
        eventually(evidence, async || {
            let (_, report) = self.attempt(&format!("conclavectl {command}"))?;
            let remedy =
                report.lines().skip_while(|line| !line.contains(evidence)).find_map(|line| line.split_once('→'));
            Ok(remedy.with_context(|| report.clone())?.1.to_owned())
        })
        .await
    }

    /// Returns the first command in backticks that has `subcommand`, with its placeholders filled in.
    pub(super) fn advice(&self, message: &str, subcommand: &'static str) -> Result<String> {
        let complete = |quoted: &str| match quoted {
            _ if quoted.starts_with("conclave-") => format!("conclavectl backup restore {quoted}"),
            _ if quoted.starts_with("backup ") => format!("conclavectl {quoted}"),
            _ => quoted.to_owned(),
        };
        let has_subcommand = |line: &String| {
            line.trim_start_matches("conclavectl ").trim_start_matches("etcdctl ").starts_with(subcommand)
        };
        let line = message.split('`').skip(1).step_by(2).map(complete).find(has_subcommand);
        let line = line.with_context(|| format!("`{subcommand}` is not recommended in: {message}"))?;
        self.followed.borrow_mut().push(subcommand);

        let variables = self.variables.borrow();
        let fill = |word: &str| match variables.get(word.trim_end()) {
            Some(value) => word.replace(word.trim_end(), value),
            None => word.to_owned(),
        };
        Ok(line.split_inclusive([' ', '=']).map(fill).collect())
    }

    /// Runs a recommended command, which must succeed and print `expected`.
    pub(super) fn follow(&self, message: &str, subcommand: &'static str, expected: &str) -> Result<String> {
        self.prints(&self.advice(message, subcommand)?, expected)
    }

    /// Checks that the test has followed all the advice that `tested.txt` lists for it.
    pub(super) fn finish(self, test: &str) -> Result<()> {
        let rows: Vec<_> = inventory::rows().into_iter().filter(|row| row.test == test).collect();
        ensure!(!rows.is_empty(), "tested.txt does not list {test}");

        let mut followed = self.followed.take();
        for row in rows {
            let position = followed.iter().position(|subcommand| *subcommand == row.subcommand);
            followed
                .remove(position.with_context(|| format!("`{}` is listed more often than it ran", row.subcommand))?);
        }
        Ok(())
    }
}

/// Returns the fixed commands on a page of the console, each in backticks.
pub(super) fn console_page(file: &str) -> Result<String> {
    let source = fs::read_to_string(root().join("console/src").join(file))?;
    let commands = source.split("conclavectl ").skip(1).filter_map(|rest| rest.split(['"', '<']).next());
    Ok(commands.map(|command| format!("`conclavectl {command}`")).collect())
}

/// Returns the letters and digits that follow `label`.
pub(super) fn word_after<'t>(text: &'t str, label: &str) -> Result<&'t str> {
    let (_, rest) = text.split_once(label).with_context(|| format!("no {label:?} in {text}"))?;
    Ok(rest.trim_start().split(|c: char| !c.is_alphanumeric() && c != '-').next().unwrap_or_default())
}
