//! Reads etcd configuration files: YAML or JSON keyed by flag name, with some flags in sections.
//!
//! A file is the whole configuration: flags and environment variables are ignored. As in etcd, an unknown key is not an
//! error. It causes a warning that suggests the closest key. The exception is a misplaced `client-cert-auth: true`, which
//! would leave a port open.

use std::{fs, io::Read, path::Path};

use conclave_net::value;

use super::{
    flags::{CONCLAVE_GROUP, FLAGS, Flag, Kind},
    legacy::Legacy,
    oidc::{ISSUER_FLAG, ISSUER_SEPARATOR},
    parse::{self, ProvidedValues},
    yaml::{self, Entry, Value},
};

/// Size limit, so that a device or database given by mistake cannot exhaust memory.
const MAX_BYTES: u64 = 1 << 20;

/// The dotted path of each key that belongs in a section, and the flag that it sets. The sections are etcd's Go types
/// `embed.securityConfig`, `transport.SocketOpts` and `v3discovery.DiscoveryConfig`.
const SECTION_KEYS: &[(&str, &str)] = &[
    ("client-transport-security.cert-file", "cert-file"),
    ("client-transport-security.key-file", "key-file"),
    ("client-transport-security.client-cert-file", "client-cert-file"),
    ("client-transport-security.client-key-file", "client-key-file"),
    ("client-transport-security.client-cert-auth", "client-cert-auth"),
    ("client-transport-security.trusted-ca-file", "trusted-ca-file"),
    ("client-transport-security.auto-tls", "auto-tls"),
    ("client-transport-security.allowed-cn", "client-cert-allowed-cn"),
    ("client-transport-security.allowed-hostname", "client-cert-allowed-hostname"),
    ("peer-transport-security.cert-file", "peer-cert-file"),
    ("peer-transport-security.key-file", "peer-key-file"),
    ("peer-transport-security.client-cert-file", "peer-client-cert-file"),
    ("peer-transport-security.client-key-file", "peer-client-key-file"),
    ("peer-transport-security.client-cert-auth", "peer-client-cert-auth"),
    ("peer-transport-security.trusted-ca-file", "peer-trusted-ca-file"),
    ("peer-transport-security.auto-tls", "peer-auto-tls"),
    ("peer-transport-security.allowed-cn", "peer-cert-allowed-cn"),
    ("peer-transport-security.allowed-hostname", "peer-cert-allowed-hostname"),
    ("peer-transport-security.skip-client-san-verification", "peer-skip-client-san-verification"),
    ("socket-options.reuse-port", "socket-reuse-port"),
    ("socket-options.reuse-address", "socket-reuse-address"),
    ("discovery-config.token", "discovery-token"),
    ("discovery-config.client.endpoints", "discovery-endpoints"),
    ("discovery-config.client.dial-timeout", "discovery-dial-timeout"),
    ("discovery-config.client.request-timeout", "discovery-request-timeout"),
    ("discovery-config.client.keepalive-time", "discovery-keepalive-time"),
    ("discovery-config.client.keepalive-timeout", "discovery-keepalive-timeout"),
    ("discovery-config.client.secure.insecure-transport", "discovery-insecure-transport"),
    ("discovery-config.client.secure.insecure-skip-tls-verify", "discovery-insecure-skip-tls-verify"),
    ("discovery-config.client.secure.cert", "discovery-cert"),
    ("discovery-config.client.secure.key", "discovery-key"),
    ("discovery-config.client.secure.cacert", "discovery-cacert"),
    ("discovery-config.client.auth.username", "discovery-user"),
    ("discovery-config.client.auth.password", "discovery-password"),
];

/// Flags whose values may be written as a list, besides those of `Kind::Urls`.
const LIST_FLAGS: &[&str] = &[
    "cipher-suites",
    "client-cert-allowed-cn",
    "client-cert-allowed-hostname",
    "cors",
    "discovery-endpoints",
    "host-whitelist",
    "log-output",
    "log-outputs",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
];

