//! The arguments of `follow`.

use std::{ffi::OsString, path::PathBuf, time::Duration};

use clap::{ArgGroup, Args};
use conclave_net::url::Url;

use super::{concurrency::http_url, value};

/// `follow`
#[derive(Clone, Debug, Args)]
#[command(group(ArgGroup::new("commands").args(["check", "command"]).multiple(true)))]
#[command(after_help = "\
Examples:
  conclavectl follow /app/ --dir=/etc/app -- systemctl reload app
  conclavectl follow /app/ --dir=/etc/nginx/shared --check='nginx -t' -- nginx -s reload
  conclavectl follow /app/ --dir=/etc/app --once       write the files and exit, as in an init container
  conclavectl follow /app/ -- ./reload.sh              write no files

The command runs at the start and after each batch of changes, at most once a second. All files are then of the revision
in CONCLAVE_FOLLOW_REVISION, and none changes until the command ends. A failed command is retried.

The files stay as they are during an outage, and while the prefix is empty. `follow` takes over an existing file that
has its key's value, and the right mode and owner. Any other file is left alone, and while it has a key's name, the command
does not run. `follow` lists its own files in DIR/..conclave-follow.")]
pub(crate) struct Follow {
    /// The prefix, which must end in /
    pub(crate) prefix: OsString,
    /// Keep one file for each key in this directory, which is created if necessary
    #[arg(long, value_name = "DIR")]
    pub(crate) dir: Option<PathBuf>,
    /// Permissions of the files, in octal; 0644 lets every user read them
    #[arg(long, default_value = "0600", value_parser = mode, requires = "dir")]
    pub(crate) mode: u32,
    /// Numeric ID of the user that owns the files; another user's needs root [default: the user that runs this command]
    #[arg(long, value_name = "UID", requires = "dir")]
    pub(crate) owner: Option<u32>,
    /// Run this with /bin/sh once the new files are in place, and put the previous ones back if it fails
    #[arg(long, value_name = "COMMAND", value_parser = check, requires = "dir")]
    pub(crate) check: Option<String>,
    /// Serve a probe that passes while the files are current and the command has not failed, such as `http://0.0.0.0:8081`
    #[arg(long, value_name = "URL", value_parser = http_url, conflicts_with = "once")]
    pub(crate) ready_url: Option<Url>,
    /// Write the files and run the command once, and fail instead of retrying
    #[arg(long)]
    pub(crate) once: bool,
    /// Treat an empty prefix like any other state: remove the files and run the command
    #[arg(long)]
    pub(crate) allow_empty: bool,
    /// Time after which the command or the check is stopped and counts as failed; 0 means no limit
    #[arg(long, value_name = "DURATION", default_value = "1m", value_parser = value::duration, requires = "commands")]
    pub(crate) timeout: Duration,
    /// The command and its arguments
    #[arg(value_name = "COMMAND", last = true)]
    pub(crate) command: Vec<OsString>,
}

/// An unset variable must not turn the check off.
fn check(text: &str) -> Result<String, &'static str> {
    if text.trim().is_empty() { Err("expected a command") } else { Ok(text.to_owned()) }
}

fn mode(text: &str) -> Result<u32, &'static str> {
    let mode = u32::from_str_radix(text, 8).ok().filter(|mode| (0o400..=0o777).contains(mode));
    mode.ok_or("expected octal permissions that let the owner read, such as 0640")
}
