//! The output of `--help` and `--version`.

use std::fmt::Write;

use super::{
    flags::{CONCLAVE_GROUP, FLAGS, Flag, Kind, Support},
    program,
};

/// The common flags, shown in the short help.
const COMMON_FLAGS: &[&str] = &[
    "name",
    "data-dir",
    "listen-client-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
    "listen-metrics-urls",
    "quota-backend-bytes",
    "auto-compaction-retention",
    "log-level",
    "config-file",
];

/// The width of wrapped text. Only an overlong word exceeds it.
const WIDTH: usize = 100;
/// The short help has one line for each flag, so it omits a longer default, and shows `WORD` for a longer placeholder.
const MAX_SHORT_DEFAULT: usize = 24;
const MAX_SHORT_PLACEHOLDER: usize = 12;

/// Returns the usage text shown after a command-line parse error.
#[must_use]
pub fn usage() -> String {
    let program = program();
    format!(
        "Usage:\n\n  {program} [flags]\n    Start a member.\n\n  {program} --help\n    Show the flags.\n\n  {program} --config-file\n    \
         Read the configuration from a file.\n"
    )
}

/// Returns the help for `topic`: `all` lists every flag, and any other word searches the flags. An empty `topic` gives
/// the short help, or the full help if the program is invoked as `etcd`.
#[must_use]
pub fn help(topic: &str) -> String {
    let program = program();
    match topic {
        "" if program != "etcd" => short_help(&program),
        "" | "all" => short_help(&program) + &details(|_| true),
        word => {
            let word = word.to_lowercase();
            let word = word.trim_start_matches('-');
            let found = details(|flag| {
                let names_group = flag.group.to_lowercase() == word;
                names_group || flag.name.contains(word) || flag.help.to_lowercase().contains(word)
            });
            if found.is_empty() {
                format!("No flag matches {word:?}; {program} --help=all lists all flags.\n")
            } else {
                found
            }
        }
    }
}

fn short_help(program: &str) -> String {
    let mut text = format!(
        "Conclave is a strongly consistent key-value store that implements the etcd v3 API.

  {program}                          Start a member; without flags, a single-member cluster
  {program} --dev                    Start a throwaway member for development and tests
  {program} --help=all               List all flags; --help=WORD searches flags and groups
  {program} --version                Print the version
  {program} gateway --help           Forward TCP connections to the members
  {program} grpc-proxy --help        Proxy gRPC, caching reads and merging watches
  {program} completion SHELL         Print completions for bash, zsh or fish

Common flags:
"
    );

    for name in COMMON_FLAGS {
        let flag = FLAGS.iter().find(|flag| flag.name == *name).expect("common flags are in the flag table");
        // The first clause summarizes the flag. The rest appears only in the detailed help.
        let short = flag.help.split(". ").next().and_then(|text| text.split([':', ';']).next()).unwrap_or(flag.help);
        let short = short.trim_end_matches('.');
        let default = match display_default(flag) {
            default if matches!(&*default, "" | "0") || default.len() > MAX_SHORT_DEFAULT => String::new(),
            default => format!(" [{default}]"),
        };
        let placeholder = match placeholder(flag) {
            placeholder if placeholder.len() > MAX_SHORT_PLACEHOLDER => "WORD".to_owned(),
            placeholder => placeholder,
        };
        push_line(&mut text, format_args!("  {:<36} {short}{default}", format!("--{name} {placeholder}")));
    }

    // Count the flags of each group. They are adjacent in the table.
    let mut groups: Vec<(&str, usize)> = Vec::new();
    for flag in FLAGS {
        match groups.last_mut().filter(|(group, _)| *group == flag.group) {
            Some((_, count)) => *count += 1,
            None => groups.push((flag.group, 1)),
        }
    }
    let groups: Vec<_> = groups.iter().map(|(group, count)| format!("{} ({count})", group.to_lowercase())).collect();
    push_wrapped(&mut text, "\nFlag groups: ", &groups.join(", "), "  ");
    push_wrapped(
        &mut text,
        "\n",
        "Write flags as --name=value or --name value. Each has an environment variable, such as ETCD_DATA_DIR; the conclave \
         group uses the prefix CONCLAVE_. Do not set both a flag and its variable.",
        "",
    );
    text
}

