//! Runs a check on this machine, as Consul's agent does.
//!
//! Each such check is registered in the cluster as a *TTL check*: one that the cluster does not run, but marks as
//! critical unless a result is reported in time. The check therefore also fails if this process or its machine dies.

use std::{
    cell::{Cell, RefCell},
    collections::BTreeMap,
    ffi::OsString,
    io,
    net::SocketAddr,
    process::Stdio,
    time::Duration,
};

use conclave_net::{dial, lookup::resolve_authority, value};
use conclave_registry::probe::{self, Outcome, ProbeOptions, Tls};
use reqwest::{Client, Method, RequestBuilder, redirect::Policy};
use serde::de::DeserializeOwned;
use serde_json::Value;
use tokio::{
    io::AsyncReadExt,
    net::{UdpSocket, unix::pipe},
    time::timeout,
};

use super::{
    api::Resolver,
    definitions::{is_blank, remove},
};
use crate::{
    client::{http_builder, innermost, skip_verification},
    supervisor::Tree,
};

pub(super) const PASSING: &str = "passing";
pub(super) const WARNING: &str = "warning";
pub(super) const CRITICAL: &str = "critical";

// The next four values are the same as in Consul's agent.
const MIN_INTERVAL: Duration = Duration::from_secs(1);
const NETWORK_TIMEOUT: Duration = Duration::from_secs(10);
const SCRIPT_TIMEOUT: Duration = Duration::from_secs(30);
const MAX_OUTPUT_BYTES: u64 = 4096;

/// Added to the TTL, so that a report can move on from a member that does not respond.
pub(super) const REPORT_ALLOWANCE: Duration = Duration::from_secs(15);

/// The fields that say what a check runs. Only the first that is set counts.
const TARGETS: [&str; 6] = ["args", "http", "tcp", "udp", "grpc", "h2ping"];

