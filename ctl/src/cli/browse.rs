//! Arguments of the commands for browsing and editing keys.

use std::ffi::OsString;

use clap::Args;

use super::value;

/// `tree`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl tree                             all keys, as a directory tree
  conclavectl tree /app/ --depth=1 --sizes     one level below /app/, with sizes
  conclavectl tree users: --separator=:")]
pub(crate) struct Tree {
    /// Only keys with this prefix
    #[arg(value_name = "PREFIX")]
    pub(crate) args: Vec<OsString>,
    /// Separator between the parts of a key
    #[arg(long, default_value = "/")]
    pub(crate) separator: OsString,
    /// Levels to show below PREFIX; deeper keys are only counted. 0 means the maximum, 64
    #[arg(long, default_value = "0")]
    pub(crate) depth: usize,
    /// Maximum number of lines; further keys are only counted
    #[arg(long, default_value = "1000")]
    pub(crate) limit: usize,
    /// Read values too, and show how large they are
    #[arg(long)]
    pub(crate) sizes: bool,
    /// Read at this revision; 0 for the latest
    #[arg(long, default_value = "0", value_parser = value::int64)]
    pub(crate) rev: i64,
}

/// `history`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl history greeting                 newest first, back to the last compaction
  conclavectl history greeting --limit=5 -w json
  conclavectl get greeting --rev=17            one version in full
  conclavectl revert greeting --rev=17 --yes   return to that version
  conclavectl history --prefix /app/           one line for each revision, such as \"112: 3,000 deleted\"
  conclavectl revert --prefix=/app/ --undo=112 --yes")]
pub(crate) struct History {
    #[arg(value_name = "KEY")]
    pub(crate) args: Vec<OsString>,
    /// Count each revision's writes to the keys with this prefix; without a value, KEY is the prefix
    #[arg(long, num_args = 0..=1, require_equals = true)]
    pub(crate) prefix: Option<Option<OsString>>,
    /// Maximum number of revisions
    #[arg(long, default_value = "100")]
    pub(crate) limit: usize,
}

/// `diff`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl diff 17                          changes since revision 17
  conclavectl diff 17 20 --prefix=/app/
  conclavectl diff 03:00 03:15                 changes between two times; 90m means 90 minutes ago
  conclavectl diff 17 --keys-only              + added, - removed, ~ changed
  conclavectl revert --prefix=/app/ --rev=17   undo those changes, after a preview")]
pub(crate) struct Diff {
    /// The older revision or time, and the newer one if it is not now
    #[arg(value_name = "FROM [TO]")]
    pub(crate) args: Vec<String>,
    /// Only keys with this prefix
    #[arg(long, default_value = "")]
    pub(crate) prefix: OsString,
    /// Print keys only
    #[arg(long)]
    pub(crate) keys_only: bool,
}

/// `edit`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl edit /app/web.yaml
  EDITOR='code --wait' conclavectl edit greeting
  conclavectl edit blob --hex                  a binary value

If another client changes the key meanwhile, nothing is written and your text is kept in a file. The key keeps its lease,
and is created if it is missing. A final newline, CRLF endings and a byte order mark are kept only if the value had them.")]
pub(crate) struct Edit {
    #[arg(value_name = "KEY")]
    pub(crate) args: Vec<OsString>,
}
