mod compatibility;

use std::time::Duration;

use conclave_net::{tls::TlsVersions, value};

use super::{
    AutoCompaction, Checks, Compaction, Config, Discovery, Invocation, LogOutput, Mode, RaftLogConfig, Rotation,
    SrvDomain, StartError, completion, file,
    flags::{FLAGS, Flag, Kind, Support},
    help, program, read, version,
};

fn parse_args(arguments: &[&str], environment: &[(&str, &str)]) -> Result<Invocation, StartError> {
    read(
        arguments.iter().map(|argument| (*argument).to_owned()),
        environment.iter().map(|(name, value)| ((*name).to_owned(), (*value).to_owned())),
    )
}

fn config(arguments: &[&str]) -> Config {
    match parse_args(arguments, &[]) {
        Ok(Invocation::Serve(config)) => *config,
        other => panic!("{arguments:?}: {other:?}"),
    }
}

fn rejection(arguments: &[&str]) -> (String, bool) {
    let error = parse_args(arguments, &[]).unwrap_err();
    (error.text, error.usage)
}

fn warnings(config: &Config) -> Vec<&str> {
    config.deferred_logs.iter().filter(|log| log.warning).map(|log| log.field.1.as_str()).collect()
}

/// Every flag that etcd 3.7.5 defines, from its `config.go`.
const ETCD: &str = "advertise-client-urls auth-token auth-token-ttl auto-compaction-mode auto-compaction-retention \
    auto-tls backend-batch-interval backend-batch-limit backend-bbolt-freelist-type bcrypt-cost \
    bootstrap-defrag-threshold-megabytes cert-file cipher-suites client-cert-allowed-hostname client-cert-auth \
    client-cert-file client-crl-file client-key-file compact-hash-check-time compaction-batch-limit \
    compaction-sleep-interval config-file corrupt-check-time cors data-dir discovery-cacert discovery-cert \
    discovery-dial-timeout discovery-endpoints discovery-fallback discovery-insecure-skip-tls-verify \
    discovery-insecure-transport discovery-keepalive-time discovery-keepalive-timeout discovery-key \
    discovery-password discovery-request-timeout discovery-srv discovery-srv-name discovery-token \
    discovery-user distributed-tracing-address distributed-tracing-instance-id distributed-tracing-sampling-rate \
    distributed-tracing-service-name downgrade-check-time election-timeout enable-distributed-tracing \
    enable-grpc-gateway enable-log-rotation enable-pprof feature-gates force-new-cluster grpc-keepalive-interval \
    grpc-keepalive-min-time grpc-keepalive-timeout heartbeat-interval host-whitelist initial-advertise-peer-urls \
    initial-cluster initial-cluster-state initial-cluster-token initial-election-tick-advance key-file \
    listen-client-http-urls listen-client-urls listen-metrics-urls listen-peer-urls log-format log-level log-outputs \
    log-rotation-config-json logger max-concurrent-streams max-learners max-request-bytes max-snapshots max-txn-ops \
    max-wals memory-mlock metrics name peer-auto-tls peer-cert-allowed-cn peer-cert-allowed-hostname peer-cert-file \
    peer-client-cert-auth peer-client-cert-file peer-client-key-file peer-crl-file peer-key-file \
    peer-skip-client-san-verification peer-trusted-ca-file pre-vote quota-backend-bytes raft-read-timeout \
    raft-write-timeout self-signed-cert-validity snapshot-catchup-entries snapshot-count socket-reuse-address \
    socket-reuse-port strict-reconfig-check tls-max-version tls-min-version trusted-ca-file unsafe-no-fsync \
    v2-deprecation version wal-dir warning-apply-duration warning-unary-request-duration \
    watch-progress-notify-interval";

#[test]
fn every_etcd_flag_is_defined() {
    for name in ETCD.split_whitespace() {
        let flag = FLAGS.iter().find(|flag| flag.name == name).unwrap_or_else(|| panic!("{name} is missing"));
        assert!(flag.variable().starts_with("ETCD_"), "{name}");
    }
    let own = FLAGS.iter().filter(|flag| flag.variable().starts_with("CONCLAVE_")).count();
    assert_eq!(FLAGS.len() - own, ETCD.split_whitespace().count(), "a flag that etcd does not have");
}

#[test]
fn defaults_parse_without_warnings() {
    for flag in FLAGS.iter().filter(|flag| !matches!(flag.name, "version" | "listen-client-urls")) {
        let config = config(&["--name=a", &format!("--{}={}", flag.name, flag.default)][..]);
        assert!(
            warnings(&config).len() <= usize::from(flag.name == "name"),
            "{}: {:?}",
            flag.name,
            config.deferred_logs
        );
    }
}

