//! The flags of the ZooKeeper front end.

use std::{collections::BTreeSet, fmt::Display, path::PathBuf, time::Duration};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use conclave_net::url::{Endpoint, Url};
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
}

impl ZooKeeperConfig {
    /// An [`Endpoint`] prints itself with HTTP's schemes. This turns them back into `zk` and `zks`.
    pub fn restore_schemes(text: impl Display) -> String {
        text.to_string().replace("http://", "zk://").replace("https://", "zks://")
    }
}

pub(super) fn check(values: &Values<'_>) -> Result<ZooKeeperConfig, String> {
    let urls = list(values, "listen-zookeeper-urls");
    let urls =
        urls.iter().map(|text| url(values, text).map_err(|reason| format!("--listen-zookeeper-urls={text}: {reason}")));
    let urls = urls.collect::<Result<BTreeSet<_>, _>>()?;
    let port = |tls| urls.iter().find(|url| url.tls == tls).map(|url| url.port);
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
        commands: commands(values)?,
        port: port(false),
        tls_port: port(true),
        ..Options::default()
    };
    if options.min_session_timeout_ms > options.max_session_timeout_ms {
        return Err("--zookeeper-min-session-timeout must not exceed --zookeeper-max-session-timeout".to_owned());
    }
    Ok(ZooKeeperConfig {
        listen: urls.into_iter().map(Endpoint::from).collect(),
        options,
        users_file: Some(values.text("zookeeper-sasl-users-file")).filter(|path| !path.is_empty()).map(PathBuf::from),
        reap_interval: Duration::from_millis(milliseconds(values, "zookeeper-reap-interval")?.into()),
    })
}

fn list(values: &Values<'_>, name: &str) -> BTreeSet<String> {
    values.text(name).split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

fn url(values: &Values<'_>, text: &str) -> Result<Url, &'static str> {
    let url = text.to_ascii_lowercase().strip_prefix("zk").and_then(|rest| Url::parse(&format!("http{rest}")).ok());
    let url = url.ok_or("expected zk://HOST:PORT or zks://HOST:PORT")?;
    url.check_bindable().map_err(|_| "the host must be an IP address or localhost")?;
    if url.tls && values.text("cert-file").is_empty() && !values.boolean("auto-tls") {
        return Err("TLS needs --cert-file and --key-file");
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
    let (bytes, limit) = (positive(values, FLAG)?, values.size("max-request-bytes")?);
    if values.0.is_set(FLAG) && bytes > limit {
        return Err(format!("--{FLAG}[{bytes}] must not exceed --max-request-bytes[{limit}]"));
    }
    Ok(bytes)
}

fn super_digest(values: &Values<'_>) -> Result<Option<String>, String> {
    let text = values.text("zookeeper-super-digest");
    match text.split_once(':').and_then(|(_, hash)| STANDARD.decode(hash).ok()) {
        _ if text.is_empty() => Ok(None),
        Some(hash) if hash.len() == SHA1_BYTES => Ok(Some(text)),
        _ => {
            Err("--zookeeper-super-digest must be USER:HASH, where HASH is the base64 SHA-1 of USER:PASSWORD"
                .to_owned())
        }
    }
}

fn commands(values: &Values<'_>) -> Result<BTreeSet<String>, String> {
    let words = list(values, "zookeeper-commands");
    if words.contains("*") {
        return Ok(COMMANDS.map(str::to_owned).into());
    }
    match words.iter().find(|word| !COMMANDS.contains(&word.as_str())) {
        Some(word) => Err(format!("--zookeeper-commands: {word:?} is not one of {}", COMMANDS.join(", "))),
        None => Ok(words),
    }
}
