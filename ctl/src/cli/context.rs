//! Contexts.

use clap::Subcommand;

/// `context …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Context {
    /// List contexts; a star marks the current one
    List,
    /// Show a context, by default the current one
    Show {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
    },
    /// Make a context the current one
    Use {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
    },
    /// Create or change a context from the global options
    #[command(after_help = "\
Examples:
  conclavectl context set prod --endpoints=https://m1:2379,https://m2:2379 --cacert=ca.pem
  conclavectl context set prod --user=alice --password-command='pass show prod'
  conclavectl context set prod --user= --password-command=      remove these settings
  conclavectl context use prod
  conclavectl --context=lab status                              use another context once

A context stores --endpoints, --cacert, --cert, --key and --user. Flags and the environment override it. Its credentials
are sent only to its own endpoints, unless both --context and --endpoints are on the command line. Its certificate and
key apply only together, and its password only to its own user. --context= selects no context.

Credentials in ETCDCTL_ variables are ignored, with a warning, if both --context and --endpoints are given, or if a
context supplies endpoints other than the default. Credentials in CONCLAVECTL_ variables apply in those cases too.

The file is $CONCLAVECTL_CONFIG, or conclavectl/config.toml in $XDG_CONFIG_HOME (~/.config).")]
    Set {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        /// File that holds the password; passwords themselves are not kept
        #[arg(long, value_name = "FILE")]
        password_file: Option<String>,
        /// Command whose first line of output is the password
        #[arg(long, value_name = "COMMAND")]
        password_command: Option<String>,
    },
    /// Delete a context
    Delete {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
    },
}
