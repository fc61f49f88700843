//! Parses arguments and the environment as etcd does: Go's flag syntax, then `ETCD_` variables.

use std::collections::{BTreeMap, BTreeSet};

use conclave_net::{url::Endpoint, value};

use super::{
    StartError, dev, durations, file,
    flags::{FLAGS, Flag, Kind},
    gates::Gates,
    legacy::Legacy,
    oidc::{ISSUER_FLAG, ISSUER_SEPARATOR},
    protection,
};

/// The field of a log line that names a variable.
const VARIABLE_FIELD: &str = "environment-variable";

/// Flags for which etcd reads an empty value, or zero, as the default.
const EMPTY_IS_DEFAULT: &[&str] =
    &["auto-compaction-mode", "auto-compaction-retention", "log-format", "log-level", "logger", "tls-min-version"];
const ZERO_IS_DEFAULT: &[&str] =
    &["max-concurrent-streams", "snapshot-catchup-entries", "snapshot-count", "watch-progress-notify-interval"];
/// Counts that etcd parses as signed numbers.
const SIGNED_COUNTS: &[&str] = &["backend-batch-limit", "compaction-batch-limit", "max-learners"];

/// The values that were set, and messages to log once logging is initialized.
#[derive(Debug, Default)]
pub(super) struct ProvidedValues {
    values: BTreeMap<&'static str, String>,
    /// The flags whose environment variables are a conflict. `values` cannot tell, because it also holds what variables
    /// and the flags of older etcd releases have set.
    on_command_line: BTreeSet<&'static str>,
    pub(super) deferred_logs: Vec<DeferredLog>,
    /// The requested help topic: empty, `all` or a search word.
    pub(super) help: Option<String>,
    /// The values come from a configuration file, where some defaults differ from the command line's.
    pub(super) from_file: bool,
    /// The command line has `--discovery`, which is an error only at the first start.
    pub(super) v2_discovery: bool,
    /// The flag or variable that would require logins, but is given beside a configuration file.
    pub(super) ignored_login_setting: Option<protection::IgnoredSetting>,
}

/// A message to log once logging is initialized.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct DeferredLog {
    pub warning: bool,
    pub message: String,
    /// A field of the line: name and value.
    pub field: (&'static str, String),
}

impl DeferredLog {
    pub(super) fn warning(message: &str, field: &'static str, value: String) -> Self {
        Self { warning: true, message: message.to_owned(), field: (field, value) }
    }
}

impl ProvidedValues {
    /// Creates an empty set of values for a configuration file.
    pub(super) fn of_a_file() -> Self {
        Self { from_file: true, ..Self::default() }
    }

    /// Returns a flag's value, if it was set.
    pub(super) fn get(&self, name: &str) -> Option<&str> {
        self.values.get(name).map(String::as_str)
    }

    pub(super) fn is_set(&self, name: &str) -> bool {
        self.values.contains_key(name)
    }

    /// The flags that were given, with their values.
    pub(super) fn all(&self) -> impl Iterator<Item = (&'static Flag, &str)> {
        FLAGS.iter().filter_map(|flag| Some((flag, self.values.get(flag.name)?.as_str())))
    }

    /// Validates and stores a value. Feature gates and issuers accumulate; any other value replaces the previous one.
    pub(super) fn set(&mut self, flag: &Flag, value: &str) -> Result<(), String> {
        let rewritten = durations::rewrite(flag, value, self.from_file)?;
        let value = normalize(flag, rewritten.as_deref().unwrap_or(value));
        check(flag, value)?;
        let value = match self.get(flag.name) {
            Some(earlier) if flag.kind == Kind::Gates => format!("{earlier},{value}"),
            Some(earlier) if flag.name == ISSUER_FLAG => [earlier, value].join(ISSUER_SEPARATOR),
            _ => value.to_owned(),
        };
        self.values.insert(flag.name, value);
        Ok(())
    }

