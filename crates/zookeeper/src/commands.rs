//! ZooKeeper's four-letter words, in the formats that its tools parse.
//!
//! A *word* is a monitoring command such as `ruok`, which a client sends as the first four bytes of a connection
//! instead of opening a session. The response is plain text.

use std::{collections::BTreeMap, fmt::Display};

use conclave_state::{alarm::Kind, members, znode};

use crate::{
    Peer, Worker,
    auth::admission::{is_certified, must_wait_for_auth},
    codec::Opcode,
    lock,
    metrics::Traffic,
    monitoring,
    watches::Client,
};

/// The supported words.
pub const COMMANDS: [&str; 15] = [
    "conf", "cons", "crst", "dirs", "dump", "envi", "isro", "mntr", "ruok", "srst", "srvr", "stat", "wchc", "wchp",
    "wchs",
];
/// Words that reveal addresses, sessions or paths, or that change statistics.
const SENSITIVE: [&str; 6] = ["cons", "crst", "dump", "srst", "wchc", "wchp"];

/// The ZooKeeper release whose protocol is served. Parsers require a build date, which reproducible builds do not have.
pub(crate) const VERSION: &str =
    concat!("3.9.5-conclave-", env!("CARGO_PKG_VERSION"), ", built on 01/01/1970 00:00 UTC");

/// Returns the response, or `None` if the bytes are not a word. A word arrives in place of a frame's length. The two
/// cannot be confused, because four letters read as a length exceed 1 GiB.
pub(crate) fn run(word: &[u8; 4], worker: &Worker, peer: &Peer, now_ms: u64) -> Option<String> {
    if !word.iter().all(u8::is_ascii_lowercase) {
        return None;
    }
    let word = str::from_utf8(word).ok()?;

    let is_enabled = |word| worker.options().commands.contains(word);
    // A word cannot log in, so only a certificate can supply credentials.
    let has_needed_credentials = is_certified(worker, peer) || !worker.requires_credentials();
    // A member can also be configured to turn clients away for as long as authentication is off.
    let is_trusted = has_needed_credentials && !must_wait_for_auth(worker, peer);
    let lines = match word {
        _ if !is_enabled(word) => vec![format!("{word} is not executed because it is not in the whitelist.")],
        _ if SENSITIVE.contains(&word) && !is_trusted => {
            vec![format!("{word} is not executed because authentication is on and there is no client certificate.")]
        }
        // The responses to these two words have no final newline.
        "ruok" => return Some("imok".to_owned()),
        "isro" if mode(worker).is_none() => return Some("null".to_owned()),
        "isro" => return Some(if has_alarm(worker, Kind::NO_SPACE) { "ro" } else { "rw" }.to_owned()),
        "envi" => environment(),
        _ => match mode(worker) {
            Some(mode) => Report { worker, peer, mode, now_ms }.execute(word, is_trusted)?,
            None => vec!["This ZooKeeper instance is not currently serving requests".to_owned()],
        },
    };
    Some(lines.join("\n") + "\n")
}

pub(crate) fn has_alarm(worker: &Worker, kind: Kind) -> bool {
    worker.handle.alarms().iter().any(|alarm| alarm.kind == kind)
}

/// Returns the member's role in ZooKeeper's terms, or `None` if it cannot serve clients.
fn mode(worker: &Worker) -> Option<&'static str> {
    let status = worker.handle.status();
    let opens_sessions = worker.handle.agreed_versions().level >= znode::LEVEL
        && worker.frontend.registry.tree().summary().importing.is_none()
        && !has_alarm(worker, Kind::CORRUPT)
        && !worker.is_catching_up();
    if !worker.is_serving() || !opens_sessions {
        return None;
    }

    let leader = status.leader?;
    Some(if status.learner {
        "observer"
    } else if leader != status.member {
        "follower"
    } else if members::all(&worker.handle.read_view().view).has_other_than(status.member) {
        "leader"
    } else {
        "standalone"
    })
}

