//! Validates the TLS flags. The `tls` module reads the files.

use std::path::PathBuf;

use conclave_api::PreAuth;
use conclave_net::{
    tls::{AllowedNames, TlsFlags, TlsVersions},
    url::Endpoint,
};

use super::{Addresses, DeferredLog, Values};

/// TLS settings for client and peer connections.
#[derive(Clone, Debug)]
pub struct TlsConfig {
    pub client: TlsFlags,
    pub peer: TlsFlags,
    /// Replaces `client` for ZooKeeper clients.
    pub zookeeper: Option<TlsFlags>,
    pub pre_auth: PreAuth,
}

/// Turns automatic TLS off if a certificate or key was given. If it stays on, checks the validity period.
fn resolve_auto_tls(tls: &mut TlsFlags, flag: &'static str, messages: &mut Vec<DeferredLog>) -> Result<(), String> {
    let has_cert_or_key = !tls.is_empty();
    if tls.auto && has_cert_or_key {
        messages.push(DeferredLog::warning("ignoring auto TLS since certs given", "flag", flag.to_owned()));
        tls.auto = false;
    }
    if tls.auto && tls.self_signed_years == 0 {
        return Err("selfSignedCertValidity is invalid,it should be greater than 0".to_owned());
    }
    Ok(())
}

/// Validates the flags and checks the listeners against them.
pub(super) fn check(
    values: &Values<'_>,
    urls: &Addresses,
    messages: &mut Vec<DeferredLog>,
) -> Result<TlsConfig, String> {
    let tls = flags(values, messages)?;
    for (flag, urls, tls) in [
        ("listen-client-urls", &urls.listen_client, &tls.client),
        ("listen-peer-urls", &urls.listen_peer, &tls.peer),
        ("listen-metrics-urls", &urls.listen_metrics, &tls.client),
        ("listen-client-http-urls", &urls.listen_client_http, &tls.client),
        ("listen-consul-urls", &values.endpoints("listen-consul-urls")?, &tls.client),
        ("listen-xds-urls", &values.endpoints("listen-xds-urls")?, &tls.client),
    ] {
        Listeners { flag, urls, tls }.check(values.boolean("secure-by-default"), messages)?;
    }
    Ok(tls)
}

fn flags(values: &Values<'_>, messages: &mut Vec<DeferredLog>) -> Result<TlsConfig, String> {
    let versions = versions(values)?;
    let cipher_suites = list(values, "cipher-suites");
    if versions == TlsVersions::Only13 && values.text("tls-min-version") == "TLS1.3" && !cipher_suites.is_empty() {
        return Err("cipher suites cannot be configured when only TLS1.3 is enabled".to_owned());
    }

    let path = |name: &str| PathBuf::from(values.text(name));
    let mut client = TlsFlags {
        prefix: "",
        cert_file: path("cert-file"),
        key_file: path("key-file"),
        client_cert_file: path("client-cert-file"),
        client_key_file: path("client-key-file"),
        trusted_ca_file: path("trusted-ca-file"),
        crl_file: path("client-crl-file"),
        client_cert_auth: values.boolean("client-cert-auth"),
        client_cert_optional: values.boolean("client-cert-optional"),
        allowed: allowed(values, "client")?,
        auto: values.boolean("auto-tls"),
        self_signed_years: values.number("self-signed-cert-validity"),
        skip_client_san_verification: false,
        versions,
        cipher_suites: cipher_suites.clone(),
    };
    let mut peer = TlsFlags {
        prefix: "peer-",
        cert_file: path("peer-cert-file"),
        key_file: path("peer-key-file"),
        client_cert_file: path("peer-client-cert-file"),
        client_key_file: path("peer-client-key-file"),
        trusted_ca_file: path("peer-trusted-ca-file"),
        crl_file: path("peer-crl-file"),
        client_cert_auth: values.boolean("peer-client-cert-auth"),
        client_cert_optional: false,
        allowed: allowed(values, "peer")?,
        auto: values.boolean("peer-auto-tls"),
        self_signed_years: client.self_signed_years,
        skip_client_san_verification: values.boolean("peer-skip-client-san-verification"),
        // All peers run Conclave, so they support TLS 1.3.
        versions: if versions == TlsVersions::Both { TlsVersions::Only13 } else { versions },
        cipher_suites,
    };

    if client.client_cert_optional && client.allowed != AllowedNames::Any {
        return Err(
            "--client-cert-optional would let clients bypass the allowed certificate names: remove one of the flags"
                .to_owned(),
        );
    }
    resolve_auto_tls(&mut client, "--auto-tls", messages)?;
    resolve_auto_tls(&mut peer, "--peer-auto-tls", messages)?;
    if peer.auto && peer.requires_client_cert() {
        return Err("--peer-auto-tls generates self-signed certificates, which --peer-client-cert-auth and --peer-trusted-ca-file \
                    cannot verify: remove those two flags, or set --peer-cert-file and --peer-key-file"
            .to_owned());
    }
    Ok(TlsConfig {
        pre_auth: pre_auth(values, &client)?,
        zookeeper: super::zookeeper::tls(values, &client)?,
        client,
        peer,
    })
}

