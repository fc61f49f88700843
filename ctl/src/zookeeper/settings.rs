//! Translates a ZooKeeper server's settings into Conclave's flags. Every setting becomes a flag or gets a note.

use std::{collections::BTreeMap, net::IpAddr, ops::RangeInclusive, str::FromStr};

use conclave_zookeeper::COMMANDS;

const DEFAULT_TICK_MS: u32 = 3_000;
const HOUR_MS: u64 = 3_600_000;
/// The durations that a member accepts.
const DURATIONS_MS: RangeInclusive<u64> = 10..=500 * HOUR_MS;
const DEFAULT_PEER_PORT: usize = 2380;
/// Members that share a host get peer ports that differ by multiples of this.
const PEER_PORT_STEP: usize = 10;
/// The default of `--max-request-bytes`.
const DEFAULT_MAX_REQUEST_BYTES: u64 = 1_536 << 10;
/// How much `--max-request-bytes` must exceed the largest ZooKeeper request.
const REQUEST_OVERHEAD_BYTES: u64 = 128 << 10;

const LOGS_NOTE: &str = "not needed: Conclave manages its log and snapshots itself";
const ELECTIONS_NOTE: &str = "not needed: see --heartbeat-interval and --election-timeout";
const MEMBERSHIP_NOTE: &str = "not needed: members can always be added and removed";
const USERS_NOTE: &str = "list the users of the JAAS file in --zookeeper-sasl-users-file; Kerberos is not supported";

/// Key prefixes, and the note for an untranslated key that has one of them. The first match counts.
const NOTES: [(&[&str], &str); 14] = [
    (&["dataDir"], "import this directory, and give Conclave a new --data-dir"),
    (&["dataLogDir"], "pass this directory to the import with --log-dir"),
    (&["autopurge.", "snap", "preAllocSize", "txnLogSizeLimitInKb", "commitLogCount"], LOGS_NOTE),
    (&["initLimit", "syncLimit", "cnxTimeout", "electionAlg", "electionPortBindRetry"], ELECTIONS_NOTE),
    (&["reconfigEnabled", "standaloneEnabled"], MEMBERSHIP_NOTE),
    (&["extendedTypesEnabled", "serverCnxnFactory"], "not needed: TTL nodes and TLS are always available"),
    (&["quorumListenOnAllIPs"], "set --listen-peer-urls"),
    (&["peerType"], "an observer corresponds to a read replica"),
    (&["admin.", "metricsProvider."], "no equivalent: use /metrics, /health and the console on the etcd port"),
    (&["sslQuorum", "ssl.quorum.", "quorum.auth."], "set --peer-cert-file, --peer-key-file and --peer-trusted-ca-file"),
    (&["ssl.keyStore."], "convert the store to PEM, and set --zookeeper-cert-file and --zookeeper-key-file"),
    (&["ssl.trustStore."], "convert the store to PEM, and set --zookeeper-trusted-ca-file"),
    (&["kerberos.", "jaasLoginRenew"], "no equivalent: Kerberos is not supported"),
    (&["DigestAuthenticationProvider.superDigest"], "put this secret in CONCLAVE_ZOOKEEPER_SUPER_DIGEST"),
];

