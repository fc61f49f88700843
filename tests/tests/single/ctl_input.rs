//! Input that `conclavectl` must refuse with its cause, and the ordinary input beside it.

use std::process::Command;

use anyhow::{Result, ensure};
use conclave_tests::process::{CommandOutput, Kind, Options, Server, conclavectl, run_to_end};

/// Runs a shell line, in which `ctl` is `conclavectl`.
fn shell(server: &Server, line: &str) -> Result<CommandOutput> {
    let mut bash = Command::new("bash");
    bash.arg("-c").arg(format!("ctl() {{ \"$0\" --endpoints={} \"$@\"; }}; {line}", server.url())).arg(conclavectl()?);
    run_to_end(bash)
}

fn check(refused: &[(&str, &str)], accepted: &[(&str, &str)]) -> Result<()> {
    let server = Server::start(Kind::Conclave, &Options::default())?;
    for (line, expected) in refused {
        let output = shell(&server, line)?;
        ensure!(!output.status.success() && output.stderr.contains(expected), "{line}: {output:?}");
    }
    for (line, expected) in accepted {
        let output = shell(&server, line)?;
        ensure!(output.status.success() && output.stdout.contains(expected), "{line}: {output:?}");
    }
    Ok(())
}

#[test]
fn excessive_input_is_refused_and_a_large_value_is_not() -> Result<()> {
    let refused = [
        ("head -c 50M /dev/zero | ctl put k", "too large for a request"),
        ("head -c 50M /dev/zero | ctl txn", "too large for a request"),
        (r#"yes 'mod("k") = "0"' | head -n 200000 | ctl txn"#, "too large for a request"),
        ("head -c 50M /dev/zero | ctl watch -i", "larger than"),
        ("ctl get k --user=u --password-file=<(head -c 50M /dev/zero)", "larger than"),
        ("head -c 50M /dev/zero | ctl get k --user=u", "larger than"),
        (r"printf '\nput k\n\n\n' | ctl txn", "put command needs"),
    ];
    let accepted = [
        ("head -c 1M /dev/zero | ctl put k", "OK"),
        (
            r#"{ printf '\nput k "'; yes '\x01' | head -n 1000000 | tr -d '\n'; printf '"\n\n\n'; } | ctl txn"#,
            "SUCCESS",
        ),
    ];
    check(&refused, &accepted)
}

#[test]
fn commands_in_utf16_are_refused_by_name() -> Result<()> {
    let refused = [
        (r"printf '\r\nput k v\r\n\r\n\r\n' | iconv -t UTF-16 | ctl txn", "UTF-16"),
        (r"printf '\nput k v\n\n\n' | iconv -t UTF-16BE | ctl txn", "UTF-16"),
        (r"printf '\nput k v\n\n\n' | iconv -t UTF-16LE | ctl txn", "UTF-16"),
        (r"printf 'watch k\n' | iconv -t UTF-16 | ctl watch -i", "UTF-16"),
    ];
    check(&refused, &[(r"printf '\xef\xbb\xbf\r\nput k v\r\n\r\n\r\n' | ctl txn", "SUCCESS")])
}

#[test]
fn an_empty_prefix_grants_nothing_but_revokes_a_grant_of_all_keys() -> Result<()> {
    let refused = [("ctl role add team; ctl role grant-permission team --prefix readwrite ''", "--from-key ''")];
    let accepted = [
        ("ctl role get team -w json | grep -v perm", "header"),
        ("ctl role grant-permission team readwrite '' --from-key", "updated"),
        ("ctl role revoke-permission team '' --prefix", "revoked"),
    ];
    check(&refused, &accepted)
}
