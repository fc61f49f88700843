//! Decides between credentials on the command line and those in the environment.

use std::{collections::BTreeMap, ffi::OsStr, mem::take};

use super::{Cli, Command, Context, FlagSource, Globals, consul::Consul};
use crate::failure::Failure;

/// Clears the credentials that others override.
pub(super) fn choose(cli: &mut Cli, exported_user: Option<&OsStr>) -> Result<(), Failure> {
    // These commands have their own flag with the name of a global one, and clap gives both the same value.
    let Globals { token_file, password_file, sources, .. } = &mut cli.globals;
    match &mut cli.command {
        Command::Consul(Consul::Agent(agent)) => agent.token_file = take_typed(sources, "token-file", token_file),
        Command::Context(Context::Set { password_file: stored, .. }) => {
            *stored = take_typed(sources, "password-file", password_file);
        }
        _ => {}
    }

    drop_password_of_overridden_user(&mut cli.globals, exported_user);
    prefer_command_line(&mut cli.globals)
}

/// Takes away the value of a global flag, if it comes from the command line.
fn take_typed(sources: &mut BTreeMap<String, FlagSource>, flag: &str, value: &mut String) -> Option<String> {
    if sources.get(flag) != Some(&FlagSource::CommandLine) {
        return None;
    }
    sources.remove(flag);
    Some(take(value))
}

/// Drops the environment's password if `--user` overrides the environment's user, to whom that password belongs.
///
/// A password that is exported without a user applies to `--user`, as in etcdctl.
fn drop_password_of_overridden_user(globals: &mut Globals, exported_user: Option<&OsStr>) {
    let Globals { user, password, password_file, sources, .. } = globals;
    let is_user_overridden = sources.get("user") == Some(&FlagSource::CommandLine)
        && exported_user.is_some_and(|exported| exported != user.as_str());
    for (flag, value) in [("password", password), ("password-file", password_file)] {
        if is_user_overridden && sources.get(flag) != Some(&FlagSource::CommandLine) {
            value.clear();
            sources.remove(flag);
        }
    }
}

/// Decides between each file and the flags that it replaces.
fn prefer_command_line(globals: &mut Globals) -> Result<(), Failure> {
    let Globals { user, password, password_file, token_file, auth_jwt_token, sources, .. } = globals;
    let is_typed = |flag: &str, value: &str| !value.is_empty() && sources.get(flag) == Some(&FlagSource::CommandLine);
    let keep_one = |file_flag: &str, file: &mut String, other_flag: &str, other: &mut String| {
        match (is_typed(file_flag, file), is_typed(other_flag, other)) {
            (true, true) => return Err(Failure::bad_args(format!("use only one of --{file_flag} and --{other_flag}"))),
            (true, false) => other.clear(),
            (false, true) => file.clear(),
            (false, false) => {}
        }
        Ok(())
    };

    keep_one("token-file", token_file, "user", user)?;
    keep_one("token-file", token_file, "auth-jwt-token", auth_jwt_token)?;
    keep_one("password-file", password_file, "password", password)
}
