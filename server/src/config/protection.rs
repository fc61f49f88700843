//! Refuses a configuration that asks for protection which the member would not enforce.

use conclave_net::{tls::TlsFlags, url::Endpoint, value};

use super::{Config, ConsoleMode, parse::ProvidedValues};

/// The flags that make a port ask for certificates.
const CERT_AUTH_FLAGS: [&str; 2] = ["client-cert-auth", "peer-client-cert-auth"];
const ROOT_PASSWORD_FLAG: &str = "initial-root-password";
/// The flags that keep strangers out of a cluster whose authentication is off.
const LOGIN_FLAGS: [&str; 3] = [ROOT_PASSWORD_FLAG, "pre-auth-users", "zookeeper-require-auth"];

/// A flag or variable that has no effect beside a configuration file.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct IgnoredSetting {
    origin: String,
    /// The file's key for the same setting.
    key: String,
}

/// Checks a setting that the member ignores, because it is outside the configuration file. `origin` names its flag or
/// variable.
pub(super) fn check_ignored(file: &mut ProvidedValues, flag: &str, text: &str, origin: &str) -> Result<(), String> {
    let is_on = |text: &str| value::boolean(text) == Some(true);
    if CERT_AUTH_FLAGS.contains(&flag) && is_on(text) && !file.get(flag).is_some_and(is_on) {
        return Err(format!("{origin} is ignored beside a configuration file: move it into the file, or remove it"));
    }
    if LOGIN_FLAGS.contains(&flag) && !text.is_empty() && file.get(flag).is_none_or(str::is_empty) {
        file.ignored_login_setting = Some(IgnoredSetting { origin: origin.to_owned(), key: flag.to_owned() });
    }
    Ok(())
}

impl Config {
    pub(super) fn check_cert_auth(&self) -> Result<(), String> {
        // ZooKeeper's listeners without TLS never use these flags, and those with TLS may have their own.
        let zookeeper = self.zookeeper.listen.iter().filter(|url| url.tls() && self.tls.zookeeper.is_none());
        let clients: Vec<_> = (self.listen_client.iter().chain(&self.listen_client_http))
            .chain(&self.front_ends.listen_consul)
            .chain(&self.registry.listen_xds)
            .chain(zookeeper)
            .collect();
        check_listeners(&self.tls.client, &clients, self.listen_metrics.iter().any(Endpoint::tls))?;
        check_listeners(&self.tls.peer, &Vec::from_iter(&self.listen_peer), false)
    }

    pub(super) fn check_anonymous_user(&self) -> Result<(), String> {
        if self.tokens.anonymous_user.is_none() {
            return Ok(());
        }
        if !self.tls.pre_auth.users.is_empty() {
            return Err(
                "--anonymous-user has no effect beside --pre-auth-users, which keeps out every client without \
                        credentials: remove one of them"
                    .to_owned(),
            );
        }
        match self.url_that_bypasses_zookeeper_logins() {
            Some(url) => Err(format!(
                "--zookeeper-require-auth is set, but --anonymous-user could let any caller of {url} read every znode: \
                 remove one of them, require client certificates, or listen for clients on a loopback address"
            )),
            None => Ok(()),
        }
    }

    /// Returns whether every peer listener demands a certificate from its callers.
    pub(crate) fn requires_peer_certificates(&self) -> bool {
        self.tls.peer.requires_client_cert() && self.listen_peer.iter().all(Endpoint::tls)
    }

    /// Returns whether the configuration asks for protection that only authentication provides.
    pub(crate) fn expects_auth(&self) -> bool {
        !self.initial_root_password.is_empty() || self.reason_to_require_auth().is_some()
    }

    /// Returns why this member must not serve clients while authentication is off. Only the cluster can tell whether it is.
    pub(crate) fn reason_to_require_auth(&self) -> Option<String> {
        if let Some(IgnoredSetting { origin, key }) = &self.tokens.ignored_login_setting {
            return Some(format!(
                "{origin} is ignored beside a configuration file, and authentication is off: move it into the file as \
                 {key}, or remove it"
            ));
        }

        let url = self.url_that_bypasses_zookeeper_logins()?;
        Some(format!(
            "--zookeeper-require-auth is set, but authentication is off, so any caller of {url} could read every znode: \
             set --{ROOT_PASSWORD_FLAG}, require client certificates, or listen for clients on a loopback address"
        ))
    }