#[test]
fn defaults_match_etcd() {
    let config = config(&[]);
    assert_eq!(config.name, "default");
    assert_eq!(config.data_dir.to_str(), Some("default.etcd"));
    assert_eq!(config.listen_client[0].to_string(), "http://localhost:2379");
    assert_eq!(config.max_request_bytes, 1_572_864);
    assert_eq!((config.quota_bytes, config.compaction.automatic), (2_147_483_648, Some(AutoCompaction::NearQuota)));
    assert_eq!(config.election_timeout, Duration::from_secs(1));
    assert_eq!(config.keepalive_interval, Some(Duration::from_secs(7200)));
    assert_eq!(config.initial_cluster.unwrap().keys().collect::<Vec<_>>(), ["default"]);
}

#[test]
fn corruption_check_flags_are_parsed() {
    assert!(matches!(config(&[]).checks, Checks { initial: false, periodic: Duration::ZERO, compacted: None, .. }));
    let minute = Some(Duration::from_secs(60));
    let gates = |text: &str| config(&[&format!("--feature-gates={text}")]).checks;
    assert_eq!(gates("AllAlpha=true"), Checks { initial: true, compacted: minute, ..config(&[]).checks });
    assert_eq!(gates("AllAlpha=true, CompactHashCheck=false").compacted, None);
    assert_eq!(gates("CompactHashCheck=true,LeaseCheckpoint=true").compacted, minute);
    assert_eq!(config(&["--corrupt-check-time=5m"]).checks.periodic, Duration::from_secs(300));
    assert_eq!(
        rejection(&["--feature-gates=Foo=true"]),
        ("invalid value \"Foo=true\" for flag -feature-gates: unrecognized feature gate: Foo".to_owned(), true)
    );
    assert!(rejection(&["--feature-gates=CompactHashCheck"]).0.ends_with("missing bool value for CompactHashCheck"));
    assert!(
        rejection(&["--feature-gates=CompactHashCheck=x"]).0.contains("invalid value of CompactHashCheck=x, err: ")
    );
    assert!(
        rejection(&["--feature-gates=LeaseCheckpointPersist=true"])
            .0
            .contains("requires enabling feature gate LeaseCheckpoint")
    );
    let fixed = config(&["--name=a", "--feature-gates=TxnModeWriteWithSharedBuffer=false,AllBeta=true"]);
    assert_eq!(warnings(&fixed), ["--feature-gates=TxnModeWriteWithSharedBuffer=false"]);
    assert!(rejection(&["--compact-hash-check-time=0s"]).0.contains("must be >0"));
}

#[test]
fn quota_and_compaction_flags_are_parsed() {
    assert_eq!(config(&["--quota-backend-bytes=-1"]).quota_bytes, -1);
    assert_eq!(config(&["--quota-backend-bytes=17179869184"]).quota_bytes, 16 << 30, "there is no most");
    let found = |mode: &str, retention: &str| {
        let flags = [format!("--auto-compaction-mode={mode}"), format!("--auto-compaction-retention={retention}")];
        config(&flags.each_ref().map(String::as_str)[..]).compaction.automatic
    };
    let minutes = |n: u64| Some(AutoCompaction::Periodic(Duration::from_secs(n * 60)));
    assert_eq!(found("periodic", "2"), minutes(120));
    assert_eq!(found("periodic", "30m"), minutes(30));
    assert_eq!(found("revision", "1000"), Some(AutoCompaction::Revisions(1_000)));
    assert_eq!(found("revision", ""), Some(AutoCompaction::NearQuota));
    for off in ["0", "0s"] {
        assert_eq!(found("periodic", off), None);
    }
    assert!(rejection(&["--auto-compaction-retention=-1"]).0.contains("a number of hours"));
    let revisions = &["--auto-compaction-mode=revision", "--auto-compaction-retention=many"];
    assert!(rejection(revisions).0.contains("a number of revisions"));
    let pace = |batch: &str, pause: &str| {
        let flags = [format!("--compaction-batch-limit={batch}"), format!("--compaction-sleep-interval={pause}")];
        let Compaction { batch, pause, .. } = config(&flags.each_ref().map(String::as_str)[..]).compaction;
        (batch, pause.as_millis())
    };
    assert_eq!((pace("0", "0s"), pace("50", "1s")), ((1_000, 10), (50, 1_000)));
}

#[test]
fn all_go_flag_syntaxes_are_accepted() {
    for arguments in [&["--name=n"][..], &["--name", "n"], &["-name=n"], &["-name", "n"]] {
        let config = config(arguments);
        assert_eq!(config.name, "n");
        assert_eq!(config.data_dir.to_str(), Some("n.etcd"));
    }
    assert!(config(&["--socket-reuse-port"]).reuse_port);
    assert!(!config(&["--socket-reuse-port=F"]).reuse_port);
    assert_eq!(config(&["--name=a=b"]).name, "a=b");
    assert_eq!(config(&["--name", "--x"]).name, "--x");
}