    pub(super) fn warn(&mut self, message: &str, name: &'static str, value: String) {
        self.deferred_logs.push(DeferredLog::warning(message, name, value));
    }

    fn info(&mut self, message: &str, name: &'static str, value: String) {
        self.deferred_logs.push(DeferredLog { warning: false, message: message.to_owned(), field: (name, value) });
    }
}

/// Parses the command line and environment, or instead the configuration file that either names.
pub(super) fn parse(
    arguments: impl IntoIterator<Item = String>,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<ProvidedValues, StartError> {
    let mut provided = ProvidedValues::default();
    from_arguments(&mut provided, arguments)?;
    if provided.help.is_some() || provided.get("version").and_then(value::boolean) == Some(true) {
        return Ok(provided);
    }
    // The environment may describe a real member on this machine, so a throwaway one ignores it.
    if provided.get("dev").and_then(value::boolean) == Some(true) {
        dev::set_defaults(&mut provided).map_err(StartError::rejected)?;
        return Ok(provided);
    }

    let environment: Vec<(String, String)> = environment.into_iter().collect();
    let by_variable = environment.iter().find(|(name, _)| name == "ETCD_CONFIG_FILE").map(|(_, value)| &**value);
    let by_flag = provided.get("config-file").filter(|path| !path.is_empty());
    let file = by_flag.or(by_variable).filter(|path| !path.is_empty());
    let Some(path) = file.map(str::to_owned) else {
        from_environment(&mut provided, environment)?;
        return Ok(provided);
    };

    let mut from_file = file::read(&path).map_err(StartError::rejected)?;
    from_file.info("loaded the configuration file; flags and environment variables are ignored", "path", path);
    for (flag, value) in provided.all().filter(|(flag, _)| flag.name != "config-file") {
        let origin = format!("--{}", flag.name);
        protection::check_ignored(&mut from_file, flag.name, value, &origin).map_err(StartError::rejected)?;
        from_file.warn("ignored: the configuration comes from a file", "flag", origin);
    }
    let is_ignored = |(name, _): &&(String, String)| name != "ETCD_CONFIG_FILE" && has_flag_prefix(name);
    for (variable, value) in environment.iter().filter(is_ignored) {
        if let Some(flag) = FLAGS.iter().find(|flag| flag.variable() == *variable) {
            protection::check_ignored(&mut from_file, flag.name, value, variable).map_err(StartError::rejected)?;
        }
        from_file.warn("ignored: the configuration comes from a file", VARIABLE_FIELD, variable.clone());
    }
    Ok(from_file)
}

fn has_flag_prefix(variable: &str) -> bool {
    variable.starts_with("ETCD_") || variable.starts_with("CONCLAVE_")
}

fn from_arguments(
    provided: &mut ProvidedValues,
    arguments: impl IntoIterator<Item = String>,
) -> Result<(), StartError> {
    let mut arguments = arguments.into_iter();
    while let Some(argument) = arguments.next() {
        // One and two dashes are equivalent. In Go, bare dashes or a non-flag argument end the flags. The server takes
        // no positional arguments, so of those it accepts only a final `--`.
        let Some(body) = argument.strip_prefix("--").or_else(|| argument.strip_prefix('-')) else {
            return Err(StartError::rejected(format!("{argument:?} is not a valid flag")));
        };
        if body.is_empty() {
            return match (argument.as_str(), arguments.next()) {
                ("--", None) => Ok(()),
                ("--", Some(rest)) => Err(StartError::rejected(format!("{rest:?} is not a valid flag"))),
                _ => Err(StartError::rejected(format!("{argument:?} is not a valid flag"))),
            };
        }
        if body.starts_with(['-', '=']) {
            return Err(StartError::usage(format!("bad flag syntax: {argument}")));
        }

        let (name, value) = body.split_once('=').map_or((body, None), |(name, value)| (name, Some(value)));
        if matches!(name, "help" | "h") {
            provided.help = Some(value.unwrap_or_default().to_owned());
            return Ok(());
        }
        let Some(flag) = find(name) else {
            set_legacy_flag(provided, name, value, &mut arguments)?;
            continue;
        };

        let value = take_value(name, value, flag.kind == Kind::Bool, &mut arguments)?;
        provided.on_command_line.insert(flag.name);
        // The wording of Go's `flag` package.
        let description = if flag.kind == Kind::Bool { "invalid boolean value" } else { "invalid value" };
        let preposition = if flag.kind == Kind::Bool { "for" } else { "for flag" };
        provided
            .set(flag, &value)
            .map_err(|reason| StartError::usage(format!("{description} {value:?} {preposition} -{name}: {reason}")))?;
    }
    Ok(())
}

/// Handles a flag that is not in [`FLAGS`]. Fails unless an older etcd version defines it.
fn set_legacy_flag(
    provided: &mut ProvidedValues,
    name: &str,
    attached: Option<&str>,
    rest: &mut impl Iterator<Item = String>,
) -> Result<(), StartError> {
    let undefined = || StartError::usage(format!("flag provided but not defined: -{name}{}", spelling_hint(name)));
    let legacy = Legacy::find(name).ok_or_else(undefined)?;
    let value = take_value(name, attached, legacy.is_boolean(), rest)?;
    if name == "proxy" && !matches!(&*value, "off" | "") {
        // Ignoring the flag would start a member where the operator expects a proxy.
        return Err(StartError::rejected(
            "--proxy: the v2 proxy is not supported; use `grpc-proxy` or `gateway`".to_owned(),
        ));
    }

    provided.v2_discovery |= name == "discovery" && !value.is_empty();
    let invalid = |reason| StartError::usage(format!("invalid value {value:?} for flag -{name}: {reason}"));
    legacy.apply(provided, name, &value).map_err(invalid)
}

/// The value after `=`, or else the next argument. A boolean flag takes no separate argument.
fn take_value(
    name: &str,
    attached: Option<&str>,
    is_boolean: bool,
    rest: &mut impl Iterator<Item = String>,
) -> Result<String, StartError> {
    match attached {
        Some(value) => Ok(value.to_owned()),
        None if is_boolean => Ok("true".to_owned()),
        None => rest.next().ok_or_else(|| StartError::usage(format!("flag needs an argument: -{name}"))),
    }
}

fn from_environment(
    provided: &mut ProvidedValues,
    environment: impl IntoIterator<Item = (String, String)>,
) -> Result<(), StartError> {
    for (variable, value) in environment {
        if !has_flag_prefix(&variable) {
            continue;
        }
        if variable == "ETCD_VERSION" {
            // Container images set this to their version. As a flag, it would print the version and exit.
            provided.warn("cannot set special environment variable", VARIABLE_FIELD, variable);
            continue;
        }
        // A stray variable must not turn a real member into one that discards its data.
        let Some(flag) = FLAGS.iter().find(|flag| flag.variable() == variable && flag.name != "dev") else {
            // The variable may belong to a flag of an older etcd release.
            let name = variable.strip_prefix("ETCD_").unwrap_or_default().to_lowercase().replace('_', "-");
            let is_applied = match Legacy::find(&name) {
                Some(legacy) => legacy.apply(provided, &name, &value).is_ok(),
                None => false,
            };
            if !is_applied {
                // Never log the value: Bitnami's chart keeps the root password in such a variable.
                provided.warn("unrecognized environment variable", VARIABLE_FIELD, variable);
            }
            continue;
        };

        if provided.on_command_line.contains(flag.name) {
            return Err(StartError::rejected(format!(
                "conflicting environment variable is shadowed by corresponding command-line flag \
                 (either unset environment variable or disable flag)): {variable}"
            )));
        }
        if value.is_empty() {
            continue;
        }
        provided
            .set(flag, &value)
            .map_err(|reason| StartError::rejected(format!("invalid value {value:?} for {variable}: {reason}")))?;
        provided.info("recognized and used environment variable", VARIABLE_FIELD, variable);
    }
    Ok(())
}

pub(super) fn find(name: &str) -> Option<&'static Flag> {
    FLAGS.iter().find(|flag| flag.name == name)
}

