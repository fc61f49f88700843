//! Writes the commands that messages recommend, for the keys and the connection that the user chose.

use std::{os::unix::ffi::OsStrExt, path::Path};

use super::Scope;
use crate::{
    cli::{FlagSource, Globals},
    print::shell_word,
};

#[derive(Clone)]
pub(in crate::commands) struct Commands {
    scope: Scope,
    connection_flags: String,
}

impl Commands {
    pub(in crate::commands) fn new(globals: &Globals, scope: Scope) -> Self {
        Self { scope, connection_flags: connection_flags(globals) }
    }

    /// Unless it `is_exact`, the command could also undo other clients' writes, so it only shows its changes.
    pub(in crate::commands) fn undo(&self, first: i64, last: i64, is_exact: bool) -> String {
        let revisions = if first == last { first.to_string() } else { format!("{first}..{last}") };
        let yes = if is_exact { " --yes" } else { "" };
        format!("conclavectl revert {}--undo={revisions}{yes} {}", self.connection_flags, self.revert_arguments())
    }

    pub(super) fn resume(&self, file: &Path) -> String {
        let file = shell_word(file.as_os_str().as_bytes());
        format!("conclavectl revert {}--resume={file} --yes {}", self.connection_flags, self.revert_arguments())
    }

    /// A sentence that says how to find a revision.
    pub(super) fn history_hint(&self) -> String {
        let scope = self.scope_arguments();
        format!("`conclavectl history {}{scope}` shows the revisions that wrote there.", self.connection_flags)
    }

    fn revert_arguments(&self) -> String {
        if self.scope.name().is_empty() { "--all".to_owned() } else { self.scope_arguments() }
    }

    fn scope_arguments(&self) -> String {
        let name = shell_word(self.scope.name());
        match &self.scope {
            Scope::Prefix(_) => format!("--prefix={name}"),
            Scope::Key(key) if key.starts_with(b"-") => format!("-- {name}"),
            Scope::Key(_) => name,
        }
    }
}

/// Returns the typed flags that choose the cluster and the user, each before a space. Secrets are omitted.
fn connection_flags(globals: &Globals) -> String {
    let user = if globals.password.is_empty() { globals.user.split(':').next() } else { Some(globals.user.as_str()) };
    let flags = [
        ("context", globals.context.clone()),
        ("endpoints", globals.endpoints.join(",")),
        ("discovery-srv", globals.discovery_srv.clone()),
        ("discovery-srv-name", globals.discovery_srv_name.clone()),
        ("insecure-discovery", globals.insecure_discovery.to_string()),
        ("insecure-transport", globals.insecure_transport.to_string()),
        ("insecure-skip-tls-verify", globals.insecure_skip_tls_verify.to_string()),
        ("cacert", globals.cacert.clone()),
        ("cert", globals.cert.clone()),
        ("key", globals.key.clone()),
        ("user", user.unwrap_or_default().to_owned()),
        ("password-file", globals.password_file.clone()),
        ("token-file", globals.token_file.clone()),
    ];
    let typed = flags.iter().filter(|(name, _)| globals.sources.get(*name) == Some(&FlagSource::CommandLine));
    typed.map(|(name, value)| format!("--{name}={} ", shell_word(value.as_bytes()))).collect()
}