#[test]
fn malformed_command_lines_are_rejected() {
    assert_eq!(rejection(&["--foo"]), ("flag provided but not defined: -foo".to_owned(), true));
    assert_eq!(
        rejection(&["--data-dri=x"]),
        ("flag provided but not defined: -data-dri (did you mean -data-dir?)".to_owned(), true)
    );
    assert_eq!(rejection(&["--name"]), ("flag needs an argument: -name".to_owned(), true));
    assert_eq!(
        rejection(&["--max-txn-ops=x"]),
        ("invalid value \"x\" for flag -max-txn-ops: parse error".to_owned(), true)
    );
    assert_eq!(rejection(&["---name"]), ("bad flag syntax: ---name".to_owned(), true));
    assert_eq!(rejection(&["bar"]), ("\"bar\" is not a valid flag".to_owned(), false));
    // A boolean takes no separate value.
    assert_eq!(rejection(&["--pre-vote", "false"]), ("\"false\" is not a valid flag".to_owned(), false));
    assert_eq!(rejection(&["--", "x"]), ("\"x\" is not a valid flag".to_owned(), false));
    assert_eq!(
        rejection(&["--pre-vote=maybe"]),
        ("invalid boolean value \"maybe\" for -pre-vote: parse error".to_owned(), true)
    );
    assert!(
        rejection(&["--initial-cluster-state=x"])
            .0
            .starts_with("invalid value \"x\" for flag -initial-cluster-state: invalid value")
    );
}

/// As in etcd, errors found after parsing exit with code 1 and print no usage.
#[test]
fn unknown_enum_values_fail_without_usage() {
    for (argument, text) in [
        ("--log-format=xml", "unknown log format: xml, supported values json, console"),
        ("--log-level=loud", "unrecognized level: \"loud\""),
        ("--logger=foo", "unknown logger option \"foo\""),
        ("--auto-compaction-mode=x", "unknown auto-compaction-mode \"x\""),
    ] {
        let (rejected, usage) = rejection(&[argument]);
        assert!(rejected.ends_with(text) && !usage, "{argument}: {rejected}");
    }
}

#[test]
fn log_output_flags_are_parsed() {
    let outputs = |text: &str| config(&[&format!("--log-outputs={text}")]).log.outputs;
    assert_eq!(outputs("default"), [LogOutput::Stderr]);
    assert_eq!(outputs(""), [LogOutput::Stderr]);
    assert_eq!(
        outputs("/var/log/x,stderr,stdout,stderr"),
        [LogOutput::File("/var/log/x".into()), LogOutput::Stderr, LogOutput::Stdout]
    );
    assert_eq!(outputs("systemd/journal"), [LogOutput::Journal]);
    assert_eq!(rejection(&["--log-outputs=default,x"]).0, "multi logoutput for \"default\" is not supported yet");
    let rotating = |flags: &[&str]| {
        let flags: Vec<_> = ["--enable-log-rotation"].iter().chain(flags).copied().collect();
        parse_args(&flags, &[]).map(|invocation| match invocation {
            Invocation::Serve(config) => config.log.rotation,
            _ => None,
        })
    };
    let default = Rotation { maxsize: 100, ..Rotation::default() };
    assert_eq!(rotating(&["--log-outputs=x,stderr"]).unwrap(), Some(default));
    let json = "--log-rotation-config-json={\"maxsize\": 5, \"compress\": true}";
    let own = Rotation { maxsize: 5, compress: true, ..Rotation::default() };
    assert_eq!(rotating(&["--log-outputs=x", json]).unwrap(), Some(own));
    for outputs in ["default", "x,y"] {
        let text = rotating(&[&format!("--log-outputs={outputs}")]).unwrap_err().text;
        assert_eq!(text, "--log-outputs requires a single file path when --log-rotate-config-json is defined");
    }
    for (json, text) in
        [("x", "improperly formatted log rotation config"), ("{\"maxsize\": \"x\"}", "invalid log rotation")]
    {
        let json = format!("--log-rotation-config-json={json}");
        assert!(rotating(&["--log-outputs=x", &json]).unwrap_err().text.starts_with(text));
    }
}