fn details(wanted: impl Fn(&Flag) -> bool) -> String {
    let mut text = String::new();
    let mut group = "";
    for flag in FLAGS.iter().filter(|flag| wanted(flag)) {
        if flag.group != group {
            group = flag.group;
            let remark = if group == CONCLAVE_GROUP { ", not in etcd" } else { "" };
            push_line(&mut text, format_args!("\n{group}{remark}:"));
        }
        let default = match display_default(flag) {
            default if default.is_empty() => String::new(),
            default => format!("   [{default}]"),
        };
        push_line(&mut text, format_args!("  --{} {}{default}", flag.name, placeholder(flag)));
        push_wrapped(&mut text, "      ", flag.help, "      ");
        match flag.support {
            Support::Works => {}
            Support::NoEffect(reason) => push_wrapped(&mut text, "      No effect here, because ", reason, "      "),
        }
    }
    text
}

/// Returns the placeholder for a flag's value, showing its unit.
pub(super) fn placeholder(flag: &Flag) -> String {
    let name_ends_with = |end: &str| flag.name.ends_with(end);
    match flag.kind {
        Kind::Bool => "true|false".to_owned(),
        Kind::Choice(words) | Kind::Word(words) => words.join("|").trim_start_matches('|').to_owned(),
        Kind::Duration => "DURATION".to_owned(),
        Kind::Urls | Kind::Origins => "URLS".to_owned(),
        Kind::Gates => "NAME=true,…".to_owned(),
        Kind::Number | Kind::Signed if name_ends_with("megabytes") => "MB".to_owned(),
        Kind::Number | Kind::Signed if name_ends_with("bytes") => "BYTES".to_owned(),
        Kind::Number if matches!(flag.name, "heartbeat-interval" | "election-timeout") => "MS".to_owned(),
        Kind::Number | Kind::Signed => "N".to_owned(),
        Kind::Text if name_ends_with("file") => "FILE".to_owned(),
        Kind::Text if name_ends_with("dir") => "DIR".to_owned(),
        Kind::Text => "TEXT".to_owned(),
    }
}

fn display_default(flag: &Flag) -> String {
    match flag.name {
        "data-dir" => "${name}.etcd".to_owned(),
        _ => flag.default.to_owned(),
    }
}

fn push_line(text: &mut String, line: std::fmt::Arguments<'_>) {
    writeln!(text, "{line}").expect("writing to a String cannot fail");
}

/// Wraps `words` at [`WIDTH`], prefixing the first line with `first` and the others with `next`.
fn push_wrapped(text: &mut String, first: &str, words: &str, next: &str) {
    let mut current = first.to_owned();
    let mut has_words = false;
    for word in words.split(' ') {
        if has_words && current.trim_start_matches('\n').chars().count() + 1 + word.chars().count() > WIDTH {
            push_line(text, format_args!("{current}"));
            next.clone_into(&mut current);
            has_words = false;
        }
        if has_words {
            current.push(' ');
        }
        current.push_str(word);
        has_words = true;
    }
    push_line(text, format_args!("{current}"));
}

/// Returns etcd's four version lines, which tools parse. Adds Conclave's version unless invoked as `etcd`.
#[must_use]
pub fn version(etcd: &str) -> String {
    let own = match program().as_str() {
        "etcd" => String::new(),
        _ => format!("Conclave Version: {}\n", env!("CARGO_PKG_VERSION")),
    };
    format!(
        "etcd Version: {etcd}\nGit SHA: {}\nGo Version: none\nGo OS/Arch: {}/{}\n{own}",
        option_env!("CONCLAVE_GIT_SHA").unwrap_or("unknown"),
        std::env::consts::OS,
        architecture(),
    )
}

/// Returns Go's name for the CPU architecture.
fn architecture() -> &'static str {
    match std::env::consts::ARCH {
        "x86_64" => "amd64",
        "aarch64" => "arm64",
        "x86" => "386",
        "powerpc64" => "ppc64le",
        other => other,
    }
}
