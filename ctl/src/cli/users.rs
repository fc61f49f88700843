//! Arguments of `auth`, `user` and `role`.

use std::ffi::OsString;

use clap::{ArgAction, Args, Subcommand, builder::NonEmptyStringValueParser};
use conclave_wire::Binding;

use super::value;

/// `auth …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Auth {
    /// Enable authentication; the user `root` must exist
    #[command(after_help = "\
Example:
  conclavectl user add root
  conclavectl auth enable
  conclavectl --user=root auth status")]
    Enable {
        #[arg(hide = true)]
        args: Vec<String>,
    },
    /// Disable authentication
    Disable {
        #[arg(hide = true)]
        args: Vec<String>,
    },
    /// Show whether authentication is enabled, and its revision
    Status {
        #[arg(hide = true)]
        args: Vec<String>,
    },
}

/// `user …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum User {
    /// Create a user, prompting for the password
    #[command(after_help = "\
Examples:
  conclavectl user add alice
  conclavectl user add alice --interactive=false < password
  conclavectl user add alice --no-password                 for a client certificate")]
    Add {
        /// NAME or NAME:PASSWORD
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        /// Prompt for the password; false reads it from the standard input
        #[arg(long, value_name = "BOOL", action = ArgAction::Set, default_value = "true", default_missing_value = "true",
              num_args = 0..=1, require_equals = true, value_parser = value::boolean)]
        interactive: bool,
        /// Password of the new user; visible in the process list
        #[arg(long, default_value = "")]
        new_user_password: String,
        /// Create a user that logs in only with a client certificate or a token
        #[arg(long)]
        no_password: bool,
    },
    /// Remove a user
    Delete {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
    },
    /// Show the roles of a user
    Get {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        /// Include the permissions of each role
        #[arg(long)]
        detail: bool,
    },
    /// Show all users
    List {
        #[arg(hide = true)]
        args: Vec<String>,
    },
    /// Change the password of a user
    Passwd {
        #[arg(value_name = "NAME")]
        args: Vec<String>,
        /// Prompt for the password; false reads it from the standard input
        #[arg(long, value_name = "BOOL", action = ArgAction::Set, default_value = "true", default_missing_value = "true",
              num_args = 0..=1, require_equals = true, value_parser = value::boolean)]
        interactive: bool,
    },
    /// Grant a role to a user
    GrantRole {
        #[arg(value_name = "NAME ROLE")]
        args: Vec<String>,
    },
    /// Revoke a role from a user
    RevokeRole {
        #[arg(value_name = "NAME ROLE")]
        args: Vec<String>,
    },
    /// Let the tokens of an OpenID Connect issuer for one subject log in as a user
    Bind(BoundSubject),
    /// Remove a binding, which also ends its sessions and watches
    Unbind(BoundSubject),
    /// Show which subjects log in as which users
    Bindings {
        /// Show only the bindings of this user
        name: Option<String>,
    },
}

#[derive(Clone, Debug, Args)]
pub(crate) struct BoundSubject {
    /// The user's name
    name: String,
    /// The tokens' exact `iss` claim, or the `name` that the members' --oidc-issuer gives the issuer
    #[arg(long, value_name = "URL", value_parser = NonEmptyStringValueParser::new())]
    issuer: String,
    /// The tokens' exact `sub` claim, such as system:serviceaccount:NAMESPACE:NAME
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    subject: String,
}

impl From<BoundSubject> for Binding {
    fn from(BoundSubject { name, issuer, subject }: BoundSubject) -> Self {
        Self { issuer, subject, user: name }
    }
}

/// `role …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Role {
    /// Create a role without permissions
    Add {
        #[arg(value_name = "ROLE")]
        args: Vec<String>,
    },
    /// Remove a role, also from its users
    Delete {
        #[arg(value_name = "ROLE")]
        args: Vec<String>,
    },
    /// Show the permissions of a role
    Get {
        #[arg(value_name = "ROLE")]
        args: Vec<String>,
    },
    /// Show all roles
    List {
        #[arg(hide = true)]
        args: Vec<String>,
    },
    /// Grant read or write access to a key or a range
    #[command(after_help = "\
Examples:
  conclavectl role grant-permission front read config/ --prefix
  conclavectl role grant-permission front readwrite a c       from a up to, not including, c
  conclavectl role grant-permission backup read --from-key ''  every key")]
    GrantPermission {
        /// TYPE is read, write or readwrite
        #[arg(value_name = "ROLE TYPE KEY [END]")]
        args: Vec<OsString>,
        #[command(flatten)]
        span: Span,
    },
    /// Revoke a permission; the range must match the one that was granted
    RevokePermission {
        #[arg(value_name = "ROLE KEY [END]")]
        args: Vec<OsString>,
        #[command(flatten)]
        span: Span,
    },
}

/// Which keys a permission is for.
#[derive(Clone, Copy, Debug, Args)]
pub(crate) struct Span {
    /// All keys that begin with KEY
    #[arg(long)]
    pub(crate) prefix: bool,
    /// All keys from KEY on
    #[arg(long)]
    pub(crate) from_key: bool,
}