/// A realistic file, including obsolete keys from etcd's sample.
#[test]
fn a_realistic_config_file_is_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("etcd.conf.yml");
    std::fs::write(
        &path,
        "# etcd.conf\nname: 'infra1'\ndata-dir:\nmax-txn-ops: 0x200\nStrict-Reconfig-Check: no\nproxy: 'off'\n\
         watch-progress-notify-interval: 5000000000\nlog-outputs: [stdout, /var/log/x]\nlisten-client-urls: http://1.2.3.4:5\n\
         discovery-fallback: 'proxy'\ndiscovery:\n\
         client-transport-security:\n  cert-file:\n  allowed-cn:\npeer-transport-security:\nsocket-options:\n  reuse-port: true\n\
         cors:\nfeature-gates: InitialCorruptCheck=true\nauto-compaction-retention: \"1\"\n",
    )
    .unwrap();
    let path = path.to_str().unwrap();
    let argument = format!("--config-file={path}");
    let invocation = parse_args(
        &[&argument, "--name=b"],
        &[("ETCD_MAX_TXN_OPS", "7"), ("ETCD_CONFIG_FILE", "/none"), ("HOME", "/")],
    );
    let Ok(Invocation::Serve(config)) = invocation else { panic!("{invocation:?}") };
    assert_eq!((config.name.as_str(), config.max_txn_ops, config.reuse_port), ("infra1", 512, true));
    assert!(!config.strict_reconfiguration && config.checks.initial);
    assert_eq!(config.watch_progress_interval, Duration::from_secs(5));
    assert_eq!(config.log.outputs, [LogOutput::File("/var/log/x".into()), LogOutput::Stdout]);
    // Only the command line requires advertise URLs along with listen URLs.
    assert_eq!(config.advertise_client[0].to_string(), "http://localhost:2379");
    assert_eq!(
        warnings(&config),
        ["--proxy", "--name", "ETCD_MAX_TXN_OPS", "--discovery-fallback=proxy", "http://1.2.3.4:5"]
    );
    let by_variable = parse_args(&[], &[("ETCD_CONFIG_FILE", path)]);
    assert!(matches!(by_variable, Ok(Invocation::Serve(config)) if config.name == "infra1"));
    assert_eq!(rejection(&["--config-file=/none"]).0, "open /none: no such file or directory");
}

#[test]
fn invalid_config_files_are_rejected() {
    let contains = |text: &str, expected: &str| {
        let reason = file::parse_text(text).unwrap_err();
        assert_eq!(reason, expected, "{text}");
    };
    contains("peer-transport-security: 3", "line 1: peer-transport-security: expected a section of keys and values");
    contains("max-txn-ops: x", "line 1: max-txn-ops: invalid value \"x\": parse error");
    contains("max-txn-ops: -1", "line 1: max-txn-ops: invalid value \"-1\": parse error");
    contains("name: [a]", "line 1: name: one value is expected, not a list");
    contains("name: {a: b}", "line 1: name.a: name takes a value, not a section");
    contains("- a", "line 1: the file must be made of lines like \"name: value\"");
    contains("a: &a [*a]", "line 1: an alias refers to itself");
    let unclosed = file::parse_text("{\"name\": \"a\"").unwrap_err();
    assert!(unclosed.starts_with("line "), "{unclosed}");
    assert!(file::parse_text(&"a: {".repeat(100)).unwrap_err().contains("too many nested sections"));
    for nothing in ["", "# nothing\n", "null", "---\n"] {
        assert_eq!(file::parse_text(nothing).unwrap().all().count(), 0, "{nothing:?}");
    }
    let json = file::parse_text("{\"name\": \"a\", \"log-outputs\": [\"stdout\"], \"pre-vote\": true}").unwrap();
    assert_eq!(json.get("log-outputs"), Some("stdout"));
}

/// Any file either parses or is rejected with a reason.
#[test]
fn random_config_files_do_not_panic() {
    use rand::{RngExt, SeedableRng};
    use rand_chacha::ChaCha8Rng;
    let chunks = [
        "name",
        "max-txn-ops",
        ":",
        ": ",
        "\n",
        "  ",
        "- ",
        "[",
        "]",
        "{",
        "}",
        "\"",
        "'",
        "&a ",
        "*a",
        "|",
        ">",
        "!!int ",
        "#",
        "\t",
        "5",
        "-",
        "client-transport-security",
        "cert-file",
        "---",
        "...",
        "é",
        "\u{0}",
        "%",
        "@",
        ",",
        "~",
    ];
    let mut random = ChaCha8Rng::seed_from_u64(7);
    let (mut read, mut rejected) = (0, 0);
    for _ in 0..20_000 {
        let length = random.random_range(0..24);
        let text: String = (0..length).map(|_| chunks[random.random_range(0..chunks.len())]).collect();
        match file::parse_text(&text) {
            Ok(_) => read += 1,
            Err(reason) => {
                assert!(!reason.is_empty());
                rejected += 1;
            }
        }
    }
    assert!(read > 100 && rejected > 100, "{read} read, {rejected} refused");
}

/// etcd accepts and ignores some legacy flags.
#[test]
fn legacy_flags_are_ignored_with_a_warning() {
    let config = config(&["--name=a", "--snapshot", "--v=3"]);
    assert_eq!(warnings(&config), ["--snapshot", "--v"]);
}