/// A check's status (`PASSING`, `WARNING` or `CRITICAL`) and its output.
type CheckResult = (&'static str, String);

enum Probe {
    Http(Box<RequestBuilder>),
    Tcp(String),
    Udp(String),
    Script(Vec<OsString>),
    /// A probe that runs with the members' code: gRPC, H2PING, or one with special TLS settings.
    Extended(Box<(probe::Probe, ProbeOptions)>),
}

/// The checks that run on this machine. The leader runs the others, except for scripts.
#[derive(Clone, Copy)]
pub(crate) enum Runnable {
    None,
    /// HTTP, TCP and UDP checks without special TLS settings.
    Basic {
        scripts: bool,
    },
    All {
        scripts: bool,
    },
}

impl Runnable {
    pub(super) const FOR_PROGRAMS: Self = Self::All { scripts: false };
}

pub(super) fn is_script(check: &Value) -> bool {
    !is_blank(&check["args"])
}

pub(crate) struct LocalCheck {
    /// The check's `Type` in Consul.
    pub(crate) kind: &'static str,
    pub(crate) interval: Duration,
    timeout: Duration,
    probe: Probe,
    thresholds: Thresholds,
}

impl LocalCheck {
    /// Builds the local check from a definition, and rewrites `check` into the TTL check that the caller registers.
    /// Returns `None` for a kind of check that does not run here.
    pub(crate) fn extract(check: &mut Value, runnable: Runnable) -> Result<Option<Self>, String> {
        // `definitions` has put all field names in lower case and removed their underscores.
        let is_set = |field: &&str| !is_blank(&check[*field]);
        let Some(target) = TARGETS.into_iter().find(is_set) else { return Ok(None) };
        if ["ttl", "dockercontainerid", "aliasservice", "aliasnode"].iter().any(is_set) {
            // The member rejects the combination.
            return Ok(None);
        }

        let is_extended = matches!(target, "grpc" | "h2ping") || ["tlsservername", "tcpusetls"].iter().any(is_set);
        let probe = match (target, runnable) {
            ("args", Runnable::None) => return Err("a script check cannot run with --once".to_owned()),
            ("args", Runnable::Basic { scripts: true } | Runnable::All { scripts: true }) => {
                Probe::Script(take::<Vec<String>>(check, "args")?.into_iter().map(OsString::from).collect())
            }
            ("args", _) => return Err("a script check needs --enable-script-checks".to_owned()),
            (_, Runnable::None) => return Ok(None),
            ("udp", _) => Probe::Udp(take_address(check, "udp")?),
            (_, Runnable::Basic { .. }) if is_extended => return Ok(None),
            _ if is_extended => Probe::Extended(Box::new(extended_probe(check, target)?)),
            ("http", _) => Probe::Http(Box::new(http_request(check)?)),
            _ => Probe::Tcp(take_address(check, "tcp")?),
        };
        for unused in TARGETS {
            remove(check, unused);
        }

        let (kind, default_timeout) =
            if target == "args" { ("script", SCRIPT_TIMEOUT) } else { (target, NETWORK_TIMEOUT) };
        let interval = take_duration(check, "interval")?.ok_or("interval is required")?.max(MIN_INTERVAL);
        let timeout = take_duration(check, "timeout")?.unwrap_or(default_timeout);
        let critical = take(check, "failuresbeforecritical")?;
        let thresholds = Thresholds {
            passing: take(check, "successbeforepassing")?,
            warning: take::<Option<u16>>(check, "failuresbeforewarning")?
                .filter(|count| *count > 0)
                .unwrap_or(critical),
            critical,
            ..Thresholds::default()
        };
        // After a restart, nothing is reported until enough runs have passed, so the TTL must outlast those runs.
        let ttl = interval * u32::from(thresholds.passing.max(1)) + timeout + REPORT_ALLOWANCE;
        check["ttl"] = format!("{}s", ttl.as_secs()).into();
        Ok(Some(Self { kind, interval, timeout, probe, thresholds }))
    }

    /// Runs the check once, and returns the status and output to report. Returns `None` while there have not yet been
    /// enough results in a row to establish a first status.
    pub(crate) async fn run(&self) -> Option<CheckResult> {
        let outcome = match &self.probe {
            Probe::Http(request) => self.request(request).await,
            Probe::Tcp(address) => self.connect(address).await,
            Probe::Udp(address) => self.send_datagram(address).await,
            Probe::Script(words) => self.execute(words).await,
            Probe::Extended(extended) => {
                let (probe, options) = &**extended;
                Ok(match Box::pin(probe.run_unguarded(options, self.timeout)).await {
                    Outcome::Passed => (PASSING, format!("the {} probe passed", self.kind)),
                    Outcome::Warned(reason) => (WARNING, reason),
                    Outcome::Failed(reason) | Outcome::Unanswered(reason) | Outcome::Unreachable(reason) => {
                        (CRITICAL, reason)
                    }
                })
            }
        };
        let (status, output) = outcome.unwrap_or_else(|error| (CRITICAL, innermost(&error)));
        Some((self.thresholds.record(status)?, output))
    }

    async fn request(&self, request: &RequestBuilder) -> io::Result<CheckResult> {
        let request = request.try_clone().ok_or(io::ErrorKind::InvalidInput)?;
        let mut response = request.timeout(self.timeout).send().await.map_err(io::Error::other)?;
        // An unread body would reset the application's connection.
        while let Ok(Some(_)) = response.chunk().await {}
        let status = match response.status().as_u16() {
            200..=299 => PASSING,
            429 => WARNING,
            _ => CRITICAL,
        };
        Ok((status, format!("HTTP {}", response.status())))
    }

    async fn connect(&self, address: &str) -> io::Result<CheckResult> {
        let found = resolve_authority(address).await?;
        timeout(self.timeout, dial::connect_any(found)).await??;
        Ok((PASSING, format!("TCP connect {address}: Success")))
    }

    /// As in Consul, silence passes. A closed port makes the receive fail.
    async fn send_datagram(&self, address: &str) -> io::Result<CheckResult> {
        let found = resolve_authority(address).await?;
        // Prefer IPv4.
        let target = found.into_iter().min_by_key(SocketAddr::is_ipv6).ok_or(io::ErrorKind::AddrNotAvailable)?;
        let socket = UdpSocket::bind(if target.is_ipv6() { "[::]:0" } else { "0.0.0.0:0" }).await?;
        socket.connect(target).await?;

        socket.send(&[]).await?;
        if let Ok(received) = timeout(self.timeout, socket.recv(&mut [0])).await {
            received?;
        }
        Ok((PASSING, format!("{address} did not refuse a datagram")))
    }

    async fn execute(&self, words: &[OsString]) -> io::Result<CheckResult> {
        let (reader, stdout) = io::pipe()?;
        let stderr = stdout.try_clone()?;
        let mut reader = pipe::Receiver::from_owned_fd(reader.into())?;
        let mut process_tree = Tree::spawn(words, /* deadline */ None, |command| {
            command.stdin(Stdio::null()).stdout(stdout).stderr(stderr);
        })?;

        let mut output = Vec::new();
        let finished = async {
            (&mut reader).take(MAX_OUTPUT_BYTES).read_to_end(&mut output).await?;
            // Discard the rest, so that the script does not block on a full pipe.
            tokio::io::copy(&mut reader, &mut tokio::io::sink()).await?;
            process_tree.wait().await
        };
        let Ok(exit) = timeout(self.timeout, finished).await else {
            process_tree.kill().await?;
            return Ok((CRITICAL, format!("the script timed out after {:?}", self.timeout)));
        };

        let status = match exit?.code() {
            Some(0) => PASSING,
            Some(1) => WARNING,
            _ => CRITICAL,
        };
        Ok((status, String::from_utf8_lossy(&output).into_owned()))
    }
}

/// Changes the status only after enough results in a row.
#[derive(Default)]
struct Thresholds {
    /// The successes in a row that make the check pass.
    passing: u16,
    /// The failures in a row that make a passing check warn.
    warning: u16,
    /// The failures in a row that make the check critical.
    critical: u16,
    successes: Cell<u16>,
    failures: Cell<u16>,
    /// `None` until a threshold has been reached.
    status: Cell<Option<&'static str>>,
}

impl Thresholds {
    /// Counts a result, and returns the status to report. A `WARNING` result counts as a success.
    ///
    /// For example, with `warning` 2 and `critical` 3, a passing check still passes after one failure, warns after two,
    /// and is critical after three. It then stays critical until it has `passing` successes in a row.
    fn record(&self, result: &'static str) -> Option<&'static str> {
        let has_failed = result == CRITICAL;
        let (streak, broken_streak) =
            if has_failed { (&self.failures, &self.successes) } else { (&self.successes, &self.failures) };
        broken_streak.set(0);
        streak.set(streak.get().saturating_add(1));

        let needed = if has_failed { self.critical } else { self.passing };
        if streak.get() >= needed {
            self.status.set(Some(result));
        } else if self.failures.get() >= self.warning.max(1) && self.status.get() == Some(PASSING) {
            self.status.set(Some(WARNING));
        }
        self.status.get()
    }
}

fn extended_probe(check: &mut Value, target: &str) -> Result<(probe::Probe, ProbeOptions), String> {
    let tls = if take(check, "tlsskipverify")? { Tls::SkipVerify } else { Tls::Verify };
    let options = ProbeOptions {
        method: take(check, "method")?,
        body: take(check, "body")?,
        disable_redirects: take(check, "disableredirects")?,
        server_name: take(check, "tlsservername")?,
        tcp_tls: take::<bool>(check, "tcpusetls")?.then_some(tls),
        ..ProbeOptions::default()
    };

    let address: Box<str> = take_address(check, target)?.into();
    let probe = match target {
        "http" => {
            let headers = take_headers(check)?.into_iter().map(|(name, value)| (name.into(), value.into())).collect();
            probe::Probe::Http { url: address, head: &*options.method == "HEAD", headers, tls }
        }
        "tcp" => probe::Probe::Tcp { address },
        "grpc" => probe::Probe::Grpc { target: address, tls: take::<bool>(check, "grpcusetls")?.then_some(tls) },
        _ => probe::Probe::H2Ping {
            address,
            tls: take::<Option<bool>>(check, "h2pingusetls")?.unwrap_or(true).then_some(tls),
        },
    };
    probe.address().map_err(|error| error.to_string())?;
    Ok((probe, options))
}

/// Checks share their clients, because each holds a copy of the system's CA certificates.
fn http_client(skips_verification: bool, disables_redirects: bool) -> Result<Client, String> {
    thread_local!(static CLIENTS: RefCell<BTreeMap<(bool, bool), Client>> = RefCell::default());
    let key = (skips_verification, disables_redirects);
    if let Some(client) = CLIENTS.with_borrow(|clients| clients.get(&key).cloned()) {
        return Ok(client);
    }

    let tls = if skips_verification { skip_verification() } else { None };
    let redirects = if disables_redirects { Policy::none() } else { Policy::default() };
    let builder = http_builder(tls).redirect(redirects).pool_max_idle_per_host(0).user_agent("Consul Health Check");
    let client = builder.dns_resolver(Resolver).build().map_err(|error| innermost(&error))?;
    CLIENTS.with_borrow_mut(|clients| clients.insert(key, client.clone()));
    Ok(client)
}

fn take_headers(check: &mut Value) -> Result<Vec<(String, String)>, String> {
    let mut headers = Vec::new();
    for (name, values) in take::<BTreeMap<String, Option<Vec<String>>>>(check, "header")? {
        headers.extend(values.into_iter().flatten().map(|value| (name.clone(), value)));
    }
    headers.retain(|(name, _)| !name.eq_ignore_ascii_case("content-length"));
    Ok(headers)
}

fn http_request(check: &mut Value) -> Result<RequestBuilder, String> {
    let client = http_client(take(check, "tlsskipverify")?, take(check, "disableredirects")?)?;
    // Go dials this machine for a URL without a host.
    let url = take::<String>(check, "http")?.replacen("://:", "://localhost:", 1);
    let method = match take::<String>(check, "method")?.as_str() {
        "" => Method::GET,
        name => name.parse().map_err(|_| format!("invalid method {name:?}"))?,
    };
    let mut request = client.request(method, url).body(take::<String>(check, "body")?);
    for (name, value) in take_headers(check)? {
        request = request.header(name, value);
    }
    let request = request.build().map_err(|error| format!("invalid http or header: {}", innermost(&error)))?;
    Ok(RequestBuilder::from_parts(client, request))
}

/// Removes a field and parses it. An absent field gives the default value.
fn take<T: DeserializeOwned + Default>(check: &mut Value, field: &str) -> Result<T, String> {
    let given = serde_json::from_value::<Option<T>>(remove(check, field));
    given.map(Option::unwrap_or_default).map_err(|error| format!("invalid {field}: {error}"))
}

fn take_address(check: &mut Value, field: &str) -> Result<String, String> {
    let address: String = take(check, field)?;
    Ok(if address.starts_with(':') { format!("localhost{address}") } else { address })
}

/// Returns `None` if the field is absent or zero.
fn take_duration(check: &mut Value, field: &str) -> Result<Option<Duration>, String> {
    let given = remove(check, field);
    match duration(&given) {
        None if !is_blank(&given) => Err(format!("invalid {field}: {given} is not a duration such as \"10s\"")),
        parsed => Ok(parsed.filter(|duration| !duration.is_zero())),
    }
}

/// Reads a duration in Go's syntax or in nanoseconds.
pub(super) fn duration(given: &Value) -> Option<Duration> {
    given.as_str().map_or_else(|| given.as_u64().map(Duration::from_nanos), value::duration)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_udp_check_fails_only_if_the_port_refuses() -> io::Result<()> {
        let socket = UdpSocket::bind("127.0.0.1:0").await?;
        let address = socket.local_addr()?;
        let status = async |timeout: &str| {
            let mut check = serde_json::json!({ "udp": address.to_string(), "interval": "1s", "timeout": timeout });
            let check = LocalCheck::extract(&mut check, Runnable::FOR_PROGRAMS).ok()??;
            check.run().await.map(|(status, _)| status)
        };
        assert_eq!(status("10ms").await, Some(PASSING));

        // A connected socket refuses other senders, and keeps its port from other tests.
        socket.connect(address).await?;
        assert_eq!(status("60s").await, Some(CRITICAL));
        Ok(())
    }

    #[test]
    fn the_status_changes_after_enough_results_in_a_row() {
        let thresholds = Thresholds { passing: 2, warning: 2, critical: 3, ..Thresholds::default() };
        assert_eq!(thresholds.record(PASSING), None);
        let results = [PASSING, CRITICAL, CRITICAL, CRITICAL, PASSING, CRITICAL, CRITICAL];
        let statuses = [PASSING, PASSING, WARNING, CRITICAL, CRITICAL, CRITICAL, CRITICAL];
        assert_eq!(results.map(|result| thresholds.record(result)), statuses.map(Some));
    }
}