/// Replaces the special values that etcd accepts by what they mean. A negative duration or count means 0, and for some
/// flags 0 or an empty value means the default.
fn normalize<'a>(flag: &Flag, text: &'a str) -> &'a str {
    let is_negative = text.strip_prefix('-').is_some_and(|rest| match flag.kind {
        Kind::Duration => value::duration(rest).is_some(),
        _ => SIGNED_COUNTS.contains(&flag.name) && value::number(rest).is_some(),
    });
    let text = if is_negative { "0" } else { text };
    // A bare `0` is a valid duration, so this covers counts too.
    let is_zero = value::duration(text).is_some_and(|time| time.is_zero());
    if (text.is_empty() && EMPTY_IS_DEFAULT.contains(&flag.name)) || (is_zero && ZERO_IS_DEFAULT.contains(&flag.name)) {
        flag.default
    } else {
        text
    }
}

/// Validates a value's syntax, using Go's error messages where they exist.
fn check(flag: &Flag, text: &str) -> Result<(), String> {
    let parsed = match flag.kind {
        Kind::Bool => value::boolean(text).is_some(),
        Kind::Number => value::number(text).is_some(),
        Kind::Signed => value::signed(text).is_some(),
        Kind::Duration => value::duration(text).is_some(),
        // `Word` and `Choice` both take one of a few words. As in etcd, a `Word` is validated only after all flags are
        // parsed.
        Kind::Text | Kind::Word(_) => true,
        Kind::Origins => {
            let bad = |origin: &&str| !matches!(*origin, "" | "*") && !origin.contains("://");
            return match text.split(',').map(str::trim).find(bad) {
                Some(origin) => Err(format!("URL scheme must be http, https, unix, or unixs: {origin}")),
                None => Ok(()),
            };
        }
        Kind::Gates => return Gates::parse(text).map(|_| ()),
        // Empty means none, as for --listen-metrics-urls.
        Kind::Urls if text.is_empty() => true,
        Kind::Urls => return Endpoint::parse_list(text).map(drop).map_err(String::from),
        Kind::Choice(words) => {
            return if words.contains(&text) {
                Ok(())
            } else {
                Err(format!("invalid value, expected one of {}", words.join(", ").trim_start_matches(", ")))
            };
        }
    };
    if parsed { Ok(()) } else { Err("parse error".to_owned()) }
}