#[test]
fn invalid_values_are_rejected() {
    let contains = |argument: &str, text: &str| {
        let (rejected, usage) = rejection(&[argument]);
        assert!(rejected.contains(text), "{argument}: {rejected}");
        assert!(!usage || rejected.starts_with("invalid value"), "{argument}: {rejected}");
    };
    contains("--auth-token=paseto", "the token type must be simple or jwt");
    contains("--auth-token=jwt,ttl", "each option must be name=value");
    contains("--auth-token=jwt,ttl=1m,ttl=2m", "ttl is given twice");
    contains("--auth-token=jwt,ttl=soon", "ttl is not a duration");
    contains("--listen-client-urls=http://127.0.0.1:1", "--advertise-client-urls is required");
    contains("--listen-peer-urls=http://example.com:1", "expected IP in URL for binding (http://example.com:1)");
    contains("--listen-peer-urls=http://:1", "expected IP in URL for binding");
    contains("--listen-peer-urls=http://1.2.3.4", "does not have the form \"host:port\"");
    contains("--listen-peer-urls=http://1.2.3.4:1/x", "must not contain a path");
    contains("--listen-peer-urls=1.2.3.4:1", "URL scheme must be");
    contains("--listen-peer-urls=https://1.2.3.4:1", "KeyFile and CertFile are not presented");
    contains("--advertise-client-urls=http://:1", "unexpected empty host");
    contains("--heartbeat-interval=0", "--heartbeat-interval must be >0");
    contains("--election-timeout=499", "at least as 5 times");
    contains("--election-timeout=50001", "too long");
    contains("--max-request-bytes=0", "must be from 1");
    contains("--reader-threads=1025", "must be from 0 to 1024");
    contains("--memtable-bytes=999999999999", "must not be larger");
    contains("--discovery-token=x", "both --discovery-token and --discovery-endpoints must be set");
    contains("--cors=foo", "URL scheme must be http, https, unix, or unixs: foo");
}

/// etcd looks at the initial cluster only when there is no member in the data directory.
#[test]
fn initial_cluster_errors_are_deferred() {
    let contains = |argument: &str, text: &str| {
        let rejected = config(&["--name=default", argument]).initial_cluster.unwrap_err().to_string();
        assert!(rejected.contains(text), "{argument}: {rejected}");
    };
    contains("--initial-cluster=a=http://a:1", "couldn't find local name \"default\"");
    contains("--initial-cluster=default=http://a:1", "--initial-advertise-peer-urls is http://localhost:2380");
    contains("--initial-cluster=default", "not of the form name=URL");
    contains(
        "--initial-cluster=default=https://localhost:2380",
        "but --initial-advertise-peer-urls is http://localhost:2380",
    );
    let three = "--initial-cluster=c=http://c:1,default=http://localhost:2380,b=http://b:2,b=http://b:1";
    let members = config(&[three]).initial_cluster.unwrap();
    assert_eq!(members.keys().collect::<Vec<_>>(), ["b", "c", "default"]);
    assert_eq!(conclave_net::initial_cluster::texts(&members["b"]).join(","), "http://b:1,http://b:2");
}

#[test]
fn flags_select_the_start_mode() {
    let mode = |arguments: &[&str]| config(arguments).mode;
    assert_eq!(mode(&[]), Mode::New);
    assert_eq!(mode(&["--initial-cluster-state=existing"]), Mode::Existing);
    assert_eq!(mode(&["--bootstrap"]), Mode::Bootstrap);
    assert_eq!(mode(&["--bootstrap=false"]), Mode::New);
    assert_eq!(mode(&["--resume", "--initial-cluster-state=existing"]), Mode::Resume { cluster: None, member: None });
    let expected = ["--resume", "--expect-cluster-id=cdf818194e3a8c32", "--expect-member-id=0x8e9e05c52164694d"];
    assert_eq!(
        mode(&expected),
        Mode::Resume { cluster: Some(0xcdf8_1819_4e3a_8c32), member: Some(0x8e9e_05c5_2164_694d) }
    );
    assert!(matches!(mode(&["--join=http://a:1,http://b:2"]), Mode::Join(urls) if urls.len() == 2));
    let contains = |arguments: &[&str], text: &str| {
        let (rejected, _) = rejection(arguments);
        assert!(rejected.contains(text), "{arguments:?}: {rejected}");
    };
    contains(&["--bootstrap", "--resume"], "--bootstrap and --resume are mutually exclusive");
    contains(
        &["--bootstrap", "--resume", "--join=http://a:1"],
        "--bootstrap and --join and --resume are mutually exclusive",
    );
    contains(&["--bootstrap", "--initial-cluster-state=existing"], "--bootstrap creates a new cluster");
    contains(&["--expect-member-id=1"], "require --resume");
    contains(&["--resume", "--expect-member-id=xyz"], "not a hexadecimal ID");
    contains(&["--resume", "--expect-cluster-id=0"], "not a hexadecimal ID");
    contains(&["--join=a:1"], "URL scheme must be");
    contains(&["--join=http://:1"], "unexpected empty host");
}

