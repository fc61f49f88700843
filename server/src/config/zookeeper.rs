//! The flags of the ZooKeeper front end.

use std::{collections::BTreeSet, fmt::Display, path::PathBuf, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use conclave_net::{
    tls::TlsFlags,
    url::{Endpoint, Url},
};
use conclave_zookeeper::{COMMANDS, Options};

use super::Values;

const SHA1_BYTES: usize = 20;

/// The ZooKeeper front end, which runs only if it has a listener.
#[derive(Clone, Debug)]
pub struct ZooKeeperConfig {
    pub listen: Vec<Endpoint>,
    pub options: Options,
    pub users_file: Option<PathBuf>,
    pub reap_interval: Duration,
    /// As in ZooKeeper, these do not keep the server from starting.
    pub unknown_commands: BTreeSet<String>,
}

impl ZooKeeperConfig {
    /// An [`Endpoint`] prints itself with HTTP's schemes. This turns them back into `zk` and `zks`.
    pub fn restore_schemes(text: impl Display) -> String {
        text.to_string().replace("http://", "zk://").replace("https://", "zks://")
    }
}

pub(super) fn check(values: &Values<'_>) -> Result<ZooKeeperConfig, String> {
    let urls = values.words("listen-zookeeper-urls");
    let urls =
        urls.iter().map(|text| url(values, text).map_err(|reason| format!("--listen-zookeeper-urls={text}: {reason}")));
    let urls = urls.collect::<Result<BTreeSet<_>, _>>()?;

    let port = urls.iter().find(|url| !url.tls).map(|url| url.port);
    let tls_port = urls.iter().find(|url| url.tls).map(|url| url.port);
    let (commands, unknown_commands) = commands(values);
    let options = Options {
        min_session_timeout_ms: milliseconds(values, "zookeeper-min-session-timeout")?,
        max_session_timeout_ms: milliseconds(values, "zookeeper-max-session-timeout")?,
        max_request_bytes: request_bytes(values)?,
        max_sessions: positive(values, "zookeeper-max-sessions")? as u64,
        max_writes_per_connection: positive(values, "zookeeper-max-writes-per-connection")?,
        max_watches_per_connection: positive(values, "zookeeper-max-watches-per-connection")?,
        enforce_quotas: values.boolean("zookeeper-enforce-quotas"),
        allow_anonymous: values.boolean("zookeeper-allow-anonymous"),
        certificate_role: Some(values.text("zookeeper-certificate-role")).filter(|role| !role.is_empty()),
        super_digest: super_digest(values)?,
        sasl_super_users: values.words("zookeeper-sasl-super-users"),
        x509_super_user: Some(values.text("zookeeper-x509-super-user")).filter(|subject| !subject.is_empty()),
        skip_acl: values.boolean("zookeeper-skip-acl"),
        required_schemes: required_schemes(values, tls_port.is_some())?,
        commands,
        port,
        tls_port,
        ..Options::default()
    };
    if options.min_session_timeout_ms > options.max_session_timeout_ms {
        return Err("--zookeeper-min-session-timeout must not exceed --zookeeper-max-session-timeout".to_owned());
    }

    Ok(ZooKeeperConfig {
        listen: urls.into_iter().map(Endpoint::from).collect(),
        options,
        unknown_commands,
        users_file: Some(values.text("zookeeper-sasl-users-file")).filter(|path| !path.is_empty()).map(PathBuf::from),
        reap_interval: Duration::from_millis(milliseconds(values, "zookeeper-reap-interval")?.into()),
    })
}

fn url(values: &Values<'_>, text: &str) -> Result<Url, &'static str> {
    // `zk` and `zks` are parsed as `http` and `https`.
    let url = text.to_ascii_lowercase().strip_prefix("zk").and_then(|rest| Url::parse(&format!("http{rest}")).ok());
    let url = url.ok_or("expected zk://HOST:PORT or zks://HOST:PORT")?;
    url.check_bindable().map_err(|_| "the host must be an IP address or localhost")?;

    let has_certificate = ["cert-file", "zookeeper-cert-file"].iter().any(|flag| !values.text(flag).is_empty());
    if url.tls && !has_certificate && !values.boolean("auto-tls") {
        return Err("TLS needs --cert-file and --key-file, or --zookeeper-cert-file and --zookeeper-key-file");
    }
    if !url.tls && !url.is_loopback() && values.boolean("secure-by-default") {
        return Err("other hosts could connect without TLS, and --secure-by-default refuses that: use zks");
    }
    Ok(url)
}

fn positive(values: &Values<'_>, name: &str) -> Result<usize, String> {
    Some(values.size(name)?).filter(|number| *number > 0).ok_or_else(|| format!("--{name} must be at least 1"))
}

/// The protocol carries timeouts as signed 32-bit milliseconds.
fn milliseconds(values: &Values<'_>, name: &str) -> Result<u32, String> {
    let valid = Duration::from_millis(10)..=Duration::from_hours(500);
    let duration = Some(values.duration(name)).filter(|duration| valid.contains(duration));
    duration.map(|duration| duration.as_millis() as u32).ok_or_else(|| format!("--{name} must be from 10ms to 500h"))
}

fn request_bytes(values: &Values<'_>) -> Result<usize, String> {
    const FLAG: &str = "zookeeper-max-request-bytes";
    let bytes = positive(values, FLAG)?;
    let limit = values.size("max-request-bytes")?;
    // The default may exceed a lowered `--max-request-bytes`, which is not an error.
    if values.provided.is_set(FLAG) && bytes > limit {
        return Err(format!("--{FLAG}[{bytes}] must not exceed --max-request-bytes[{limit}]"));
    }
    Ok(bytes)
}

fn super_digest(values: &Values<'_>) -> Result<Option<String>, String> {
    let text = values.text("zookeeper-super-digest");
    if text.is_empty() {
        return Ok(None);
    }
    match text.split_once(':').and_then(|(_, hash)| STANDARD.decode(hash).ok()) {
        Some(hash) if hash.len() == SHA1_BYTES => Ok(Some(text)),
        _ => {
            Err("--zookeeper-super-digest must be USER:HASH, where HASH is the base64 SHA-1 of USER:PASSWORD"
                .to_owned())
        }
    }
}

/// Splits the enabled four-letter words, ZooKeeper's admin commands, into the supported and the unknown ones.
fn commands(values: &Values<'_>) -> (BTreeSet<String>, BTreeSet<String>) {
    let words = values.words("zookeeper-commands");
    if words.contains("*") {
        return (COMMANDS.map(str::to_owned).into(), BTreeSet::new());
    }
    words.into_iter().partition(|word| COMMANDS.contains(&word.as_str()))
}

fn required_schemes(values: &Values<'_>, has_tls: bool) -> Result<BTreeSet<String>, String> {
    let schemes = values.words("zookeeper-require-auth");
    if !schemes.is_empty() && values.boolean("zookeeper-allow-anonymous") {
        return Err("--zookeeper-require-auth cannot be combined with --zookeeper-allow-anonymous".to_owned());
    }

    let has = |flag: &str| !values.text(flag).is_empty();
    let has_users = has("zookeeper-sasl-users-file");
    let verifies_certificates = if has("zookeeper-cert-file") {
        has("zookeeper-trusted-ca-file")
    } else {
        has("trusted-ca-file") || values.boolean("client-cert-auth")
    };
    for scheme in &schemes {
        let (is_possible, needs) = match scheme.as_str() {
            "sasl" => (has_users, "--zookeeper-sasl-users-file"),
            "digest" => (has_users || has("zookeeper-super-digest"), "--zookeeper-sasl-users-file"),
            "x509" => (has_tls && verifies_certificates, "a zks:// listener with a trusted CA"),
            _ => return Err(format!("--zookeeper-require-auth: {scheme:?} is not one of sasl, digest, x509")),
        };
        if !is_possible {
            return Err(format!("--zookeeper-require-auth={scheme} needs {needs}"));
        }
    }
    Ok(schemes)
}

/// Returns the TLS settings of `zks://` listeners, if they have their own. Versions and ciphers are those of `client`.
pub(super) fn tls(values: &Values<'_>, client: &TlsFlags) -> Result<Option<TlsFlags>, String> {
    let path = |name: &str| PathBuf::from(values.text(name));
    let own = TlsFlags {
        cert_file: path("zookeeper-cert-file"),
        key_file: path("zookeeper-key-file"),
        trusted_ca_file: path("zookeeper-trusted-ca-file"),
        crl_file: path("zookeeper-crl-file"),
        client_cert_optional: values.boolean("zookeeper-client-cert-optional"),
        ..TlsFlags::default()
    };
    if own == TlsFlags::default() {
        return Ok(None);
    }
    if own.cert_file.as_os_str().is_empty() || own.key_file.as_os_str().is_empty() {
        return Err(
            "separate TLS settings for zks:// need both --zookeeper-cert-file and --zookeeper-key-file".to_owned()
        );
    }
    let cipher_suites = client.cipher_suites.clone();
    Ok(Some(TlsFlags { prefix: "zookeeper-", versions: client.versions, cipher_suites, ..own }))
}