/// A hint when a known flag is a letter or two away.
fn spelling_hint(name: &str) -> String {
    let name = name.strip_prefix("experimental-").unwrap_or(name);
    closest(name, FLAGS.iter().map(|flag| flag.name))
        .map_or(String::new(), |close| format!(" (did you mean -{close}?)"))
}

/// Returns the closest name within an edit distance of two.
pub(super) fn closest(name: &str, names: impl Iterator<Item = &'static str>) -> Option<&'static str> {
    names
        .filter(|known| known.len().abs_diff(name.len()) <= 2)
        .map(|known| (distance(known, name), known))
        .min()
        .filter(|(edits, _)| *edits <= 2)
        .map(|(_, close)| close)
}

/// Returns the Levenshtein distance.
fn distance(a: &str, b: &str) -> usize {
    // `row[j]` is the distance between the part of `a` handled so far and the first `j` bytes of `b`. The row is
    // updated in place, so `diagonal` keeps the value that `row[j]` had before the current byte of `a`.
    let mut row: Vec<usize> = (0..=b.len()).collect();
    for (i, left) in a.bytes().enumerate() {
        let mut diagonal = row[0];
        row[0] = i + 1;
        for (j, right) in b.bytes().enumerate() {
            let change = diagonal + usize::from(left != right);
            diagonal = row[j + 1];
            row[j + 1] = change.min(row[j] + 1).min(diagonal + 1);
        }
    }
    row[b.len()]
}