#[test]
fn peer_timeouts_have_a_minimum() {
    let config = config(&["--raft-read-timeout=1s", "--raft-write-timeout=7s"]);
    assert_eq!((config.raft_read_timeout.as_secs(), config.raft_write_timeout.as_secs()), (5, 7));
}

#[test]
fn flags_without_effect_are_warned_about() {
    let config = config(&["--name=a", "--max-wals=7", "--max-snapshots=6", "--feature-gates=InitialCorruptCheck=true"]);
    assert!(config.checks.initial);
    let expected = ["--max-wals=7", "--max-snapshots=6"];
    let warned = warnings(&config);
    assert_eq!(warned.len(), 2);
    assert!(expected.iter().all(|flag| warned.contains(flag)), "{warned:?}");
}

/// Returns a non-default value.
fn other(flag: &Flag) -> String {
    match flag.kind {
        Kind::Bool => (flag.default == "false").to_string(),
        Kind::Number | Kind::Signed => "7".to_owned(),
        Kind::Duration => "7s".to_owned(),
        Kind::Choice(words) | Kind::Word(words) => {
            words.iter().find(|word| **word != flag.default).copied().unwrap_or_default().to_owned()
        }
        Kind::Urls | Kind::Origins => "http://127.0.0.1:7".to_owned(),
        Kind::Text => "x".to_owned(),
        Kind::Gates => "AllAlpha=true".to_owned(),
    }
}

#[test]
fn no_effect_warnings_give_a_reason() {
    for flag in FLAGS {
        let Support::NoEffect(reason) = flag.support else { continue };
        let argument = format!("--{}={}", flag.name, other(flag));
        let config = config(&["--name=a", &argument]);
        let [log] = &config.deferred_logs[..] else { panic!("{argument}: {:?}", config.deferred_logs) };
        assert_eq!((&log.message, &log.field.1), (&format!("accepted, no effect here, because {reason}"), &argument));
    }
}

#[test]
fn environment_variables_set_flags() {
    let environment = [
        ("ETCD_NAME", "e"),
        ("ETCD_ON_K8S", "yes"),
        ("ETCD_MAX_TXN_OPS", ""),
        ("ETCD_VERSION", "3.5"),
        ("CONCLAVE_MAX_CONNECTIONS", "7"),
        ("HOME", "/"),
    ];
    let Ok(Invocation::Serve(config)) = parse_args(&[], &environment) else { panic!("it serves") };
    assert_eq!((config.name.as_str(), config.max_txn_ops, config.limits.connections), ("e", 128, 7));
    assert_eq!(warnings(&config), ["ETCD_ON_K8S", "ETCD_VERSION"]);
    let bad = parse_args(&[], &[("ETCD_MAX_TXN_OPS", "x")]).unwrap_err();
    assert_eq!(bad.text, "invalid value \"x\" for ETCD_MAX_TXN_OPS: parse error");
}

#[test]
fn client_limits_are_validated() {
    let chosen = config(&["--max-header-bytes=8192", "--max-watchers=3", "--tls-handshake-timeout=1s"]).limits;
    assert_eq!((chosen.header_bytes, chosen.watchers, chosen.handshake), (8_192, 3, Duration::from_secs(1)));
    // Zero is rejected, except where it has a special meaning.
    for flag in FLAGS.iter().filter(|flag| flag.variable().starts_with("CONCLAVE_MAX_")) {
        let rejected = parse_args(&[&format!("--{}=0", flag.name)], &[]).is_err();
        assert_eq!(
            rejected,
            !["max-client-memory-bytes", "max-open-files", "max-requests-per-user"].contains(&flag.name),
            "{}",
            flag.name
        );
    }
    for bad in ["--tls-handshake-timeout=0s", "--request-header-timeout=0s", "--max-header-bytes=100"] {
        assert!(rejection(&[bad]).0.contains("must be"), "{bad}");
    }
}

#[test]
fn a_flag_conflicts_with_its_variable() {
    let error = parse_args(&["--name=a"], &[("ETCD_NAME", "a")]).unwrap_err();
    assert!(error.text.starts_with("conflicting environment variable is shadowed by corresponding command-line flag"));
    assert!(!error.usage);
}