/// Reads the file at `path`.
///
/// # Errors
/// Fails if the file is unreadable or invalid. A parse error names the line.
pub(super) fn read(path: &str) -> Result<ProvidedValues, String> {
    let text = contents(Path::new(path)).map_err(|error| format!("open {path}: {}", reason(&error)))?;
    parse_text(&text).map_err(|cause| format!("{path}: {cause}"))
}

fn contents(path: &Path) -> std::io::Result<String> {
    let mut bytes = Vec::new();
    let length = fs::File::open(path)?.take(MAX_BYTES + 1).read_to_end(&mut bytes)?;
    if length as u64 > MAX_BYTES {
        return Err(std::io::Error::other("a configuration file must not be larger than 1 MiB"));
    }

    // The YAML parser would take a NUL for the end of the file.
    Some(conclave_wire::text::decode(&bytes)?)
        .filter(|text| !text.contains('\0'))
        .ok_or_else(|| std::io::Error::other("the file is not UTF-8 or UTF-16 text"))
}

/// Formats an I/O error as Go does: with a lowercase first letter and without the error number.
fn reason(error: &std::io::Error) -> String {
    let text = error.to_string();
    let text = text.split(" (os error").next().unwrap_or(&text);
    text[..1].to_lowercase() + &text[1..]
}

pub(super) fn parse_text(text: &str) -> Result<ProvidedValues, String> {
    let mut provided = ProvidedValues::of_a_file();
    let mut misplaced = Vec::new();
    for Entry { path, value, line } in yaml::entries(text)? {
        // etcd matches keys case-insensitively.
        let path = path.to_lowercase();
        misplaced.extend(misplaced_cert_auth(&path, &value).map(|key| (line, path.clone(), key)));
        set(&mut provided, &path, value, line).map_err(|reason| format!("line {line}: {path}: {reason}"))?;
    }

    let is_in_effect = |key: &str| find(key).is_some_and(|flag| provided.get(flag.name) == Some("true"));
    if let Some((line, path, key)) = misplaced.into_iter().find(|(_, _, key)| !is_in_effect(key)) {
        return Err(format!("line {line}: {path} has no effect here, so strangers could connect: move it to {key}"));
    }
    Ok(provided)
}

/// If an unknown key asks for certificates, returns the key that was meant.
fn misplaced_cert_auth(path: &str, value: &Value) -> Option<&'static str> {
    let Value::Scalar(text) = value else { return None };
    let is_true =
        flag_text(path, Kind::Bool, Value::Scalar(text.clone())).is_ok_and(|text| text.as_deref() == Some("true"));
    if !is_true || find(path).is_some() || !path.replace('_', "-").ends_with("client-cert-auth") {
        return None;
    }
    Some(if path.contains("peer") {
        "peer-transport-security.client-cert-auth"
    } else {
        "client-transport-security.client-cert-auth"
    })
}

/// Applies one entry of the file. `path` is its key, with the names of its sections before it, joined by dots.
fn set(provided: &mut ProvidedValues, path: &str, value: Value, line: usize) -> Result<(), String> {
    if value == Value::Nothing {
        return Ok(());
    }
    if let Some(flag) = find(path) {
        let Some(text) = flag_text(flag.name, flag.kind, value)? else { return Ok(()) };
        // Feature gates and issuers accumulate, so repeating them loses nothing.
        if provided.is_set(flag.name) && flag.kind != Kind::Gates && flag.name != ISSUER_FLAG {
            provided.warn("the setting appears more than once; using the last value", "config-file", path.to_owned());
        }
        return provided.set(flag, &text).map_err(|reason| format!("invalid value {text:?}: {reason}"));
    }

    // The key names no flag. It may be a section that was given a value, as in `socket-options: true`.
    if SECTION_KEYS.iter().any(|(key, _)| key.strip_prefix(path).is_some_and(|rest| rest.starts_with('.'))) {
        return Err("expected a section of keys and values".to_owned());
    }
    // Or it may be nested under a flag, as in `data-dir: {path: x}`. That is an error only under etcd's flags. etcd
    // does not know Conclave's own flags and would accept such a file, so that key only gets the warning below.
    if let Some((parent, _)) = path.rsplit_once('.')
        && let Some(flag) = find(parent)
        && flag.group != CONCLAVE_GROUP
    {
        return Err(format!("{} takes a value, not a section", flag.name));
    }

    // Or it may be a key of an older etcd. etcd 3.7 ignores those, so an invalid value also gets only the warning.
    if let Some(legacy) = Legacy::find(path)
        && let Ok(Some(text)) = flag_text(path, legacy.kind(), value)
    {
        let applied = legacy.apply(provided, path, &text);
        if applied.is_ok() {
            return Ok(());
        }
    }
    provided.warn(&format!("ignoring the key in line {line}{}", hint(path)), "config-file", path.to_owned());
    Ok(())
}