#[derive(Debug, thiserror::Error)]
pub(crate) enum SettingError {
    #[error("{key} is {value:?}, but must be {expected}")]
    Invalid { key: String, value: String, expected: &'static str },
    #[error("it sets no client port; expected the key clientPort or secureClientPort, in exactly that case")]
    NoPort,
}

#[derive(Debug, Default)]
pub(crate) struct Translation {
    pub(crate) flags: Vec<String>,
    /// What the operator must know or do, by key. Notes never contain a secret.
    pub(crate) notes: BTreeMap<String, String>,
}

/// The address for clients at the end of a `server.N` line.
struct ClientAddress {
    host: Option<String>,
    port: u16,
}

struct Translator {
    /// Each step removes the settings that it handles. Those that remain get a note.
    untranslated: BTreeMap<String, String>,
    result: Translation,
}

/// `own_id` is the content of the server's `myid` file.
pub(crate) fn translate(settings: BTreeMap<String, String>, own_id: Option<&str>) -> Result<Translation, SettingError> {
    let mut translator = Translator { untranslated: settings, result: Translation::default() };
    translator.remove_trailing_comments();
    let server_address = translator.translate_servers(own_id)?;
    translator.translate_listeners(server_address)?;
    translator.translate_limits()?;
    translator.translate_access()?;
    translator.translate_commands();

    for (key, value) in std::mem::take(&mut translator.untranslated) {
        let known = NOTES.iter().find(|(prefixes, _)| prefixes.iter().any(|prefix| key.starts_with(prefix)));
        let note = match known {
            Some((_, note)) => *note,
            None if value.ends_with(".SASLAuthenticationProvider") => USERS_NOTE,
            None if value.ends_with(".X509AuthenticationProvider") => "not needed: the x509 scheme is built in",
            None if key.starts_with("zookeeper.") => "ignored, as in ZooKeeper: in zoo.cfg, keys lack this prefix",
            None => "no equivalent",
        };
        translator.add_note(&key, note);
    }
    Ok(translator.result)
}

fn parse<T: FromStr>(key: &str, value: &str, expected: &'static str) -> Result<T, SettingError> {
    value.to_ascii_lowercase().parse().map_err(|_| invalid(key, value, expected))
}

fn invalid(key: &str, value: &str, expected: &'static str) -> SettingError {
    SettingError::Invalid { key: key.to_owned(), value: value.to_owned(), expected }
}

fn items(list: &str) -> impl Iterator<Item = &str> {
    list.split(',').map(str::trim).filter(|item| !item.is_empty())
}

/// Returns the host of `HOST:PORT:PORT`. An IPv6 host keeps its brackets.
fn leading_host(address: &str) -> Option<&str> {
    match address.find(']') {
        Some(bracket) if address.starts_with('[') => Some(&address[..=bracket]),
        _ => address.split_once(':').map(|(host, _)| host),
    }
}

impl Translator {
    fn add_flag(&mut self, name: &str, value: impl std::fmt::Display) {
        self.result.flags.push(format!("--{name}={value}"));
    }

    /// Adds a flag with the nearest accepted duration. Operators write 0 or the largest integer to turn a limit off.
    fn add_duration_flag(&mut self, key: &str, name: &str, given_ms: u64) {
        let accepted_ms = given_ms.clamp(*DURATIONS_MS.start(), *DURATIONS_MS.end());
        if accepted_ms != given_ms {
            self.add_note(key, &format!("changed to the nearest value that --{name} accepts"));
        }
        self.add_flag(name, format_args!("{accepted_ms}ms"));
    }

    /// Replaces any earlier note for `key`.
    fn add_note(&mut self, key: &str, note: &str) {
        self.result.notes.insert(key.to_owned(), note.to_owned());
    }

    /// Removes ` # …` from the values. The format has no such comments, but people write them. Of the values that are
    /// translated, only a super user's name can contain that text.
    fn remove_trailing_comments(&mut self) {
        for (key, value) in self.untranslated.iter_mut().filter(|(key, _)| !key.contains("superUser")) {
            if let Some(start) = [" #", "\t#"].iter().filter_map(|mark| value.find(mark)).min() {
                *value = value[..start].trim_end().to_owned();
                let note = "the comment after its value was ignored; ZooKeeper reads it as part of the value";
                self.result.notes.insert(key.clone(), note.to_owned());
            }
        }
    }

    /// Returns `None` if the setting is absent or -1, which ZooKeeper uses for a default.
    fn take_number(&mut self, key: &str) -> Result<Option<u32>, SettingError> {
        let Some(value) = self.untranslated.remove(key).filter(|value| value != "-1") else { return Ok(None) };
        match value.strip_prefix("0x").and_then(|hex| u32::from_str_radix(hex, 16).ok()) {
            Some(number) => Ok(Some(number)),
            None => parse(key, &value, "a whole number").map(Some),
        }
    }

    /// Returns `None` if the setting is absent or 0.
    fn take_port(&mut self, key: &str) -> Result<Option<u16>, SettingError> {
        let port = self.untranslated.remove(key).map(|value| parse::<u16>(key, &value, "a port")).transpose()?;
        Ok(port.filter(|port| *port != 0))
    }

    fn take_switch(&mut self, key: &str) -> Result<bool, SettingError> {
        self.untranslated.remove(key).map_or(Ok(false), |value| parse(key, &value, "true or false"))
    }

