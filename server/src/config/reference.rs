//! Generates `docs/reference/flags.md` from the flag table, and checks that the page is current.

use super::{
    flags::{FLAGS, Support},
    help::placeholder,
    legacy,
};

const INTRODUCTION: &str = "# Server flags

<!-- Generated from server/src/config/flags.rs by `make generate` -->

Write a flag as `--name=value` or `--name value`; a boolean takes only the first form, or no value. Durations look like `300ms` or `1h30m`.
A plain number means seconds, unless the flag's description names another unit. Flags that are usually set in milliseconds, such as
`--warning-apply-duration` and ZooKeeper's session timeouts, need a unit. `--election-timeout`, `--heartbeat-interval` and `--auth-token-ttl` accept one.
Lists are comma-separated. `conclave --help=WORD` searches the flags.

Each flag has an environment variable, such as `ETCD_DATA_DIR` for `--data-dir`. Flags of the Conclave group use the prefix `CONCLAVE_`.
Setting both a flag and its variable is an error, and an empty variable means the default. If a flag or key is given twice, the last
value applies, except that `--feature-gates` and `--oidc-issuer` add up.

`--config-file` reads etcd's YAML or JSON format instead of flags and variables. Keys are flag names, except in the sections
`client-transport-security`, `peer-transport-security`, `socket-options` and `discovery-config`. An unknown key gives a warning.
";

const OLD_FLAGS: &str = "
## Flags of earlier etcd releases

These work as flags, variables and file keys, and give one warning each. The current name takes precedence.

| Old flag | Meaning |
|---|---|
| `--experimental-NAME` | `--NAME` |
| `--debug` | `--log-level=debug` |";

fn page() -> String {
    let mut lines = vec![INTRODUCTION.trim_end().to_owned()];
    for group in FLAGS.chunk_by(|a, b| a.group == b.group) {
        lines.push(format!("\n## {}\n\n| Flag | Default | Description |\n|---|---|---|", group[0].group));
        for flag in group {
            let default = if flag.default.is_empty() { String::new() } else { format!("`{}`", flag.default) };
            let mut help = flag.help.replace('*', "\\*").replace('_', "\\_");
            if let Support::NoEffect(reason) = flag.support {
                help = format!("{help} No effect, because {reason}.");
            }
            lines.push(format!("| `--{}={}` | {default} | {help} |", flag.name, placeholder(flag).replace('|', "\\|")));
        }
    }
    lines.push(OLD_FLAGS.to_owned());
    lines.extend(legacy::RENAMED.iter().map(|(old, new)| format!("| `--{old}` | `--{new}` |")));
    lines.extend(legacy::GATES.iter().map(|(old, gate)| format!("| `--{old}` | `--feature-gates={gate}=true` |")));
    lines.push(format!("| `--{}` | None |", [legacy::OBSOLETE, legacy::OBSOLETE_SWITCHES].concat().join("`, `--")));
    lines.push(
        "\nOn the command line, `--proxy` must be `off`, and `--discovery` is an error at a member's first start.\n"
            .to_owned(),
    );
    lines.join("\n")
}

#[test]
fn the_flag_reference_is_current() -> std::io::Result<()> {
    let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../docs/reference/flags.md");
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        std::fs::write(path, page())?;
    }
    assert!(std::fs::read_to_string(path)? == page(), "{path} is out of date; run `make generate`");
    Ok(())
}
