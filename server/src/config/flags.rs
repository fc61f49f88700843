//! Every flag there is: etcd's, all of them, and Conclave's own.
//!
//! One table from which parsing, environment variables, help and completions are made. What a flag is *worth* here
//! stands beside it: some work, some are taken without effect so that existing start lines keep working, and some are
//! refused, because going on without what they ask for would be a lie.

/// How a value is written.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// `--flag`, `--flag=true`, `--flag=false`.
    Bool,
    Text,
    /// A number from 0.
    Number,
    /// A number that may be negative.
    Signed,
    /// As Go writes durations: `300ms`, `1m30s`.
    Duration,
    /// Comma-separated, each `scheme://host:port`.
    Urls,
    /// One of a few words.
    Choice(&'static [&'static str]),
    /// One of a few words, looked at only when everything else was read.
    Word(&'static [&'static str]),
    /// etcd's feature gates.
    Gates,
    /// `*`, or `scheme://host` with or without a port, separated by commas.
    Origins,
}

/// What a flag does here.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Standing {
    Works,
    /// Taken, and a value other than the default is warned about: why nothing follows from it.
    NoEffect(&'static str),
    /// A value other than the default stops the start: what to do instead.
    Refused(&'static str),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) default: &'static str,
    pub(super) group: &'static str,
    pub(super) help: &'static str,
    pub(super) standing: Standing,
}

impl Flag {
    /// The environment variable that sets it: etcd's flags under etcd's prefix, Conclave's own under theirs.
    #[must_use]
    pub(super) fn variable(&self) -> String {
        let prefix = if self.group == OWN { "CONCLAVE_" } else { "ETCD_" };
        format!("{prefix}{}", self.name.to_uppercase().replace('-', "_"))
    }
}

pub(super) const OWN: &str = "Conclave";

const STORE: &str = "the store is not bbolt and has no such setting";

use Kind::{Bool, Choice, Duration, Gates, Number, Origins, Signed, Text, Urls, Word};
use Standing::{NoEffect, Refused, Works};

macro_rules! flags {
    ($($group:literal { $($name:literal $kind:expr, $default:literal, $standing:expr, $help:literal;)* })*) => {
        pub(super) const FLAGS: &[Flag] = &[$($(
            Flag { name: $name, kind: $kind, default: $default, group: $group, help: $help, standing: $standing },
        )*)*];
    };
}

flags! {
    "Member" {
        "name" Text, "default", Works, "Name of this member, for people.";
        "data-dir" Text, "", Works, "Directory that holds everything this member stores. Default: ${name}.etcd";
        "wal-dir" Text, "", Works,
            "Directory for the log of a new member, on a disk of its own; must be empty. Default: in the data directory";
        "snapshot-count" Number, "10000", Works,
            "Flush what is applied after so many entries too, if it is not the default: 64 MiB of log are the usual measure.";
        "heartbeat-interval" Number, "100", Works, "Milliseconds between heartbeats of the leader.";
        "election-timeout" Number, "1000", Works,
            "Milliseconds without a leader after which a member stands for election: 5 heartbeats to 50000.";
        "initial-election-tick-advance" Bool, "true", Works,
            "Let the first election come nearly a timeout sooner.";
        "listen-peer-urls" Urls, "http://localhost:2380", Works, "Where to listen for other members.";
        "listen-client-urls" Urls, "http://localhost:2379", Works, "Where to listen for clients: gRPC and HTTP. Also unix:///path, or with TLS unixs:///path.";
        "listen-client-http-urls" Urls, "", Works,
            "Where to listen for HTTP alone; --listen-client-urls then take gRPC alone.";
        "max-snapshots" Number, "5", NoEffect("no snapshot files are kept"), "Snapshot files to keep.";
        "max-wals" Number, "5", NoEffect("the log is cut by what is flushed"), "Log files to keep.";
        "memory-mlock" Bool, "false", Works, "Keep all memory of the member from being swapped out.";
        "quota-backend-bytes" Signed, "0", Works,
            "Bytes that the store may hold before the NOSPACE alarm. 0: 2 GiB; negative: whatever the disk takes.";
        "backend-bbolt-freelist-type" Word(&["map", "array"]), "map", NoEffect(STORE), "bbolt's free list.";
        "backend-batch-interval" Duration, "0s", NoEffect(STORE), "Longest time before a commit of bbolt.";
        "backend-batch-limit" Number, "0", NoEffect(STORE), "Most operations before a commit of bbolt.";
        "max-txn-ops" Number, "128", Works, "Most compares or operations in one transaction.";
        "max-request-bytes" Number, "1572864", Works, "Largest request that a client may send, in bytes.";
        "max-concurrent-streams" Number, "4294967295", Works,
            "Most calls open at a time on one connection. More than 65536 counts as 65536.";
        "grpc-keepalive-min-time" Duration, "5s", Works,
            "Shortest time between a client's pings while it has calls open; who pings more often is sent away. 0: 5m.";
        "grpc-keepalive-interval" Duration, "2h", Works, "Time between pings to a client's connection; 0: none.";
        "grpc-keepalive-timeout" Duration, "20s", Works, "Time that a ping may take before the connection is closed.";
        "socket-reuse-port" Bool, "false", Works, "Listen with SO_REUSEPORT.";
        "socket-reuse-address" Bool, "false", Works, "Listen with SO_REUSEADDR (set in any case).";
        "enable-grpc-gateway" Bool, "true", Works, "Answer JSON over HTTP under /v3/ on the clients' port.";
        "raft-read-timeout" Duration, "5s", Works,
            "How long another member may be silent before its connection is closed; at least 5s.";
        "raft-write-timeout" Duration, "5s", Works,
            "How long what is sent to another member may go without a sign that it arrived; at least 5s.";
        "feature-gates" Gates, "", Works,
            "etcd's feature gates, as Name=true,Name=false. InitialCorruptCheck compares a member with the others before it \
             serves, CompactHashCheck all members at compactions. SetMemberLocalAddr connects to others from the address in \
             --initial-advertise-peer-urls. StopGRPCServiceOnDefrag tells health checks to stay away during a Defragment.";
    }
    "Clustering" {
        "initial-advertise-peer-urls" Urls, "http://localhost:2380", Works,
            "Where the other members reach this one.";
        "initial-cluster" Text, "", Works,
            "Members of a new cluster, as name=URL,name=URL. Default: this member alone";
        "initial-cluster-state" Choice(&["new", "existing"]), "new", Works,
            "Whether to start a new cluster or to join one; looked at in the first start only.";
        "initial-cluster-token" Text, "etcd-cluster", Works,
            "Tells clusters with equal members apart; goes into the ids.";
        "advertise-client-urls" Urls, "http://localhost:2379", Works, "Where clients reach this member.";
        "discovery-token" Text, "", Works,
            "Find the members of a new cluster in another one, under this token; /_etcd/registry/TOKEN/_config/size there says how \
             many to wait for.";
        "discovery-endpoints" Text, "", Works, "Where clients reach that other cluster, separated by commas.";
        "discovery-dial-timeout" Duration, "2s", Works, "Longest time to connect to it.";
        "discovery-request-timeout" Duration, "5s", Works, "Longest time of a request to it.";
        "discovery-keepalive-time" Duration, "2s", NoEffect("each request to the discovery service has a connection of its own"),
            "Time between pings of the connection to it.";
        "discovery-keepalive-timeout" Duration, "6s",
            NoEffect("each request to the discovery service has a connection of its own"), "Longest time of such a ping.";
        "discovery-insecure-transport" Bool, "true", Works,
            "Talk to it without TLS, unless an endpoint says https or another of these flags has to do with TLS.";
        "discovery-insecure-skip-tls-verify" Bool, "false", Works,
            "Talk to it with TLS and take any certificate: whoever is in between can choose the members.";
        "discovery-cert" Text, "", Works, "Certificate shown to it, PEM.";
        "discovery-key" Text, "", Works, "Private key of that certificate, PEM.";
        "discovery-cacert" Text, "", Works, "Authorities that its certificate may come from, PEM. Default: the system's";
        "discovery-user" Text, "", Works, "User there, or user:password.";
        "discovery-password" Text, "", Works, "Password of that user.";
        "discovery-fallback" Choice(&["exit", "proxy"]), "exit", Refused("v2 proxy is deprecated, and --discovery-fallback can't be configured as \"proxy\""),
            "What to do when discovery fails.";
        "discovery-srv" Text, "", Works,
            "Find the members of a new cluster in DNS: SRV records _etcd-server._tcp of this domain, or _etcd-server-ssl._tcp.";
        "discovery-srv-name" Text, "", Works, "Put behind the service's name there, after a dash.";
        "strict-reconfig-check" Bool, "true", Works, "Refuse changes of members that would lose the quorum.";
        "pre-vote" Bool, "true", Works,
            "Ask before standing for election, so that a member that was cut off disturbs nobody when it is back.";
        "auto-compaction-retention" Text, "0", Works,
            "History to keep when compacting by itself: a time (30m), or a number of hours or revisions. 0: never.";
        "auto-compaction-mode" Word(&["periodic", "revision"]), "periodic", Works,
            "Whether that is a time or a number of revisions.";
        "v2-deprecation" Choice(&["write-only", "write-only-skip-check", "write-only-drop-data", "gone"]),
            "write-only", NoEffect("there is no v2 store"), "Stage of the end of the v2 store.";
    }
    "Security" {
        "cert-file" Text, "", Works, "Certificate shown to clients, PEM; read again when the file changes.";
        "key-file" Text, "", Works, "Private key of that certificate, PEM.";
        "client-cert-auth" Bool, "false", Works,
            "Let only clients in that show a certificate of --trusted-ca-file. Its common name is their user if they send no token.";
        "client-cert-file" Text, "", Works,
            "Certificate for connections to clients' ports. Looked at in the start and not needed here: the member opens none.";
        "client-key-file" Text, "", Works, "Private key of that certificate, PEM.";
        "client-crl-file" Text, "", Works, "Revoked certificates of clients, PEM or DER; read again when the file changes.";
        "client-cert-allowed-hostname" Text, "", Works,
            "Names, separated by commas, of which clients' certificates must hold one.";
        "trusted-ca-file" Text, "", Works,
            "Authorities whose certificates clients must show, PEM; read again when the file changes. Default: the system's";
        "auto-tls" Bool, "false", Works, "TLS for clients with a certificate that is made in the first start.";
        "peer-cert-file" Text, "", Works, "Certificate shown to other members, PEM; read again when the file changes.";
        "peer-key-file" Text, "", Works, "Private key of that certificate, PEM.";
        "peer-client-cert-auth" Bool, "false", Works,
            "Let only members in that show a certificate of --peer-trusted-ca-file.";
        "peer-client-cert-file" Text, "", Works,
            "Certificate shown when connecting to other members, PEM. Default: --peer-cert-file";
        "peer-client-key-file" Text, "", Works, "Private key of that certificate, PEM.";
        "peer-trusted-ca-file" Text, "", Works,
            "Authorities whose certificates other members must show, PEM; read again when the file changes. Default: the system's";
        "peer-cert-allowed-cn" Text, "", Works,
            "Common names, separated by commas, of which members' certificates must hold one.";
        "peer-cert-allowed-hostname" Text, "", Works,
            "Names, separated by commas, of which members' certificates must hold one.";
        "peer-auto-tls" Bool, "false", Works,
            "TLS between members with certificates that are made in the first start: nobody can listen, anybody can come in.";
        "peer-crl-file" Text, "", Works, "Revoked certificates of members, PEM or DER; read again when the file changes.";
        "peer-skip-client-san-verification" Bool, "false", Works,
            "Let members in whose certificate names other hosts than the one that they come from.";
        "self-signed-cert-validity" Number, "1", Works, "Years that certificates made in the first start are valid.";
        "cipher-suites" Text, "", Works,
            "Suites of TLS 1.2, separated by commas, under the names that Go has for them. Default: all that are safe";
        "tls-min-version" Choice(&["TLS1.2", "TLS1.3"]), "TLS1.2", Works, "Lowest version of TLS.";
        "tls-max-version" Choice(&["", "TLS1.2", "TLS1.3"]), "", Works, "Highest version of TLS.";
        "cors" Origins, "*", Works, "Origins of web pages that may read answers, as http://a:8080,https://b. *: all";
        "host-whitelist" Text, "*", Works,
            "Host names under which HTTP without TLS is answered, against pages that rebind a name (CVE-2018-5702). *: all";
    }
    "Auth" {
        "auth-token" Text, "simple", Works,
            "What clients show after their password: simple, or jwt,sign-method=METHOD,pub-key=FILE,priv-key=FILE,ttl=10m.";
        "bcrypt-cost" Number, "10", Works,
            "Binary logarithm of the rounds by which passwords are hashed: 4 to 31. Each step doubles the time.";
        "auth-token-ttl" Number, "300", Works, "Seconds that a simple token is good after its last use.";
    }
    "Monitoring" {
        "enable-pprof" Bool, "false", Works,
            "Serve CPU time by thread under /debug/pprof/ on the clients' port, in the format that go tool pprof reads.";
        "metrics" Word(&["basic", "extensive"]), "basic", Works,
            "extensive: also how long calls take, by method (grpc_server_handling_seconds).";
        "listen-metrics-urls" Urls, "", Works, "Where to listen for /metrics and health checks in addition.";
    }
    "Logging" {
        "logger" Word(&["zap"]), "zap", Works, "Kind of log; only structured lines like zap's.";
        "log-outputs" Text, "default", Works,
            "Where the log goes, separated by commas: stderr (also called default), stdout, systemd/journal, or files.";
        "log-level" Word(&["debug", "info", "warn", "error", "panic", "fatal"]), "info", Works,
            "Least level that is logged.";
        "log-format" Word(&["json", "console"]), "json", Works, "json for machines, console for people.";
        "enable-log-rotation" Bool, "false", Works, "Begin a new file when the one in --log-outputs is large, and keep the old ones.";
        "log-rotation-config-json" Text,
            "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}",
            Works, "How large a file gets in MB, how many old ones are kept and for how many days (0: all, for ever), and how.";
        "warning-unary-request-duration" Duration, "300ms", Works,
            "Warn of calls that take longer; with --log-level=debug all calls are logged.";
    }
    "Tracing" {
        "enable-distributed-tracing" Bool, "false", Works,
            "Send a span of each call that is traced to a collector, by OTLP over gRPC without TLS.";
        "distributed-tracing-address" Text, "localhost:4317", Works, "Where the collector listens.";
        "distributed-tracing-service-name" Text, "etcd", Works, "What the collector knows the members by.";
        "distributed-tracing-instance-id" Text, "", Works, "What it knows this member by.";
        "distributed-tracing-sampling-rate" Number, "0", Works,
            "Of a million calls whose caller is not traced, how many begin a trace. Calls of those who are follow them.";
    }
    "Features" {
        "corrupt-check-time" Duration, "0s", Works,
            "Time between comparisons of all members' key spaces, which read all of them. 0: never.";
        "compact-hash-check-time" Duration, "1m", Works,
            "With the gate CompactHashCheck: time between comparisons at the last compaction.";
        "compaction-batch-limit" Number, "1000", Works,
            "Revisions whose space a compaction gives back before it rests; what it removes is gone for readers at once.";
        "compaction-sleep-interval" Duration, "10ms", Works, "How long it rests then.";
        "watch-progress-notify-interval" Duration, "10m", Works,
            "Time between progress notices to watchers that asked for them; at least 100ms.";
        "warning-apply-duration" Duration, "100ms", Works,
            "Warn when what is committed takes longer to apply.";
        "bootstrap-defrag-threshold-megabytes" Number, "0", NoEffect("the store gives space back by itself"),
            "Defragment at start when this much would be free.";
        "max-learners" Number, "1", Works, "Most learners in the cluster.";
        "downgrade-check-time" Duration, "5s", Works,
            "Time between looks whether all members serve the version that was to be gone back to. 0: none.";
        "snapshot-catchup-entries" Number, "5000", Works,
            "Entries that the log keeps behind what is flushed for members that lag. By default 100000 for a member that was \
             heard of in the last two minutes.";
    }
    "Unsafe" {
        "force-new-cluster" Bool, "false", Works,
            "Leave the other members behind: this one becomes the only member of a new cluster with the same keys. For the last \
             member that is left; conclavectl recover does the same, and asks the others first.";
        "unsafe-no-fsync" Bool, "false", Works,
            "Do not wait for the disk: a power cut loses writes that were acknowledged, and maybe the member. For tests.";
    }
    "Start" {
        "config-file" Text, "", Works,
            "File with the whole configuration, YAML or JSON; other flags and variables then do not count. Times in it are \
             nanoseconds.";
        "version" Bool, "false", Works, "Print the version and end.";
    }
    "Conclave" {
        "block-cache-bytes" Number, "117440512", Works, "Memory for blocks of the store, memtables included.";
        "memtable-bytes" Number, "58720256", Works, "Memory for what is written and not flushed yet, within that.";
        "log-keep-bytes" Number, "268435456", Works,
            "Most bytes of log kept for members that lag; who is further behind gets the whole state.";
        "log-segment-bytes" Number, "67108864", Works,
            "Size of a file of the log. It is cut by whole files; no request may be larger than half of one.";
        "scrub-interval" Duration, "24h", Works,
            "How often log and store are read from the disk, in the background, to find damage early; 0s: never.";
        "self-heal" Bool, "true", Works,
            "A member that finds its state damaged, or not the majority's, ends, and takes theirs when it is started again.";
        "max-open-files" Number, "1024", Works, "Files of the store held open; 0: all.";
        "api-threads" Number, "0", Works, "Threads that serve clients. 0: one per core.";
        "http2" Choice(&["own", "hyper"]), "own", Works,
            "Who speaks HTTP/2 with clients. The library hyper takes more CPU; it is there for a client that ours should fail.";
        "reader-threads" Number, "2", Works, "Threads for long reads.";
        "max-connections" Number, "20000", Works, "Most connections of clients at a time.";
        "max-connections-per-address" Number, "10000", Works,
            "Most of them from one address; of version 6, from one network of 64 bits.";
        "tls-handshake-timeout" Duration, "10s", Works, "Longest time of a TLS handshake, on every port.";
        "request-header-timeout" Duration, "10s", Works,
            "Longest time until a new connection says what it speaks, and until the headers of a request are whole.";
        "max-header-bytes" Number, "16384", Works, "Largest headers of a request.";
        "max-pending-resets" Number, "20", Works,
            "Calls of a connection that its client may take back before they were looked at; then it is sent away.";
        "max-error-resets" Number, "1024", Works,
            "Calls of a connection that may fail for frames that its client should not have sent; then it is sent away.";
        "max-watchers" Number, "100000", Works, "Most watchers of clients at a time; each takes up to 600 bytes.";
        "max-watchers-per-connection" Number, "10000", Works, "Most of them on one connection, over all its streams.";
        "max-leases" Number, "1000000", Works, "Most leases and sessions of the cluster; the leader has each in memory.";
        "max-txn-all-ops" Number, "10000", Works,
            "Most operations and compares in one transaction, those of nested ones counted; --max-txn-ops is for each.";
        "max-txn-depth" Number, "8", Works, "How deep transactions may be nested.";
        "max-reply-bytes" Number, "1073741824", Works,
            "Memory for long lists that clients have asked for and not taken yet; while it is full, no other is made.";
        "max-incomplete-bytes" Number, "1073741824", Works,
            "Memory for requests of which only a part has come; while it is full, no other may come in parts.";
        "max-writes" Number, "5000", Works,
            "Writes that clients may have under way at a time, all together; others are refused until some are done.";
        "max-requests-per-user" Number, "0", Works,
            "What a user may ask in a second, once rights are checked; 0: anything. Renewals of leases do not count.";
        "password-threads" Number, "1", Works, "Passwords that are checked at a time; each keeps a core busy.";
        "watch-outbox-bytes" Number, "1048576", Works, "Backlog of one watch stream before its watchers lag.";
        "bootstrap" Bool, "false", Works,
            "Start a member of the new cluster that --initial-cluster names, or go on as that member and no other.";
        "join" Text, "", Works, "Join the cluster whose members are reached at these peer URLs, or go on as a member.";
        "resume" Bool, "false", Works, "Go on as the member in the data directory; refuse an empty one.";
        "expect-cluster-id" Text, "", Works, "With --resume: the cluster it must be of, in hexadecimal.";
        "expect-member-id" Text, "", Works, "With --resume: the member it must be, in hexadecimal.";
        "client-cert-allowed-cn" Text, "", Works,
            "Common names, separated by commas, of which clients' certificates must hold one. etcd has it in its file only.";
        "secure-by-default" Bool, "false", Works,
            "Refuse to listen without TLS where other hosts can connect, and to let members in that show no certificate.";
        "audit-log" Text, "", Works,
            "Write down who did what with which keys, never values: to stdout, stderr, systemd/journal or a file. Default: nowhere";
        "audit-log-calls" Choice(&["changes", "all"]), "changes", Works,
            "changes: what changes something, logins, and whatever was refused for want of a right. all: reads and watches too.";
        "audit-log-rate" Number, "1000", Works,
            "Most lines a second of each kind: changes, reads, refusals. What is left out is counted. 0: no limit.";
        "audit-log-rotation" Text, "{\"maxsize\": 100, \"maxbackups\": 10}", Works,
            "When its file is changed for a new one, and how many old ones are kept, as in --log-rotation-config-json.";
        "health-checks-targets" Text, "", Works,
            "Instances whose health the leader may ask for: ADDRESS/BITS or ADDRESS/BITS:PORT, separated by commas. Default: none";
        "termination-log" Text, "/dev/termination-log", Works,
            "File that is told why the member ended, if it ended by itself and the file exists.";
    }
}