    /// Turns the `server.N` lines into `--initial-cluster`, and returns the client address in this server's line.
    ///
    /// If `own_id` is unknown or its line has no client address, the port comes from the first line that has one. That
    /// line's host belongs to another server, so it is used only if it is a loopback address.
    fn translate_servers(&mut self, own_id: Option<&str>) -> Result<Option<ClientAddress>, SettingError> {
        let servers: Vec<_> = self.untranslated.extract_if(.., |key, _| key.starts_with("server.")).collect();
        let mut voters = Vec::new();
        let mut own_address = None;
        for (key, value) in &servers {
            let id = &key["server.".len()..];
            // The value is `HOST:PORT:PORT[:ROLE][;[HOST:]CLIENT_PORT]`.
            let (quorum, client) = value.split_once(';').unwrap_or((value, ""));
            let host = leading_host(quorum).ok_or_else(|| invalid(key, value, "HOST:PORT:PORT"))?;
            if quorum.trim().to_ascii_lowercase().ends_with(":observer") {
                self.add_note(key, "add this observer as a read replica once the cluster runs");
            } else {
                voters.push((id, host));
            }
            if matches!(host, "0.0.0.0" | "[::]") {
                self.add_note(
                    key,
                    "in --initial-cluster, replace the wildcard with an address that the others can reach",
                );
            }

            let is_own = own_id == Some(id);
            if !client.is_empty() && (is_own || own_address.is_none()) {
                let (host, port) = client.rsplit_once(':').map_or((None, client), |(host, port)| (Some(host), port));
                let host = host.filter(|host| is_own || matches!(*host, "localhost" | "127.0.0.1" | "[::1]"));
                let port = parse(key, port.trim(), "a port")?;
                own_address = Some(ClientAddress { host: host.map(str::to_owned), port });
            }
        }

        if voters.len() > 1 {
            self.add_initial_cluster(&voters);
        }
        Ok(own_address)
    }

    /// `voters` holds the ID and host of each server that is not an observer.
    fn add_initial_cluster(&mut self, voters: &[(&str, &str)]) {
        let uses_tls = self.untranslated.get("sslQuorum").is_some_and(|value| value.eq_ignore_ascii_case("true"));
        let scheme = if uses_tls { "https" } else { "http" };
        let members = voters.iter().enumerate().map(|(index, (id, host))| {
            let shares_host = voters.iter().filter(|(_, other)| other == host).count() > 1;
            let port = if shares_host { DEFAULT_PEER_PORT + PEER_PORT_STEP * index } else { DEFAULT_PEER_PORT };
            format!("zk{id}={scheme}://{host}:{port}")
        });
        self.add_flag("initial-cluster", members.collect::<Vec<_>>().join(","));

        let note = "give each member its --name, --listen-peer-urls and --initial-advertise-peer-urls";
        self.add_note("server.N", note);
    }

    fn translate_listeners(&mut self, server_address: Option<ClientAddress>) -> Result<(), SettingError> {
        let server_port = server_address.as_ref().map(|address| address.port);
        let server_host = server_address.and_then(|address| address.host);
        let mut urls = Vec::new();
        if let Some(port) = self.take_port("clientPort")?.or(server_port) {
            let host = self.take_host("clientPortAddress", server_host);
            urls.push(format!("zk://{host}:{port}"));
            // With port unification, the same port also accepts TLS.
            if self.take_switch("client.portUnification")? {
                urls.push(format!("zks://{host}:{port}"));
            }
        }
        if let Some(port) = self.take_port("secureClientPort")? {
            urls.push(format!("zks://{}:{port}", self.take_host("secureClientPortAddress", None)));
        }
        if urls.is_empty() {
            return Err(SettingError::NoPort);
        }
        self.add_flag("listen-zookeeper-urls", urls.join(","));

        if urls.iter().any(|url| url.starts_with("zks")) {
            let client_auth = self.untranslated.remove("ssl.clientAuth").unwrap_or_default().to_ascii_lowercase();
            if client_auth == "want" {
                self.add_flag("zookeeper-client-cert-optional", true);
            }
            let conjunction = if client_auth == "none" { "but not" } else { "and" };
            let note =
                format!("set --zookeeper-cert-file, --zookeeper-key-file {conjunction} --zookeeper-trusted-ca-file");
            self.add_note("secureClientPort", &note);
        }
        Ok(())
    }

