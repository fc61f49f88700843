//! The table of all flags, from which parsing, environment variables, help, completions and the reference page are derived.

/// The syntax of a flag's value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Kind {
    /// `--flag`, `--flag=true`, `--flag=false`.
    Bool,
    Text,
    /// A non-negative integer.
    Number,
    /// A number that may be negative.
    Signed,
    /// As Go writes durations: `300ms`, `1m30s`.
    Duration,
    /// Comma-separated, each `scheme://host:port`.
    Urls,
    /// One of a few words.
    Choice(&'static [&'static str]),
    /// One of a few words, validated only after all flags are parsed.
    Word(&'static [&'static str]),
    /// etcd's feature gates.
    Gates,
    /// `*`, or `scheme://host` with or without a port, separated by commas.
    Origins,
}

/// Conclave's support for a flag.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Support {
    Works,
    /// Accepted but ignored for the given reason. A non-default value causes a warning.
    NoEffect(&'static str),
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Flag {
    pub(super) name: &'static str,
    pub(super) kind: Kind,
    pub(super) default: &'static str,
    pub(super) group: &'static str,
    pub(super) help: &'static str,
    pub(super) support: Support,
}

impl Flag {
    /// Returns the flag's environment variable, prefixed with `ETCD_` or, for Conclave's own flags, `CONCLAVE_`.
    #[must_use]
    pub(super) fn variable(&self) -> String {
        let prefix = if self.group == CONCLAVE_GROUP { "CONCLAVE_" } else { "ETCD_" };
        format!("{prefix}{}", self.name.to_uppercase().replace('-', "_"))
    }
}

/// The group of the flags that etcd does not have.
pub(super) const CONCLAVE_GROUP: &str = "Conclave";

const NOT_BBOLT: &str = "the store is not bbolt and has no such setting";

use Kind::{Bool, Choice, Duration, Gates, Number, Origins, Signed, Text, Urls, Word};
use Support::{NoEffect, Works};

macro_rules! flags {
    ($($group:literal { $($name:literal $kind:expr, $default:literal, $support:expr, $help:literal;)* })*) => {
        pub(super) const FLAGS: &[Flag] = &[$($(
            Flag { name: $name, kind: $kind, default: $default, group: $group, help: $help, support: $support },
        )*)*];
    };
}

// Each row is: "name" kind, "default", support, "help";
flags! {
    "Member" {
        "name" Text, "default", Works, "Human-readable name of this member.";
        "data-dir" Text, "", Works, "Directory for this member's data. Defaults to ${name}.etcd.";
        "wal-dir" Text, "", Works,
            "Separate directory for the Raft log, chosen at the first start. Defaults to a directory inside --data-dir.";
        "snapshot-count" Number, "10000", Works,
            "Also flush the store after this many applied entries. The default value flushes after 1 to 64 MiB of log \
             instead, by the size of the store.";
        "heartbeat-interval" Number, "100", Works, "Interval between leader heartbeats, in milliseconds.";
        "election-timeout" Number, "1000", Works,
            "Milliseconds without a leader before a member starts an election. From 5 heartbeat intervals to 50000.";
        "initial-election-tick-advance" Bool, "true", Works,
            "Shorten the wait before the first election after a start.";
        "listen-peer-urls" Urls, "http://localhost:2380", Works,
            "URLs to listen on for peers. The schemes are http, https, unix and unixs.";
        "listen-client-urls" Urls, "http://localhost:2379", Works,
            "URLs to listen on for clients. The schemes are http, https, unix and unixs; one address may be listed with and \
             without TLS.";
        "listen-client-http-urls" Urls, "", Works,
            "URLs to listen on for HTTP clients. If set, --listen-client-urls serves only gRPC.";
        "max-snapshots" Number, "5", NoEffect("no snapshot files are kept"),
            "Maximum number of snapshot files to keep.";
        "max-wals" Number, "5", NoEffect("the log is truncated after each flush"),
            "Maximum number of WAL files to keep.";
        "memory-mlock" Bool, "false", Works, "Lock all process memory so that it is never swapped out.";
        "quota-backend-bytes" Signed, "0", Works,
            "Store size that raises the NOSPACE alarm. 0 means 2 GiB; a negative value disables the quota. The \
             cluster's storage quota, if set, overrides this flag.";
        "backend-bbolt-freelist-type" Word(&["map", "array"]), "map", NoEffect(NOT_BBOLT), "Type of bbolt's free list.";
        "backend-batch-interval" Duration, "0s", NoEffect(NOT_BBOLT), "Maximum time before a bbolt commit.";
        "backend-batch-limit" Number, "0", NoEffect(NOT_BBOLT), "Maximum number of operations before a bbolt commit.";
        "max-txn-ops" Number, "128", Works,
            "Maximum number of entries in each of a transaction's compare, success and failure lists.";
        "max-request-bytes" Number, "1572864", Works,
            "Maximum size of a client request. Values above 512 MiB mean 512 MiB.";
        "max-concurrent-streams" Number, "4294967295", Works,
            "Maximum number of concurrent calls per client connection. 0 and values above 65536 mean 65536.";
        "grpc-keepalive-min-time" Duration, "5s", Works,
            "Minimum interval between a client's pings. Clients that ping more often are disconnected. 0 means 5m.";
        "grpc-keepalive-interval" Duration, "2h", Works,
            "Interval between pings on an idle client connection. 0 disables them.";
        "grpc-keepalive-timeout" Duration, "20s", Works,
            "Time to wait for a ping response before closing the connection. 0 disables pings.";
        "socket-reuse-port" Bool, "false", Works, "Set SO_REUSEPORT on listeners.";
        "socket-reuse-address" Bool, "false", Works, "Set SO_REUSEADDR on listeners. Conclave always sets it.";
        "enable-grpc-gateway" Bool, "true", Works, "Serve the JSON API under /v3/ on the client port.";
        "raft-read-timeout" Duration, "5s", Works,
            "Close a peer connection that receives nothing for this long. At least 5s.";
        "raft-write-timeout" Duration, "5s", Works,
            "Close a peer connection whose data is not acknowledged for this long. At least 5s.";
        "feature-gates" Gates, "", Works,
            "Feature gates, as Name=true,Name=false. InitialCorruptCheck compares this member's data with its peers before \
             serving. CompactHashCheck compares all members at the compacted revision. SetMemberLocalAddr connects to peers \
             from the advertised address. StopGRPCServiceOnDefrag fails gRPC health checks during defragmentation.";
    }
    "Clustering" {
        "initial-advertise-peer-urls" Urls, "http://localhost:2380", Works, "URLs at which peers reach this member.";
        "initial-cluster" Text, "", Works,
            "Members of a new cluster, as name=URL,name=URL. Defaults to this member alone. A restarted member that finds no \
             leader looks for its cluster at these URLs.";
        "initial-cluster-state" Choice(&["new", "existing"]), "new", Works,
            "Create a new cluster or join an existing one. Used only at the first start.";
        "initial-cluster-token" Text, "etcd-cluster", Works,
            "Text from which member and cluster IDs are derived, together with the peer URLs. Use a different one for each \
             cluster.";
        "advertise-client-urls" Urls, "http://localhost:2379", Works, "URLs at which clients reach this member.";
        "discovery-token" Text, "", Works,
            "Token under which the initial members register in the discovery cluster. The key \
             /_etcd/registry/TOKEN/_config/size there holds their number.";
        "discovery-endpoints" Text, "", Works, "Client endpoints of the discovery cluster.";
        "discovery-dial-timeout" Duration, "2s", Works, "Timeout for connecting to the discovery cluster.";
        "discovery-request-timeout" Duration, "5s", Works, "Timeout for a request to the discovery cluster.";
        "discovery-keepalive-time" Duration, "2s", NoEffect("each discovery request uses a new connection"),
            "Interval between pings to the discovery cluster.";
        "discovery-keepalive-timeout" Duration, "6s",
            NoEffect("each discovery request uses a new connection"), "Timeout for a ping to the discovery cluster.";
        "discovery-insecure-transport" Bool, "true", Works,
            "Connect to the discovery cluster without TLS, unless an endpoint uses https or another discovery TLS flag is \
             set.";
        "discovery-insecure-skip-tls-verify" Bool, "false", Works,
            "Do not verify the discovery cluster's certificate. An attacker on the network could then choose the members.";
        "discovery-cert" Text, "", Works, "Client certificate for the discovery cluster (PEM).";
        "discovery-key" Text, "", Works, "Private key for --discovery-cert (PEM).";
        "discovery-cacert" Text, "", Works,
            "CA certificates that verify the discovery cluster (PEM). Defaults to the system's CAs.";
        "discovery-user" Text, "", Works, "User name, or user:password, for the discovery cluster.";
        "discovery-password" Text, "", Works, "Password for --discovery-user.";
        "discovery-fallback" Choice(&["exit", "proxy"]), "exit", NoEffect("there is no v2 proxy"),
            "Action when v2 discovery fails.";
        "discovery-srv" Text, "", Works,
            "Domain whose _etcd-server._tcp or _etcd-server-ssl._tcp SRV records list the initial members.";
        "discovery-srv-name" Text, "", Works, "Suffix of the SRV service name, as in _etcd-server-SUFFIX._tcp.";
        "strict-reconfig-check" Bool, "true", Works, "Reject membership changes that would cause a loss of quorum.";
        "pre-vote" Bool, "true", Works,
            "Use Raft pre-vote, so that a member returning from a partition does not disrupt the leader.";
        "auto-compaction-retention" Text, "", Works,
            "History that automatic compaction keeps. A duration (30m), or a number of hours or revisions; 0 keeps all. If unset, the oldest history is compacted only near the quota, and five minutes always stay.";
        "auto-compaction-mode" Word(&["periodic", "revision"]), "periodic", Works,
            "Whether --auto-compaction-retention is a time or a number of revisions.";
        "v2-deprecation" Choice(&["not-yet", "write-only", "write-only-skip-check", "write-only-drop-data", "gone"]),
            "write-only", Works,
            "With write-only-drop-data or gone, an etcd data directory is converted even if that loses keys of its v2 store.";
    }
    "Security" {
        "cert-file" Text, "", Works, "Server certificate for client connections (PEM). Reloaded when the file changes.";
        "key-file" Text, "", Works, "Private key for --cert-file (PEM).";
        "client-cert-auth" Bool, "false", Works,
            "Require a client certificate that --trusted-ca-file verifies. Its common name is the user for requests without a \
             token.";
        "client-cert-file" Text, "", Works,
            "Certificate for outgoing connections to client ports (PEM). Validated at the start; a member opens no such \
             connections.";
        "client-key-file" Text, "", Works, "Private key for --client-cert-file (PEM).";
        "client-crl-file" Text, "", Works,
            "Revocation list for client certificates (PEM or DER). Reloaded when the file changes.";
        "client-cert-allowed-hostname" Text, "", Works,
            "Accept only client certificates that are valid for one of these host names.";
        "trusted-ca-file" Text, "", Works,
            "CA certificates that verify clients (PEM). Setting it makes client certificates mandatory. Reloaded when the \
             file changes.";
        "auto-tls" Bool, "false", Works, "Generate a self-signed certificate for client connections.";
        "peer-cert-file" Text, "", Works, "Certificate for peer connections (PEM). Reloaded when the file changes.";
        "peer-key-file" Text, "", Works, "Private key for --peer-cert-file (PEM).";
        "peer-client-cert-auth" Bool, "false", Works,
            "Require a peer certificate that --peer-trusted-ca-file verifies.";
        "peer-client-cert-file" Text, "", Works,
            "Certificate for outgoing peer connections (PEM). Defaults to --peer-cert-file.";
        "peer-client-key-file" Text, "", Works, "Private key for --peer-client-cert-file (PEM).";
        "peer-trusted-ca-file" Text, "", Works,
            "CA certificates that verify peers (PEM). Reloaded when the file changes. Defaults to the system's CAs.";
        "peer-cert-allowed-cn" Text, "", Works, "Accept only peer certificates with one of these common names.";
        "peer-cert-allowed-hostname" Text, "", Works,
            "Accept only peer certificates that are valid for one of these host names.";
        "peer-auto-tls" Bool, "false", Works,
            "Generate a self-signed certificate for peer connections. Traffic is encrypted, but peers are not authenticated.";
        "peer-crl-file" Text, "", Works,
            "Revocation list for peer certificates (PEM or DER). Reloaded when the file changes.";
        "peer-skip-client-san-verification" Bool, "false", Works,
            "Do not check that a peer connects from a host that its certificate names.";
        "self-signed-cert-validity" Number, "1", Works, "Validity of generated certificates, in years.";
        "cipher-suites" Text, "", Works,
            "TLS 1.2 cipher suites, by their Go names. Defaults to all ECDHE suites with AES-GCM or ChaCha20.";
        "tls-min-version" Choice(&["TLS1.2", "TLS1.3"]), "TLS1.2", Works, "Minimum TLS version.";
        "tls-max-version" Choice(&["", "TLS1.2", "TLS1.3"]), "", Works, "Maximum TLS version.";
        "cors" Origins, "", Works,
            "Other origins whose pages may call the client port, as http://a:8080,https://b. * allows all. None by default.";
        "host-whitelist" Text, "", Works,
            "All public host names for HTTP without TLS, and all names and addresses for the console. * allows all, \
             except for the console. By default, browsers may use only the advertised public names, which prevents DNS \
             rebinding. IP addresses and private names, such as *.svc, always work for the APIs.";
    }
    "Auth" {
        "auth-token" Text, "simple", Works,
            "Token type and options: simple, or jwt,sign-method=METHOD,pub-key=FILE,priv-key=FILE,ttl=10m.";
        "bcrypt-cost" Number, "10", Works, "Cost of password hashing, from 4 to 31. Each step doubles the time.";
        "auth-token-ttl" Number, "300", Works, "Seconds for which a simple token stays valid after its last use.";
    }
    "Monitoring" {
        "enable-pprof" Bool, "false", Works, "Serve per-thread CPU profiles under /debug/pprof/ on the client port.";
        "metrics" Word(&["basic", "extensive"]), "basic", Works,
            "Level of detail of the metrics. extensive adds the histogram grpc_server_handling_seconds.";
        "listen-metrics-urls" Urls, "", Works, "Additional URLs that serve /metrics and health checks.";
    }
    "Logging" {
        "logger" Word(&["zap", "capnslog"]), "zap", NoEffect("logs are always structured"), "Logging library.";
        "log-outputs" Text, "default", Works,
            "Log destinations: stderr (or default), stdout, systemd/journal, or file paths.";
        "log-level" Word(&["debug", "info", "warn", "error", "panic", "fatal"]), "info", Works,
            "Minimum level of log messages.";
        "log-format" Word(&["json", "console"]), "json", Works, "Format of log messages.";
        "enable-log-rotation" Bool, "false", Works, "Rotate the file in --log-outputs.";
        "log-rotation-config-json" Text,
            "{\"maxsize\": 100, \"maxage\": 0, \"maxbackups\": 0, \"localtime\": false, \"compress\": false}",
            Works,
            "Rotation settings: maxsize in MB, maxage in days, and maxbackups in files. 0 keeps old files without limit.";
        "warning-unary-request-duration" Duration, "300ms", Works,
            "Log a warning for calls that take longer than this.";
    }
    "Tracing" {
        "enable-distributed-tracing" Bool, "false", Works,
            "Export traces to an OpenTelemetry collector, using OTLP over gRPC without TLS.";
        "distributed-tracing-address" Text, "localhost:4317", Works, "Host and port of the trace collector.";
        "distributed-tracing-service-name" Text, "etcd", Works, "Service name in traces.";
        "distributed-tracing-instance-id" Text, "", Works, "Service instance ID of this member in traces.";
        "distributed-tracing-sampling-rate" Number, "0", Works,
            "Calls per million that start a new trace. A call that belongs to a trace follows its caller's decision.";
    }
    "Features" {
        "corrupt-check-time" Duration, "0s", Works,
            "Interval between hash comparisons of all members, each of which reads all data. 0 disables them.";
        "compact-hash-check-time" Duration, "1m", Works,
            "Interval between the comparisons of the CompactHashCheck feature gate.";
        "compaction-batch-limit" Number, "1000", Works,
            "Number of revisions whose space is reclaimed in one batch after a compaction.";
        "compaction-sleep-interval" Duration, "10ms", Works, "Pause between compaction batches.";
        "watch-progress-notify-interval" Duration, "10m", Works,
            "Interval between progress notifications to watchers that request them. At least 100ms.";
        "warning-apply-duration" Duration, "100ms", Works,
            "Log a warning when a batch of entries takes longer than this to apply.";
        "bootstrap-defrag-threshold-megabytes" Number, "0", NoEffect("space is reclaimed automatically"),
            "Defragment at the start if that frees at least this much space.";
        "max-learners" Number, "1", Works, "Maximum number of learners in the cluster.";
        "downgrade-check-time" Duration, "5s", Works,
            "Interval between checks whether a downgrade has finished. 0 disables them.";
        "snapshot-catchup-entries" Number, "5000", Works,
            "Log entries kept after a flush for lagging followers. The default value keeps up to 100000 for a follower seen \
             in the last two minutes.";
    }
    "Unsafe" {
        "force-new-cluster" Bool, "false", Works,
            "Make this member the only member of a new cluster with the same keys. Prefer conclavectl recover, which first \
             checks that the other members are down.";
        "unsafe-no-fsync" Bool, "false", Works,
            "Do not sync the Raft log. A power failure can lose acknowledged writes or corrupt the member. For tests only.";
    }
    "Start" {
        "config-file" Text, "", Works,
            "YAML or JSON configuration file. If set, other flags and all variables are ignored, including ETCD_CONFIG_FILE. \
             A duration without a unit is in nanoseconds.";
        "version" Bool, "false", Works, "Print the version and exit.";
    }
    "Conclave" {
        "dev" Bool, "false", Works,
            "Start one throwaway member on loopback, with the console and DNS, and print its client URL once it serves. Port 0 \
             in a listen address picks a free port. Works only on the command line, and ignores environment variables.";
        "block-cache-bytes" Number, "117440512", Works, "Memory for the store's block cache, including memtables.";
        "memtable-bytes" Number, "58720256", Works, "Part of --block-cache-bytes for writes that are not yet flushed.";
        "log-keep-bytes" Number, "268435456", Works,
            "Maximum size of the log kept for lagging followers. A follower that lags further receives a snapshot.";
        "log-segment-bytes" Number, "67108864", Works,
            "Size in bytes to which Raft log files grow. The log is truncated by whole files. A larger entry gets a larger file.";
        "timeline-bytes" Number, "134217728", Works,
            "Disk space for the timeline of locks and services, and for the times of revisions, from 1 MiB to 1 GiB. 0 turns \
             them off. The oldest records are dropped first.";
        "scrub-interval" Duration, "24h", Works,
            "Interval between background checksum scans of the log and the store. 0 disables them.";
        "recovery-bytes-per-second" Number, "0", Works,
            "Rate limit for sending snapshots and old log entries. 0 means no limit.";
        "background-bytes-per-second" Number, "67108864", Works,
            "Rate limit shared by backups, scrubbing and reclaiming disk space. 0 means no limit. Unless this is set, backups are limited only while clients write.";
        "lease-expiry-per-second" Number, "50000", Works,
            "Maximum number of expired leases that the leader revokes per second. 0 means no limit.";
        "self-heal" Bool, "true", Works,
            "Exit when the local state is corrupt or differs from the majority, and fetch a snapshot at the next start.";
        "auto-disarm-nospace" Bool, "true", Works,
            "Disarm the NOSPACE alarm of the quota once an eighth of the quota has been free for 5 seconds.";
        "max-open-files" Number, "1024", Works, "Maximum number of store files kept open. 0 means no limit.";
        "api-threads" Number, "0", Works, "Number of threads that serve clients, at most 192. 0 means one per core, up to 4.";
        "http2" Choice(&["own", "hyper"]), "own", Works,
            "HTTP/2 implementation for clients. hyper has no fast path for key-value calls.";
        "console" Choice(&["", "on", "read-only", "off"]), "", Works,
            "Serve the web console at /ui/ on the client port. Defaults to on, or off with --enable-grpc-gateway=false.";
        "reader-threads" Number, "0", Works, "Number of threads for long reads. 0 means half the cores, and at least 2.";
        "max-connections" Number, "20000", Works,
            "Maximum number of client connections. Reduced if the open file limit is too low.";
        "max-connections-per-address" Number, "10000", Works,
            "Maximum number of client connections from one IPv4 address or IPv6 /64 network.";
        "tls-handshake-timeout" Duration, "10s", Works, "Timeout for a TLS handshake on any listener.";
        "request-header-timeout" Duration, "10s", Works,
            "Timeout for the first bytes of a connection, and for the headers of a request.";
        "max-header-bytes" Number, "16384", Works, "Maximum size of a request's headers.";
        "max-pending-resets" Number, "65536", Works,
            "Close a connection whose client cancels more calls than this before they start, in a row and within 10 seconds.";
        "max-error-resets" Number, "1024", Works,
            "Close a connection on which more calls than this fail with HTTP/2 protocol errors within 10 seconds.";
        "max-watchers" Number, "100000", Works, "Maximum number of watchers on this member.";
        "max-watchers-per-connection" Number, "80000", Works,
            "Maximum number of watchers on one connection, across all its streams.";
        "max-leases" Number, "1000000", Works, "Maximum number of leases and sessions in the cluster.";
        "max-txn-all-ops" Number, "10000", Works,
            "Maximum number of compares and operations in a transaction, including nested ones. If unset, at least three \
             times --max-txn-ops.";
        "max-txn-depth" Number, "8", Works, "Maximum nesting depth of transactions. More than 48 counts as 48.";
        "max-client-memory-bytes" Number, "0", Works,
            "Memory for the requests, responses and watch buffers of all clients; each kind may take half. 0: a third of the \
             process's memory limit after --block-cache-bytes, from 32 MiB to 4 GiB.";
        "max-reply-bytes" Number, "1073741824", Works,
            "Memory for responses that clients have not read yet, within --max-client-memory-bytes. Beyond it, reads are \
             streamed, wait or fail.";
        "max-incomplete-bytes" Number, "1073741824", Works,
            "Memory for requests being received or served, within --max-client-memory-bytes. Beyond it, requests above 4 KiB \
             wait or are rejected.";
        "max-writes" Number, "5000", Works,
            "Maximum number of client writes in flight on this member. Further writes are rejected.";
        "max-requests-per-user" Number, "0", Works,
            "Maximum requests per second for each authenticated user, excluding renewals and heartbeats. 0 means no limit.";
        "password-threads" Number, "0", Works,
            "Maximum number of concurrent password checks. Each occupies one core. 0 means half the cores, and at least 1.";
        "watch-outbox-bytes" Number, "1048576", Works,
            "Events buffered for one watch stream. Beyond this, its watchers catch up from the store.";
        "bootstrap" Bool, "false", Works,
            "Create the cluster in --initial-cluster once all its members run. Reject another member's data directory.";
        "bootstrap-or-join" Bool, "false", Works,
            "Like --bootstrap, but an empty member joins the cluster if that already runs. For flags that never change.";
        "bootstrap-delay" Duration, "1.5s", Works,
            "How long a new cluster of one listens for members that it had before losing its data. 0 is safe if it never grows.";
        "read-replica-max-staleness" Duration, "0s", Works,
            "A read replica rejects clients while its data may be older than this. At least --election-timeout, or 0 for no limit.";
        "join" Text, "", Works,
            "Peer URLs of a cluster to join if the data directory is empty. A restarted member that finds no leader looks for \
             its cluster at these URLs.";
        "resume" Bool, "false", Works, "Start only if the data directory already holds a member.";
        "expect-cluster-id" Text, "", Works, "Cluster ID that --resume requires, in hexadecimal.";
        "expect-member-id" Text, "", Works, "Member ID that --resume requires, in hexadecimal.";
        "client-cert-allowed-cn" Text, "", Works, "Accept only client certificates with one of these common names.";
        "client-cert-optional" Bool, "false", Works,
            "Also accept TLS clients without a certificate, so that they can log in with a password. They are not served while authentication is off.";
        "allow-anonymous-status" Bool, "false", Works,
            "Serve the member list and the status without a user while authentication is on, for clients of etcd 3.4 and 3.5.";
        "anonymous-user" Text, "", Works,
            "Serve gRPC and JSON calls without credentials as this user, while a running cluster's clients get their \
             passwords. It does not apply to the console or to other protocols. Empty refuses such calls while authentication is on.";
        "initial-root-password" Text, "", Works,
            "If authentication is off at the start, give root this password and enable it before serving clients. Prefer the variable.";
        "oidc-issuer" Text, "", Works,
            "Accept the tokens of an OpenID Connect issuer: url=URL,audience=AUDIENCE. Add keys=FILE or keys=URL for its key \
             set, ca=FILE and token=FILE for fetching keys, and max-lifetime=25h. kubernetes=URL, in place of url, asks that \
             API server for the issuer and keys. name=NAME replaces the issuer's URL in bindings, for a second issuer with \
             the same URL. Repeat the flag, or separate issuers with semicolons.";
        "oidc-issuers-file" Text, "", Works,
            "JSON file that lists further issuers with their audiences and keys. It may appear or change at any time.";
        "pre-auth-users" Text, "", Works,
            "While authentication is off, serve only gRPC clients whose certificate names one of these users, so that they can enable it. Empty serves all clients.";
        "secure-by-default" Bool, "false", Works,
            "Refuse to start if a non-loopback listener lacks TLS, or accepts peers without certificates.";
        "audit-log" Text, "", Works,
            "Audit log destination: stdout, stderr, systemd/journal or a file. Records users and keys, never values. Off by \
             default.";
        "audit-log-calls" Choice(&["changes", "all"]), "changes", Works,
            "Calls to audit. changes covers writes, logins and permission errors; all adds reads and watches.";
        "audit-log-rate" Number, "1000", Works,
            "Maximum audit lines per second for each of changes, reads and rejections. Dropped lines are counted. 0 means no \
             limit.";
        "audit-log-rotation" Text, "{\"maxsize\": 100, \"maxbackups\": 10}", Works,
            "Rotation settings for the audit log file, in the format of --log-rotation-config-json.";
        "listen-zookeeper-urls" Text, "", Works,
            "URLs to listen on for ZooKeeper clients: zk://HOST:PORT, or zks://HOST:PORT with TLS. None by default.";
        "zookeeper-min-session-timeout" Duration, "4s", Works, "Shortest session timeout that a ZooKeeper client gets.";
        "zookeeper-max-session-timeout" Duration, "40s", Works, "Longest session timeout that a ZooKeeper client gets.";
        "zookeeper-max-request-bytes" Number, "1048575", Works,
            "Maximum size of a ZooKeeper request, like jute.maxbuffer. At most --max-request-bytes.";
        "zookeeper-max-sessions" Number, "1000000", Works, "Maximum number of ZooKeeper sessions in the cluster.";
        "zookeeper-max-writes-per-connection" Number, "1000", Works,
            "Maximum number of writes in flight on one ZooKeeper connection. Further requests wait.";
        "zookeeper-max-watches-per-connection" Number, "1000000", Works,
            "Maximum number of paths that one ZooKeeper connection watches. A connection that exceeds it is closed.";
        "zookeeper-reap-interval" Duration, "1m", Works, "Interval between deletions of empty containers and expired TTL znodes.";
        "zookeeper-enforce-quotas" Bool, "false", Works, "Reject znode writes that exceed a hard limit under /zookeeper/quota.";
        "zookeeper-sasl-users-file" Text, "", Works,
            "File with a user:password line for each ZooKeeper user of SASL DIGEST-MD5. Reloaded when the file changes.";
        "zookeeper-super-digest" Text, "", Works,
            "The digest identity that bypasses znode ACLs, as USER:HASH, where HASH is the base64 SHA-1 of USER:PASSWORD.";
        "zookeeper-sasl-super-users" Text, "", Works, "SASL users that bypass znode ACLs, separated by commas.";
        "zookeeper-x509-super-user" Text, "", Works, "The certificate subject that bypasses znode ACLs, such as CN=admin,O=Example.";
        "zookeeper-skip-acl" Bool, "false", Works, "Let every ZooKeeper client bypass znode ACLs. They are still stored.";
        "zookeeper-require-auth" Text, "", Works,
            "Schemes of which every ZooKeeper client must use one, even while authentication is off: sasl, digest, x509. None by \
             default. The client port must then need credentials too, or be on loopback.";
        "zookeeper-cert-file" Text, "", Works, "Certificate of zks:// listeners. If empty, they use the client TLS flags.";
        "zookeeper-key-file" Text, "", Works, "Private key of --zookeeper-cert-file.";
        "zookeeper-trusted-ca-file" Text, "", Works, "With --zookeeper-cert-file, require client certificates from these CAs.";
        "zookeeper-crl-file" Text, "", Works, "With --zookeeper-cert-file, the list of revoked client certificates.";
        "zookeeper-client-cert-optional" Bool, "false", Works,
            "With --zookeeper-trusted-ca-file, also accept ZooKeeper clients without a certificate.";
        "zookeeper-allow-anonymous" Bool, "false", Works,
            "Serve ZooKeeper clients that have no certificate or listed password even while authentication is enabled.";
        "zookeeper-certificate-role" Text, "", Works,
            "While authentication is enabled, accept a ZooKeeper client's certificate only if its common name is a user with this role or the role root. Empty accepts all but those of deleted users.";
        "zookeeper-commands" Text, "conf,envi,isro,mntr,ruok,srvr,stat", Works,
            "Enabled four-letter words, or * for all. The others are cons, crst, dirs, dump, srst, wchc, wchp and wchs.";
        "termination-log" Text, "/dev/termination-log", Works,
            "File that receives the reason for a fatal exit, if it exists.";
        "health-checks-targets" Text, "", Works,
            "Networks in which the leader may probe service instances, as ADDRESS/BITS or ADDRESS/BITS:PORT. None by default.";
        "health-checks-methods" Text, "", Works, "HTTP methods that health checks may use besides GET and HEAD, such as POST,OPTIONS.";
        "health-checks-ca-file" Text, "", Works, "CA certificates (PEM) that health checks trust instead of the system's.";
        "listen-dns" Text, "", Works, "Addresses that serve the service registry over DNS (UDP and TCP), as HOST:PORT,HOST:PORT.";
        "dns-domain" Text, "conclave", Works, "DNS zone of the service registry, as in web.service.conclave.";
        "dns-ttl" Duration, "1s", Works, "How long resolvers may cache positive and negative DNS answers, in whole seconds.";
        "dns-max-answers" Number, "0", Works, "Maximum number of A or AAAA records in a DNS answer. 0 means no limit.";
        "dns-max-udp-bytes" Number, "65000", Works,
            "Largest DNS response over UDP, for clients that accept it. 1232 avoids IP fragments.";
        "dns-resolve-hosts" Bool, "false", Works,
            "Add the addresses of an instance's host name to DNS answers, from this machine's resolver.";
        "dns-allow" Text,
            "127.0.0.0/8,10.0.0.0/8,100.64.0.0/10,169.254.0.0/16,172.16.0.0/12,192.168.0.0/16,::1/128,fc00::/7,fe80::/10", Works,
            "Networks that may send DNS queries, as ADDRESS/BITS,ADDRESS/BITS.";
        "enable-http-sd" Bool, "false", Works, "Serve Prometheus targets at /sd/prometheus on the client port.";
        "listen-consul-urls" Urls, "", Works,
            "URLs that serve Consul's HTTP API for service discovery. https uses the client port's certificates.";
        "consul-id-scope" Choice(&["address", "cluster"]), "address", Works,
            "Whether the Consul API's service and check IDs are unique per source address or in the cluster. Use cluster for \
             callers behind NAT or a proxy.";
        "consul-reconnect-timeout" Duration, "72h", Works,
            "How long the node of a silent agent stays in the catalog with its instances. 0s keeps it for ever.";
        "datacenter" Text, "dc1", Works, "Name of this cluster in the Consul API and in DNS names.";
        "listen-xds-urls" Urls, "", Works,
            "URLs that serve the service registry to gRPC clients over xDS. https uses the client port's certificates.";
        "registry-anonymous-user" Text, "", Works,
            "User whose permissions apply to DNS and to other discovery requests without credentials, if authentication is \
             enabled. By default they are rejected.";
        "registry-max-instances" Number, "200000", Works,
            "Maximum number of service instances. Their tags, metadata and checks may average 2 KiB.";
        "registry-max-probes" Number, "10000", Works, "Maximum number of probing and alias checks of registered instances.";
        "registry-max-watchers" Number, "100000", Works, "Maximum number of blocking queries and xDS streams on this member.";
    }
}