/// As in ZooKeeper, the connection that sent the word counts too.
pub(crate) fn connections(worker: &Worker) -> usize {
    worker.frontend.registry.counts().connections + 1
}

fn environment() -> Vec<String> {
    vec![
        "Environment:".to_owned(),
        format!("zookeeper.version={VERSION}"),
        format!("os.name={}", std::env::consts::OS),
        format!("os.arch={}", std::env::consts::ARCH),
    ]
}

/// How much is shown of each connection.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Detail {
    /// For `stat`: only the packet counts.
    Brief,
    /// For `cons`: also the session, its last request and its latencies.
    Full,
}

/// Describes a member that serves clients.
struct Report<'a> {
    worker: &'a Worker,
    peer: &'a Peer,
    mode: &'static str,
    now_ms: u64,
}

impl Report<'_> {
    /// Executes a word, and returns the lines of its response or `None` if it is unknown. `crst` and `srst` reset
    /// statistics; the other words only read.
    fn execute(&self, word: &str, may_list_clients: bool) -> Option<Vec<String>> {
        let registry = &self.worker.frontend.registry;
        let clients = |detail| self.client_lines(detail, may_list_clients);
        let watches = || registry.watches().into_iter().map(|(session, path)| (format!("{session:#x}"), path));
        let by_path = || group(watches().map(|(session, path)| (path, session)));
        let version = format!("Zookeeper version: {VERSION}");

        Some(match word {
            "srvr" => [vec![version], self.server()].concat(),
            "stat" => [vec![version, "Clients:".to_owned()], clients(Detail::Brief), self.server()].concat(),
            "cons" => clients(Detail::Full),
            "mntr" => monitoring::lines(self.worker, self.mode, self.now_ms),
            "crst" => {
                for client in registry.clients() {
                    lock(&client.statistics).connection.traffic = Traffic::default();
                }
                vec!["Connection stats reset.".to_owned()]
            }
            "srst" => {
                registry.reset_traffic();
                vec!["Server stats reset.".to_owned()]
            }
            "conf" => self.configuration(),
            "dirs" => vec![format!("datadir_size: {}", self.worker.handle.size().on_disk)],
            "dump" => self.sessions(),
            "wchc" => outline(group(watches())),
            "wchp" => outline(by_path()),
            "wchs" => vec![
                format!("{} connections watching {} paths", group(watches()).len(), by_path().len()),
                format!("Total watches:{}", registry.counts().watches),
            ],
            _ => return None,
        })
    }

    fn server(&self) -> Vec<String> {
        let registry = &self.worker.frontend.registry;
        let (traffic, outstanding) = registry.traffic();
        let summary = registry.tree().summary();
        let min = traffic.min_latency_ms;
        let mean = traffic.mean_latency_ms();
        let max = traffic.max_latency_ms;
        let mut lines = vec![
            format!("Latency min/avg/max: {min}/{mean:.4}/{max}"),
            format!("Received: {}", traffic.received),
            format!("Sent: {}", traffic.sent()),
            format!("Connections: {}", connections(self.worker)),
            format!("Outstanding: {outstanding}"),
            format!("Zxid: {:#x}", summary.zxid),
            format!("Mode: {}", self.mode),
            format!("Node count: {}", summary.nodes),
        ];
        // -1 is ZooKeeper's own value for sizes that it has not measured.
        lines.extend((self.mode == "leader").then(|| "Proposal sizes last/min/max: -1/-1/-1".to_owned()));
        lines
    }

    fn configuration(&self) -> Vec<String> {
        let options = self.worker.options();
        vec![
            format!("clientPort={}", options.port.map_or(-1, i32::from)),
            format!("secureClientPort={}", options.tls_port.map_or(-1, i32::from)),
            format!("dataDir={}", options.data_dir.display()),
            // ZooKeeper's minimum session timeout defaults to two ticks, so report the tick that matches.
            format!("tickTime={}", options.min_session_timeout_ms / 2),
            format!("minSessionTimeout={}", options.min_session_timeout_ms),
            format!("maxSessionTimeout={}", options.max_session_timeout_ms),
            format!("serverId={}", self.worker.handle.status().member.0.cast_signed()),
        ]
    }

    fn sessions(&self) -> Vec<String> {
        let tree = self.worker.frontend.registry.tree();
        let sessions = tree.sessions();
        let ephemerals_by_session = sessions.iter().map(|(id, _)| (format!("{id:#x}:"), tree.ephemerals(*id)));
        let ephemerals_by_session: BTreeMap<_, _> =
            ephemerals_by_session.filter(|(_, paths)| !paths.is_empty()).collect();

        let mut lines = vec!["SessionTracker dump:".to_owned(), format!("Global Sessions({}):", sessions.len())];
        lines.extend(sessions.iter().map(|(id, timeout_ms)| format!("{id:#x}\t{timeout_ms}ms")));
        lines.extend([
            "ephemeral nodes dump:".to_owned(),
            format!("Sessions with Ephemerals ({}):", ephemerals_by_session.len()),
        ]);
        lines.extend(outline(ephemerals_by_session));
        lines
    }

    /// Returns a line for each connection, followed by an empty line.
    fn client_lines(&self, detail: Detail, may_list_clients: bool) -> Vec<String> {
        let clients = if may_list_clients { self.worker.frontend.registry.clients() } else { Vec::new() };
        // Parsers of `stat` expect the connection that sent the word. go-zookeeper's parser of `cons` fails on it.
        let this_connection =
            (detail == Detail::Brief).then(|| format!(" /{}[0](queued=0,recved=1,sent=0)", self.peer.address));
        let lines = clients.iter().map(|client| self.client_line(client, detail));
        lines.chain(this_connection).chain([String::new()]).collect()
    }

    /// In ZooKeeper's format, the `[1]` after the address means that the server reads from the connection.
    fn client_line(&self, client: &Client, detail: Detail) -> String {
        let started_ms = self.worker.frontend.services.started_unix_ms;
        let statistics = *lock(&client.statistics);
        let activity = statistics.connection;
        let traffic = activity.traffic;

        let mut fields = vec![
            format!("queued={}", statistics.outstanding),
            format!("recved={}", traffic.received),
            format!("sent={}", traffic.sent()),
        ];
        if detail == Detail::Full {
            fields.extend([
                format!("sid={:#x}", client.session.session),
                format!("lop={:.4}", activity.last_opcode.map_or("session", Opcode::name).to_uppercase()),
                format!("est={}", started_ms + client.established_ms),
                format!("to={}", client.session.timeout_ms),
                format!("lcxid={:#x}", activity.last_xid),
                format!("lzxid={:#x}", activity.last_zxid),
                format!("lresp={}", started_ms + activity.last_reply_ms.max(client.established_ms)),
                format!("llat={}", activity.last_latency_ms),
                format!("minlat={}", traffic.min_latency_ms),
                format!("avglat={:.0}", traffic.mean_latency_ms()),
                format!("maxlat={}", traffic.max_latency_ms),
            ]);
        }
        format!(" /{}[1]({})", client.address, fields.join(","))
    }
}

fn group<K: Ord, V>(pairs: impl Iterator<Item = (K, V)>) -> BTreeMap<K, Vec<V>> {
    let mut groups = BTreeMap::<K, Vec<V>>::new();
    pairs.for_each(|(key, value)| groups.entry(key).or_default().push(value));
    groups
}

/// Lists each key, followed by its indented values.
fn outline(groups: BTreeMap<impl Display, Vec<impl Display>>) -> Vec<String> {
    let mut lines = Vec::new();
    for (key, values) in groups {
        lines.push(key.to_string());
        lines.extend(values.iter().map(|value| format!("\t{value}")));
    }
    lines
}