    fn url_that_bypasses_zookeeper_logins(&self) -> Option<&Endpoint> {
        let requires_logins = !self.zookeeper.listen.is_empty() && !self.zookeeper.options.required_schemes.is_empty();
        self.url_open_to_strangers().filter(|_| requires_logins)
    }

    /// Returns a URL at which other hosts have full access while authentication is off.
    fn url_open_to_strangers(&self) -> Option<&Endpoint> {
        let http_serves_data = self.http.gateway || self.http.console != ConsoleMode::Off;
        let needs_certificate = |url: &Endpoint| {
            !self.tls.pre_auth.users.is_empty() || (url.tls() && self.tls.client.requires_client_cert())
        };
        let mut urls = self.listen_client.iter().chain(self.listen_client_http.iter().filter(|_| http_serves_data));
        urls.find(|url| !url.is_loopback() && !needs_certificate(url))
    }
}

/// Checks `--client-cert-auth`, or its form for peers, against the `urls` that it is meant to protect.
fn check_listeners(tls: &TlsFlags, urls: &[&Endpoint], metrics_use_tls: bool) -> Result<(), String> {
    if !tls.client_cert_auth {
        return Ok(());
    }
    let prefix = tls.prefix;
    let uses_tls = urls.iter().any(|url| url.tls());

    if !uses_tls && let Some(url) = urls.iter().find(|url| !url.is_loopback()) {
        return Err(format!(
            "--{prefix}client-cert-auth has no effect without TLS, so any host could connect to {url}: use https, or \
             remove the flag"
        ));
    }
    if (uses_tls || metrics_use_tls) && tls.trusted_ca_file.as_os_str().is_empty() {
        return Err(format!(
            "--{prefix}client-cert-auth would accept a certificate from every CA that this machine trusts: set \
             --{prefix}trusted-ca-file, even if it is the system's file"
        ));
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use crate::config::{Config, Invocation, read};

    const TLS: &str = "--cert-file=a --key-file=b --peer-cert-file=a --peer-key-file=b";

    fn parse(line: &str, variables: &[(&str, &str)]) -> Result<Config, String> {
        let variables = variables.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned()));
        let line = format!("--advertise-client-urls=http://a:1 {line}");
        match read(line.split_whitespace().map(str::to_owned), variables) {
            Ok(Invocation::Serve(config)) => Ok(*config),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.text),
        }
    }

    fn parse_file(text: &str, flags: &str, variables: &[(&str, &str)]) -> Result<Config, String> {
        let file = tempfile::NamedTempFile::new().expect("a file is created");
        std::fs::write(&file, text).expect("the file is written");
        parse(&format!("--config-file={} {flags}", file.path().display()), variables)
    }

    /// `refusal` is a part of the expected error, or empty for none.
    fn assert_outcome(outcome: Result<Config, String>, refusal: &str, case: &str) {
        let error = outcome.err().unwrap_or_default();
        assert!(error.contains(refusal) && error.is_empty() == refusal.is_empty(), "{case}: {error}");
    }

    #[test]
    fn certificates_are_required_only_with_tls_and_a_named_ca() {
        for (flags, refusal) in [
            ("--client-cert-auth --peer-client-cert-auth", ""),
            ("--client-cert-auth --listen-client-urls=https://127.0.0.1:1", "set --trusted-ca-file"),
            ("--client-cert-auth --listen-zookeeper-urls=zks://127.0.0.1:1", "set --trusted-ca-file"),
            ("--client-cert-auth --listen-metrics-urls=https://127.0.0.1:1", "set --trusted-ca-file"),
            ("--peer-client-cert-auth --listen-peer-urls=https://127.0.0.1:1", "set --peer-trusted-ca-file"),
            ("--client-cert-auth --trusted-ca-file=c --listen-client-urls=http://0.0.0.0:1", "no effect without TLS"),
            ("--peer-client-cert-auth --listen-peer-urls=http://10.0.0.1:1", "no effect without TLS"),
            ("--client-cert-auth --trusted-ca-file=c --listen-client-urls=https://0.0.0.0:1,http://127.0.0.1:2", ""),
            ("--client-cert-auth --listen-metrics-urls=http://0.0.0.0:1", ""),
        ] {
            assert_outcome(parse(&format!("{TLS} {flags}"), &[]), refusal, flags);
        }
    }

    #[test]
    fn a_misplaced_request_for_certificates_is_refused_if_it_is_true() {
        const IN_SECTION: &str = "client-transport-security:\n  client-cert-auth: true\n";
        for (text, refusal) in [
            ("client-cert-auth: true", "client-transport-security"),
            ("peer-client-cert-auth: yes", "peer-transport-security"),
            ("peer-transport-security:\n  peer-client-cert-auth: true", "peer-transport-security"),
            ("client-security:\n  client_cert_auth: true", "client-transport-security"),
            ("client-cert-auth: false\npeer-client-cert-auth:", ""),
            (&format!("client-cert-auth: true\n{IN_SECTION}"), ""),
        ] {
            assert_outcome(parse_file(text, "", &[]), refusal, text);
        }

        let variable = [("ETCD_CLIENT_CERT_AUTH", "true")];
        assert_outcome(parse_file("", "", &variable), "ETCD_CLIENT_CERT_AUTH is ignored", "a variable");
        assert_outcome(parse_file("", "--peer-client-cert-auth", &[]), "--peer-client-cert-auth is ignored", "a flag");
        assert_outcome(parse_file(IN_SECTION, "--peer-client-cert-auth=false", &variable), "", "a repetition");
    }

    #[test]
    fn a_root_password_beside_a_file_requires_authentication() -> Result<(), String> {
        let variable = |password| [("CONCLAVE_INITIAL_ROOT_PASSWORD", password)];
        assert!(parse_file("", "", &variable("secret"))?.reason_to_require_auth().is_some());
        assert!(parse_file("", "--initial-root-password=secret", &[])?.reason_to_require_auth().is_some());
        assert_eq!(parse_file("", "", &variable(""))?.reason_to_require_auth(), None);
        Ok(())
    }

    #[test]
    fn other_login_settings_beside_a_file_require_authentication_unless_it_repeats_them() -> Result<(), String> {
        for (variable, key) in [
            (("CONCLAVE_PRE_AUTH_USERS", "root"), "pre-auth-users"),
            (("CONCLAVE_ZOOKEEPER_REQUIRE_AUTH", "sasl"), "zookeeper-require-auth"),
        ] {
            let reason = parse_file("", "", &[variable])?.reason_to_require_auth();
            assert!(reason.is_some_and(|reason| reason.contains(variable.0) && reason.contains(key)), "{key}");
        }

        let repeated = parse_file("initial-root-password: secret", "--initial-root-password=secret", &[])?;
        assert_eq!(repeated.reason_to_require_auth(), None);
        Ok(())
    }

    #[test]
    fn zookeeper_logins_require_authentication_beside_an_open_client_port() -> Result<(), String> {
        const LOGINS: &str =
            "--listen-zookeeper-urls=zk://0.0.0.0:9 --zookeeper-sasl-users-file=u --zookeeper-require-auth=sasl";
        for (flags, is_open) in [
            ("", false),
            ("--listen-client-urls=http://0.0.0.0:1", true),
            ("--listen-client-urls=https://0.0.0.0:1", true),
            ("--listen-client-http-urls=http://0.0.0.0:1", true),
            ("--listen-client-http-urls=http://0.0.0.0:1 --enable-grpc-gateway=false", false),
            ("--listen-client-urls=https://0.0.0.0:1 --trusted-ca-file=c", false),
            ("--listen-client-urls=https://0.0.0.0:1,http://0.0.0.0:2 --trusted-ca-file=c", true),
        ] {
            let config = parse(&format!("{TLS} {LOGINS} {flags}"), &[])?;
            assert_eq!(config.reason_to_require_auth().is_some(), is_open, "{flags}");

            let anonymous = parse(&format!("{TLS} {LOGINS} {flags}"), &[("CONCLAVE_ANONYMOUS_USER", "root")]);
            assert_outcome(anonymous, if is_open { "--anonymous-user could let any caller" } else { "" }, flags);
        }
        Ok(())
    }

    #[test]
    fn the_anonymous_user_is_refused_where_it_would_have_no_effect() {
        let flags =
            "--client-cert-auth --trusted-ca-file=c --listen-client-urls=https://0.0.0.0:1 --anonymous-user=root";
        assert_outcome(parse(&format!("{TLS} {flags}"), &[]), "", "alone");
        assert_outcome(parse(&format!("{TLS} {flags} --pre-auth-users=root"), &[]), "has no effect", "both");
    }
}
