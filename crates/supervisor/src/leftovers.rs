//! Tells a program's work from the helpers that its tools leave running.
//!
//! Waiting for a helper would keep a lock forever, and not waiting for work would let it run on two machines. The
//! second mistake is worse, so a process counts as work unless it is known to be a helper.

use rustix::process::getpid;

use crate::{
    descendants,
    processes::{PipeEnd, Process},
};

/// The daemons that GnuPG and OpenSSH keep for later commands.
const AGENTS: [&str; 6] = ["gpg-agent", "dirmngr", "keyboxd", "scdaemon", "tpm2daemon", "ssh-agent"];
const SSH_OPTIONS_WITH_VALUE: &str = "BDEFIJLOPQRSWbceilmopw";

/// The processes that remain after a program has exited.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) enum Leftovers {
    /// Some are still in the program's session, as after `worker &`.
    Background,
    /// All are *daemons*: they have left that session with `setsid`.
    Daemons,
    /// All are helpers, or their descendants.
    Helpers,
}

impl Leftovers {
    /// Classifies the descendants of this process, which must be the one that reaps them. A process that forks and
    /// exits during the search then cannot hide its work, because it stays listed.
    pub(super) fn find(program_sessions: &[i32]) -> Self {
        let own = getpid();
        let remaining = without_ssh_proxies(descendants::list(own));
        let mut orphans = remaining.iter().filter(|process| process.parent == own.as_raw_nonzero().get());
        // A shared SSH connection becomes a daemon, but its connection to a jump host stays in the old session.
        let is_daemon =
            |process: &Process| !program_sessions.contains(&process.session) || has_ssh_option(process, 'W');

        // The list is empty if `/proc` hides the processes of other users.
        if remaining.is_empty() || !remaining.iter().all(is_daemon) {
            Self::Background
        } else if orphans.all(is_helper) {
            Self::Helpers
        } else {
            Self::Daemons
        }
    }
}

/// Removes the `ProxyCommand` of each SSH helper, with its descendants. It stays in the program's session when its
/// `ssh` becomes a daemon, and can be any program, so only the two pipes between them identify it.
pub(super) fn without_ssh_proxies(mut processes: Vec<Process>) -> Vec<Process> {
    // `ssh -W` is the other way round: it is the proxy of the process at the far end of its pipes, which may be work.
    let is_lasting = |process: &Process| process.name == "ssh" && is_helper(process) && !has_ssh_option(process, 'W');
    let connections: Vec<_> = processes.iter().filter(|process| is_lasting(process)).map(Process::pipe_ends).collect();
    if connections.is_empty() {
        return processes;
    }

    let mut removed = Vec::new();
    processes.retain(|process| {
        // Work that runs `ssh` through a shared connection has two pipes to it too, but not as its standard input.
        let mut ends = process.pipe_ends();
        ends.retain(|end| end.is_writer || end.is_standard_input);
        let is_proxy =
            !is_lasting(process) && connections.iter().any(|ssh| writes_to(ssh, &ends) && writes_to(&ends, ssh));
        let is_removed = is_proxy || removed.contains(&process.parent);
        removed.extend(is_removed.then_some(process.pid));
        !is_removed
    });
    processes
}

fn writes_to(from: &[PipeEnd], to: &[PipeEnd]) -> bool {
    from.iter()
        .any(|writer| writer.is_writer && to.iter().any(|reader| !reader.is_writer && reader.pipe == writer.pipe))
}

/// Whether `process` is a key agent, or an SSH connection that runs no command. `ssh -f HOST COMMAND` is work.
pub(super) fn is_helper(process: &Process) -> bool {
    // With `ControlPersist`, the process replaces its arguments with `ssh: SOCKET [mux]`.
    let is_shared_connection =
        process.name == "ssh" && process.arguments().first().is_some_and(|title| title.starts_with("ssh: "));
    let is_tunnel = has_ssh_option(process, 'N') || has_ssh_option(process, 'W');
    AGENTS.contains(&process.name.as_str()) || is_shared_connection || is_tunnel
}

fn has_ssh_option(process: &Process, letter: char) -> bool {
    process.name == "ssh" && ssh_options(&process.arguments()).contains(letter)
}

/// Returns the option letters of an `ssh` command line, without those of the remote command.
fn ssh_options(arguments: &[String]) -> String {
    let mut options = String::new();
    let mut has_host = false;
    let mut words = arguments.iter().skip(1).take_while(|word| *word != "--");
    while let Some(word) = words.next() {
        match word.strip_prefix('-') {
            Some(letters) => {
                let value_start = letters.find(|letter: char| SSH_OPTIONS_WITH_VALUE.contains(letter)).map(|at| at + 1);
                options.push_str(&letters[..value_start.unwrap_or(letters.len())]);
                if value_start == Some(letters.len()) {
                    words.next();
                }
            }
            None if has_host => break,
            None => has_host = true,
        }
    }
    options
}

#[cfg(test)]
mod tests {
    use super::ssh_options;

    #[test]
    fn values_and_remote_commands_are_not_options_of_ssh() {
        for (line, options) in [
            ("ssh -fNL 1:db:2 host", "fNL"),
            ("ssh -p 22 host -f -N", "pfN"),
            ("ssh -W [db]:22 jump", "W"),
            ("ssh -f -oHostName=a host wget -N url", "fo"),
            ("ssh -f -- host -N", "f"),
        ] {
            let arguments: Vec<_> = line.split(' ').map(str::to_owned).collect();
            assert_eq!(ssh_options(&arguments), options, "{line}");
        }
    }
}