#[test]
fn kubeadm_flags_are_accepted() {
    let mut config = config(&[
        "--advertise-client-urls=http://10.0.0.1:2379",
        "--data-dir=/var/lib/etcd",
        "--feature-gates=InitialCorruptCheck=true",
        "--initial-advertise-peer-urls=http://10.0.0.1:2380",
        "--initial-cluster=cp1=http://10.0.0.1:2380",
        "--listen-client-urls=http://127.0.0.1:2379,http://10.0.0.1:2379",
        "--listen-metrics-urls=http://127.0.0.1:2381",
        "--listen-peer-urls=http://10.0.0.1:2380",
        "--name=cp1",
        "--snapshot-count=10000",
        "--watch-progress-notify-interval=5s",
    ]);
    assert_eq!(config.watch_progress_interval, Duration::from_secs(5));
    assert_eq!(config.raft_log.flush_entries, None, "etcd's default is repeated, not chosen");
    assert_eq!(config.listen_client.len(), 2);
    assert_eq!(config.listen_metrics.remove(0).to_string(), "http://127.0.0.1:2381");
}

#[test]
fn log_retention_flags_are_parsed() {
    let default = config(&[]).raft_log;
    let expected =
        RaftLogConfig { segment_bytes: 64 << 20, keep_bytes: 256 << 20, keep_entries: None, flush_entries: None };
    assert_eq!(default, expected);
    let chosen = config(&[
        "--snapshot-count=500",
        "--snapshot-catchup-entries=100",
        "--log-keep-bytes=1048576",
        "--log-segment-bytes=65536",
    ]);
    let expected =
        RaftLogConfig { segment_bytes: 65_536, keep_bytes: 1 << 20, keep_entries: Some(100), flush_entries: Some(500) };
    assert_eq!(chosen.raft_log, expected);
    assert!(chosen.deferred_logs.iter().all(|log| log.field.0 != "flag"), "{:?}", chosen.deferred_logs);
    for bad in ["8192", "65537", "2147483648"] {
        assert!(parse_args(&[&format!("--log-segment-bytes={bad}")], &[]).is_err(), "{bad}");
    }
}

#[test]
fn values_parse_as_in_go() {
    assert_eq!(value::number("0x10"), Some(16));
    assert_eq!(value::number("010"), Some(8));
    assert_eq!(value::number("1_000"), Some(1000));
    assert_eq!(value::number("-1"), None);
    assert_eq!(value::number("+1"), None);
    assert_eq!(value::number(""), None);
    assert_eq!(value::signed("-5"), Some(-5));
    assert_eq!(value::signed("-9223372036854775808"), Some(i64::MIN));
    assert_eq!(value::signed("9223372036854775808"), None);
    assert_eq!(value::duration("1h2m3.5s"), Some(Duration::from_millis(3_723_500)));
    assert_eq!(value::duration("300ms"), Some(Duration::from_millis(300)));
    assert_eq!(value::duration("1.5us"), Some(Duration::from_nanos(1500)));
    assert_eq!(value::duration("2µs"), Some(Duration::from_micros(2)));
    assert_eq!(value::duration("0"), Some(Duration::ZERO));
    for bad in
        ["", "5", "s", "-1s", "1x", "1.2.3s", ".s", "1s2", "99999999999h", "99999999999999999999999999999999999999999h"]
    {
        assert_eq!(value::duration(bad), None, "{bad:?}");
    }
}

#[test]
fn help_and_completions_cover_all_flags() {
    let first = help("");
    let narrow = first.replace(&program(), "conclave");
    assert!(first.lines().count() <= 40, "one screen, not {} lines", first.lines().count());
    assert!(narrow.lines().all(|line| line.chars().count() <= 110), "{first}");
    let all = help("all");
    let joined: Vec<&str> = all.split_whitespace().collect();
    let joined = joined.join(" ");
    assert!(all.starts_with(&first));
    for flag in FLAGS {
        assert!(all.contains(&format!("\n  --{} ", flag.name)), "{}", flag.name);
        if let Support::NoEffect(reason) = flag.support {
            assert!(joined.contains(reason), "{reason}");
        }
    }
    assert!(help("raft").contains("--raft-read-timeout") && !help("raft").contains("--cors"));
    assert!(help("LOGGING").contains("--log-level") && help("--log-level").contains("info"));
    assert!(help("xyzzy").starts_with("No flag matches"));
    let lines = version("3.7.5");
    let lines: Vec<&str> = lines.lines().collect();
    assert_eq!(lines[0], "etcd Version: 3.7.5");
    assert!(lines[1].starts_with("Git SHA: ") && lines[2].starts_with("Go Version: "));
    assert!(lines[3].starts_with("Go OS/Arch: linux/"));
    for shell in ["bash", "zsh", "fish"] {
        let script = completion(shell, [clap::Command::new("beside")]).unwrap();
        assert!(FLAGS.iter().all(|flag| script.contains(flag.name)) && script.contains("beside"), "{shell}");
    }
    assert_eq!(completion("tcsh", []), None);
    assert!(FLAGS.iter().all(|flag| flag.kind != Kind::Bool || value::boolean(flag.default).is_some()));
}

