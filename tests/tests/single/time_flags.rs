//! Times with and without a unit. Each command line is invalid, and its error shows how the values were read.

use anyhow::{Result, ensure};
use conclave_tests::{
    drop_in::Program,
    process::{Kind, run_to_end},
};

const SHORT_ELECTION: &str = "--election-timeout[1500ms] should be at least as 5 times as --heartbeat-interval[1000ms]";

fn fails_with(args: &[&str], expected: &str) -> Result<()> {
    let program = Program::new(Kind::Conclave)?;
    let mut command = program.command();
    command.args(args);
    let ended = run_to_end(command)?;
    ensure!(!ended.status.success() && ended.stderr.contains(expected), "{args:?}: {ended:?}");
    Ok(())
}

#[test]
fn a_flag_needs_a_unit_only_where_a_number_is_ambiguous() -> Result<()> {
    for (line, expected) in [
        ("--auth-token-ttl=5m --dns-ttl=30 --election-timeout=1.5s --heartbeat-interval=1000", SHORT_ELECTION),
        ("--election-timeout=1500 --heartbeat-interval=1s", SHORT_ELECTION),
        ("--auth-token-ttl=1500ms", "must be a multiple of 1s"),
        ("--dns-ttl=0.5", "must be a whole number of seconds"),
        ("--warning-apply-duration=100", "add a unit"),
        ("--zookeeper-max-session-timeout=40000", "add a unit"),
        ("grpc-proxy start --grpc-keepalive-timeout=30 --resolver-ttl=1m", "invalid resolver-prefix"),
        ("grpc-proxy start --resolver-ttl=1500ms", "must be a multiple of 1s"),
    ] {
        fails_with(&line.split(' ').collect::<Vec<_>>(), expected)?;
    }
    Ok(())
}

#[test]
fn a_file_takes_units_and_keeps_etcds_nanoseconds() -> Result<()> {
    let file = tempfile::NamedTempFile::new()?;
    for (text, expected) in [
        ("election-timeout: 1.5s\nheartbeat-interval: 1000", SHORT_ELECTION),
        ("dns-ttl: 30", "must be a whole number of seconds"),
        ("grpc-keepalive-timeout: 1.5", "add a unit"),
    ] {
        std::fs::write(file.path(), text)?;
        fails_with(&["--config-file", &file.path().to_string_lossy()], expected)?;
    }
    Ok(())
}