/// Returns the flag for a key path. As in etcd, a key that belongs in a section is recognized only there.
///
/// For example, `peer-transport-security.cert-file` gives the flag `peer-cert-file`, but a top-level key
/// `peer-cert-file` gives `None`. A flag without a section, such as `data-dir`, is its own key.
fn find(path: &str) -> Option<&'static Flag> {
    let name = match SECTION_KEYS.iter().find(|(key, _)| *key == path) {
        Some((_, flag)) => *flag,
        None if SECTION_KEYS.iter().any(|(_, flag)| *flag == path) => return None,
        None => path,
    };
    // These two flags do not configure a member.
    FLAGS.iter().find(|flag| flag.name == name && !matches!(name, "config-file" | "dev" | "version"))
}

/// Suggests a key in place of the unknown `path`, as the end of a warning. Empty if no key is close.
fn hint(path: &str) -> String {
    if let Some((key, _)) = SECTION_KEYS.iter().find(|(_, flag)| *flag == path) {
        return format!(" (did you mean {key:?}?)");
    }
    let names = FLAGS.iter().map(|flag| flag.name).chain(SECTION_KEYS.iter().map(|(key, _)| *key));
    parse::closest(path, names).map_or(String::new(), |close| format!(" (did you mean {close:?}?)"))
}

/// Converts a value to command-line syntax. `None` leaves the default.
fn flag_text(name: &str, kind: Kind, value: Value) -> Result<Option<String>, String> {
    let text = match value {
        Value::Nothing => return Ok(None),
        Value::Scalar(text) => text,
        Value::List(items) if LIST_FLAGS.contains(&name) || kind == Kind::Urls => items.join(","),
        Value::List(items) if name == ISSUER_FLAG => items.join(ISSUER_SEPARATOR),
        Value::List(_) => return Err("one value is expected, not a list".to_owned()),
        Value::NestedList => return Err("a list must not contain lists or sections".to_owned()),
    };
    Ok(Some(match kind {
        Kind::Urls | Kind::Origins | Kind::Choice(_) | Kind::Word(_) if text.is_empty() => return Ok(None),
        Kind::Number if name == "self-signed-cert-validity" && text == "0" => return Ok(None),
        // etcd reads YAML 1.1, which has more spellings.
        Kind::Bool => match &*text.to_lowercase() {
            "true" | "yes" | "on" | "y" => "true".to_owned(),
            "false" | "no" | "off" | "n" => "false".to_owned(),
            _ => return Err(format!("true or false is expected, not {text:?}")),
        },
        Kind::Duration => integer(&text).map_or(text, |nanoseconds| nanoseconds + "ns"),
        Kind::Number | Kind::Signed => integer(&text).unwrap_or(text),
        Kind::Text | Kind::Gates | Kind::Origins | Kind::Urls | Kind::Choice(_) | Kind::Word(_) => text,
    }))
}

/// Rewrites a whole number in plain decimal digits, or returns `None` for any other text. Floating-point notation, such
/// as `8e+09`, is accepted because Helm and JSON tools write large numbers that way.
fn integer(text: &str) -> Option<String> {
    let exact = value::signed(text).map(i128::from).or(value::number(text).map(i128::from));
    let float = || text.replace('_', "").parse::<f64>().ok().filter(|number| number.fract() == 0.0);
    exact.map(|number| number.to_string()).or_else(|| float().map(|number| number.to_string()))
}