/// Reads the rules for which clients are served while authentication is still off.
///
/// `--client-cert-optional` lets a client omit its certificate so that it can log in with a password. No password is
/// checked while authentication is off, so `needs_certificate` refuses such a client until then.
fn pre_auth(values: &Values<'_>, client: &TlsFlags) -> Result<PreAuth, String> {
    let users = list(values, "pre-auth-users");
    if !users.is_empty() && !client.client_cert_auth {
        return Err(
            "--pre-auth-users needs --client-cert-auth: otherwise no client could enable authentication".to_owned()
        );
    }
    Ok(PreAuth { users, needs_certificate: client.client_cert_optional && client.requires_client_cert() })
}

/// Reads the names that certificates must have. `side` is `client` or `peer`.
fn allowed(values: &Values<'_>, side: &str) -> Result<AllowedNames, String> {
    let names = |of: &str| list(values, &format!("{side}-cert-allowed-{of}"));
    match (names("cn"), names("hostname")) {
        (cns, hostnames) if !cns.is_empty() && !hostnames.is_empty() => Err(format!(
            "AllowedCNs and AllowedHostnames are mutually exclusive (cns={cns:?}, hostnames={hostnames:?})"
        )),
        (cns, _) if !cns.is_empty() => Ok(AllowedNames::CommonNames(cns)),
        (_, hostnames) if !hostnames.is_empty() => Ok(AllowedNames::Hostnames(hostnames)),
        _ => Ok(AllowedNames::Any),
    }
}

fn versions(values: &Values<'_>) -> Result<TlsVersions, String> {
    let min = values.text("tls-min-version");
    let max = values.text("tls-max-version");
    match (min.as_str(), max.as_str()) {
        ("TLS1.3", "TLS1.2") => Err(format!("min version ({min}) is greater than max version ({max})")),
        ("TLS1.3", _) => Ok(TlsVersions::Only13),
        (_, "TLS1.2") => Ok(TlsVersions::Only12),
        _ => Ok(TlsVersions::Both),
    }
}

fn list(values: &Values<'_>, name: &str) -> Vec<String> {
    values.text(name).split(',').map(str::trim).filter(|item| !item.is_empty()).map(str::to_owned).collect()
}

/// One kind of listener, with its flag, URLs and TLS settings.
struct Listeners<'a> {
    flag: &'static str,
    urls: &'a [Endpoint],
    tls: &'a TlsFlags,
}

impl Listeners<'_> {
    /// TLS URLs require a certificate. Plaintext URLs beyond loopback cause a warning, or an error with
    /// `secure_by_default`.
    fn check(&self, secure_by_default: bool, messages: &mut Vec<DeferredLog>) -> Result<(), String> {
        let Self { flag, urls, tls } = *self;
        for url in urls {
            let mut warn = |message: &str| messages.push(DeferredLog::warning(message, flag, url.to_string()));
            if url.tls() {
                if !tls.can_serve() {
                    return Err(without_certificate(flag, url));
                }
                let accepts_any_peer = flag == "listen-peer-urls" && !url.is_loopback() && !tls.requires_client_cert();
                if secure_by_default && accepts_any_peer {
                    return Err(format!(
                        "--{flag}={url}: any host could connect as a member, and --secure-by-default refuses that: \
                         give --peer-client-cert-auth and --peer-trusted-ca-file"
                    ));
                }
                continue;
            }

            // The purpose of a metrics URL is often to let probes avoid TLS.
            let expects_tls = flag != "listen-metrics-urls";
            if expects_tls && !tls.is_empty() {
                warn("scheme is http while key and cert files are present; ignoring key and cert files");
            }
            if expects_tls && tls.client_cert_auth {
                warn("scheme is http while client cert auth is enabled; ignoring client cert auth for this URL");
            }

            if url.is_loopback() {
                continue;
            }
            if secure_by_default {
                let prefix = tls.prefix;
                return Err(format!(
                    "--{flag}={url}: other hosts could connect without TLS, and --secure-by-default refuses that: use https \
                     and give --{prefix}cert-file and --{prefix}key-file, or listen on a loopback address"
                ));
            }
            warn("listening without TLS where other hosts can connect: traffic is not encrypted");
        }
        Ok(())
    }
}

/// Returns etcd's error message for this kind of listener.
fn without_certificate(flag: &str, url: &Endpoint) -> String {
    match flag {
        "listen-peer-urls" => format!(
            "cannot listen on TLS for {}: KeyFile and CertFile are not presented (--peer-cert-file, --peer-key-file)",
            url.to_string().trim_start_matches("https://")
        ),
        "listen-metrics-urls" => {
            "client TLS key/cert (--cert-file, --key-file) must be provided for metrics secure url".to_owned()
        }
        _ => format!("TLS key/cert (--cert-file, --key-file) must be provided for client url {url} with HTTPS scheme"),
    }
}