    /// Returns the host for a listener's URL: the setting `key`, or else `otherwise`, or else the wildcard address.
    fn take_host(&mut self, key: &str, otherwise: Option<String>) -> String {
        let host = self.untranslated.remove(key).or(otherwise).unwrap_or_else(|| "0.0.0.0".to_owned());
        match host.trim_matches(['[', ']']).parse() {
            Ok(IpAddr::V6(address)) => format!("[{address}]"),
            Err(_) if host != "localhost" => {
                self.add_note(key, "in --listen-zookeeper-urls, replace the host name with its IP address");
                host
            }
            _ => host,
        }
    }

    fn translate_limits(&mut self) -> Result<(), SettingError> {
        let tick_ms = u64::from(self.take_number("tickTime")?.unwrap_or(DEFAULT_TICK_MS));
        for (key, flag, default_ticks) in [
            ("minSessionTimeout", "zookeeper-min-session-timeout", 2),
            ("maxSessionTimeout", "zookeeper-max-session-timeout", 20),
        ] {
            let timeout_ms = self.take_number(key)?.map_or(default_ticks * tick_ms, u64::from);
            self.add_duration_flag(key, flag, timeout_ms);
        }

        if let Some(interval_ms) = self.take_number("znode.container.checkIntervalMs")? {
            self.add_duration_flag("znode.container.checkIntervalMs", "zookeeper-reap-interval", interval_ms.into());
        }
        if let Some(bytes) = self.take_number("jute.maxbuffer")? {
            self.add_flag("zookeeper-max-request-bytes", bytes);
            let needed = u64::from(bytes) + REQUEST_OVERHEAD_BYTES;
            if needed > DEFAULT_MAX_REQUEST_BYTES {
                self.add_flag("max-request-bytes", needed);
            }
        }
        for (key, flag) in [
            ("maxCnxns", "max-connections"),
            ("maxClientCnxns", "max-connections-per-address"),
            ("globalOutstandingLimit", "zookeeper-max-writes-per-connection"),
        ] {
            match self.take_number(key)? {
                Some(0) => self.add_note(key, &format!("the default of --{flag} applies")),
                Some(limit) => {
                    self.add_flag(flag, limit);
                    if flag.starts_with("max-connections") {
                        self.add_note(key, &format!("--{flag} also counts the clients of other protocols"));
                    }
                }
                None => {}
            }
        }
        if self.take_switch("enforceQuota")? {
            self.add_flag("zookeeper-enforce-quotas", true);
        }
        Ok(())
    }

    fn translate_access(&mut self) -> Result<(), SettingError> {
        match self.untranslated.remove("skipACL").as_deref() {
            Some("yes") => self.add_flag("zookeeper-skip-acl", true),
            Some("no") | None => {}
            Some(_) => {
                self.add_note("skipACL", "ignored, as in ZooKeeper: only the value yes means --zookeeper-skip-acl")
            }
        }
        let super_users =
            self.untranslated.extract_if(.., |key, _| key == "superUser" || key.starts_with("superUser."));
        let super_users: Vec<_> = super_users.map(|(_, user)| user).collect();
        if !super_users.is_empty() {
            self.add_flag("zookeeper-sasl-super-users", super_users.join(","));
        }
        if let Some(subject) = self.untranslated.remove("X509AuthenticationProvider.superUser") {
            self.add_flag("zookeeper-x509-super-user", subject);
        }

        // ZooKeeper has two ways to require authentication. The switch for SASL takes precedence over the list.
        let listed = self.untranslated.remove("enforce.auth.schemes").unwrap_or_default();
        let is_enforced = self.take_switch("enforce.auth.enabled")?;
        if self.take_switch("sessionRequireClientSASLAuth")? {
            self.add_flag("zookeeper-require-auth", "sasl");
            self.add_note("sessionRequireClientSASLAuth", USERS_NOTE);
        } else if is_enforced {
            let (schemes, unsupported): (Vec<_>, Vec<_>) =
                items(&listed).partition(|scheme| matches!(*scheme, "sasl" | "digest" | "x509"));
            if schemes.is_empty() {
                return Err(invalid("enforce.auth.schemes", &listed, "a list with sasl, digest or x509"));
            }
            self.add_flag("zookeeper-require-auth", schemes.join(","));
            if schemes != ["x509"] {
                self.add_note("enforce.auth.enabled", USERS_NOTE);
            }
            if !unsupported.is_empty() {
                self.add_note("enforce.auth.schemes", &format!("no equivalent for {}", unsupported.join(", ")));
            }
        }
        if self.untranslated.remove("requireClientAuthScheme").is_some() {
            self.add_note(
                "requireClientAuthScheme",
                "ignored, as in ZooKeeper: to require SASL, set --zookeeper-require-auth",
            );
        }
        if self.take_switch("audit.enable")? {
            self.add_flag("audit-log", "stderr");
        }
        Ok(())
    }