#[test]
fn discovery_flags_are_validated() {
    assert_eq!(config(&[]).discovery, None);
    let srv = config(&["--discovery-srv=example.com", "--discovery-srv-name=x"]).discovery;
    let domain = SrvDomain { domain: "example.com".to_owned(), service: "x".to_owned() };
    assert_eq!(srv, Some(Discovery::Srv(domain)));
    let registry = ["--discovery-token=t", "--discovery-endpoints=a:1, b:2", "--discovery-user=u:p"];
    let Some(Discovery::Registry(registry)) = config(&registry).discovery else { panic!("a registry") };
    assert!(!registry.tls.by_default);
    assert_eq!(
        (registry.endpoints, registry.user, registry.password),
        (vec!["a:1".into(), "b:2".into()], "u".into(), "p".into())
    );
    let contains = |arguments: &[&str], text: &str| {
        let (rejected, _) = rejection(arguments);
        assert!(rejected.contains(text), "{arguments:?}: {rejected}");
    };
    contains(
        &["--discovery-srv=x", "--initial-cluster=a=http://b:1"],
        "multiple discovery or bootstrap flags are set. Choose one of",
    );
    contains(&["--discovery-token=t", "--discovery-endpoints=a:1,"], "must not contain empty endpoints");
    contains(
        &["--discovery-token=t", "--discovery-endpoints=a:1", "--discovery-key=k"],
        "must both be present[key: k,",
    );
}

#[test]
fn public_listeners_without_tls_are_flagged() {
    let about = |flags: &[&str]| {
        let config = config(&[&["--name=a", "--advertise-client-urls=http://a:1"], flags].concat());
        warnings(&config).iter().map(|about| (*about).to_owned()).collect::<Vec<_>>()
    };
    assert!(about(&["--listen-client-urls=http://127.0.0.1:1,http://[::1]:1,http://localhost:2"]).is_empty());
    assert_eq!(about(&["--listen-client-urls=http://0.0.0.0:1"]), ["http://0.0.0.0:1"]);
    assert_eq!(about(&["--listen-metrics-urls=http://10.0.0.1:1"]), ["http://10.0.0.1:1"]);
    let rejected = |flags: &[&str], text: &str| {
        let (rejected, _) =
            rejection(&[&["--secure-by-default", "--advertise-client-urls=http://a:1"], flags].concat());
        assert!(rejected.contains(text), "{flags:?}: {rejected}");
    };
    rejected(&["--listen-client-urls=http://0.0.0.0:1"], "use https and give --cert-file and --key-file");
    rejected(&["--listen-peer-urls=http://10.0.0.1:1"], "give --peer-cert-file and --peer-key-file");
    let peers = ["--listen-peer-urls=https://10.0.0.1:1", "--peer-cert-file=a", "--peer-key-file=b"];
    rejected(&peers, "give --peer-client-cert-auth and --peer-trusted-ca-file");
    let secure = config(&[&["--secure-by-default", "--peer-trusted-ca-file=c"], &peers[..]].concat());
    assert!(secure.tls.peer.requires_client_cert() && !secure.tls.client.requires_client_cert());
}

#[test]
fn peers_default_to_tls_1_3() {
    let versions = |flags: &[&str]| {
        let tls = config(flags).tls;
        (tls.client.versions, tls.peer.versions)
    };
    assert_eq!(versions(&[]), (TlsVersions::Both, TlsVersions::Only13));
    assert_eq!(versions(&["--tls-max-version=TLS1.2"]), (TlsVersions::Only12, TlsVersions::Only12));
}

#[test]
fn conflicting_tls_flags_are_rejected() {
    let contains = |flags: &[&str], text: &str| {
        let (rejected, _) = rejection(flags);
        assert!(rejected.contains(text), "{flags:?}: {rejected}");
    };
    contains(&["--client-cert-allowed-cn=a", "--client-cert-optional"], "bypass the allowed certificate names");
    contains(&["--client-cert-allowed-cn=a", "--client-cert-allowed-hostname=b"], "mutually exclusive");
    contains(&["--peer-cert-allowed-cn=a", "--peer-cert-allowed-hostname=b"], "mutually exclusive");
    contains(&["--peer-auto-tls", "--peer-client-cert-auth"], "generates self-signed certificates");
    contains(&["--listen-metrics-urls=https://127.0.0.1:1"], "must be provided for metrics secure url");
    let provided = config(&["--name=a", "--auto-tls", "--cert-file=a", "--key-file=b"]);
    assert!(!provided.tls.client.auto);
    let ignored = ["--auto-tls", "http://localhost:2379"];
    assert_eq!(warnings(&provided), ignored, "no certificate is generated if one is given or the URL is http");
}