    /// Translates the list of enabled four-letter commands, such as `ruok`.
    fn translate_commands(&mut self) {
        const KEY: &str = "4lw.commands.whitelist";
        let Some(list) = self.untranslated.remove(KEY) else { return };
        if items(&list).any(|word| word == "*") {
            self.add_flag("zookeeper-commands", COMMANDS.join(","));
            return;
        }

        // ZooKeeper always enables `srvr`.
        let enabled = COMMANDS.into_iter().filter(|word| *word == "srvr" || items(&list).any(|item| item == *word));
        self.add_flag("zookeeper-commands", enabled.collect::<Vec<_>>().join(","));
        let unsupported: Vec<_> = items(&list).filter(|word| !COMMANDS.contains(word)).collect();
        if !unsupported.is_empty() {
            self.add_note(KEY, &format!("no equivalent for {}", unsupported.join(", ")));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::zookeeper::properties;

    fn translated(text: &str) -> Result<Translation, SettingError> {
        translate(properties::parse(text.as_bytes()).expect("the syntax is valid"), Some("2"))
    }

    #[test]
    fn settings_become_flags_or_notes_without_secrets() {
        let text = "tickTime=6000\nserver.1=a:2888:3888;2181\nserver.2=[::2]:2888:3888:participant;[::2]:2182\n\
            server.3=c:2888:3888:observer\nskipACL=true\nssl.keyStore.password=secret\n4lw.commands.whitelist=ruok, gtmk\n\
            enforce.auth.enabled=TRUE\nenforce.auth.schemes=sasl, ip\nreadonlymode.enabled=true";
        let Translation { flags, notes } = translated(text).expect("the settings are valid");
        let expected = "--initial-cluster=zk1=http://a:2380,zk2=http://[::2]:2380 --listen-zookeeper-urls=zk://[::2]:2182 \
            --zookeeper-min-session-timeout=12000ms --zookeeper-max-session-timeout=120000ms \
            --zookeeper-require-auth=sasl --zookeeper-commands=ruok,srvr";
        assert_eq!(flags.join(" "), expected);

        for key in ["server.3", "skipACL", "4lw.commands.whitelist", "enforce.auth.schemes", "readonlymode.enabled"] {
            assert!(notes.contains_key(key), "{key}");
        }
        assert!(!notes["ssl.keyStore.password"].contains("secret"));
    }

    #[test]
    fn unlimited_timeouts_become_the_nearest_valid_ones() {
        let text = "clientPort=1\nminSessionTimeout=0\nmaxSessionTimeout=2147483647";
        let Translation { flags, notes } = translated(text).expect("the settings are valid");
        assert_eq!(
            flags[1..],
            ["--zookeeper-min-session-timeout=10ms", "--zookeeper-max-session-timeout=1800000000ms"]
        );
        assert_eq!(notes.len(), 2);
    }

    #[test]
    fn an_invalid_setting_is_named() {
        for (text, cause) in [
            ("", "no client port"),
            ("clientPort=70000", "clientPort is"),
            ("clientPort=1\ntickTime=2s", "tickTime is"),
            ("server.1=host", "server.1 is"),
            ("clientPort=1\nenforce.auth.enabled=true", "enforce.auth.schemes is"),
        ] {
            assert!(translated(text).is_err_and(|error| error.to_string().contains(cause)), "{text}");
        }
    }
}
