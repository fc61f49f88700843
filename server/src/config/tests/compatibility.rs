//! Inputs that etcd 3.4 to 3.7 accept must have the same meaning as their plain equivalent.

use conclave_net::initial_cluster::same_urls;

use crate::config::{Config, Invocation, file, read};

/// Parses flags and `ETCD_` variables, separated by spaces.
fn config(line: &str) -> Config {
    let (variables, flags): (Vec<_>, Vec<_>) = line.split_whitespace().partition(|word| word.starts_with("ETCD_"));
    let variables =
        variables.iter().filter_map(|word| word.split_once('=')).map(|(name, value)| (name.into(), value.into()));
    match read(flags.into_iter().map(str::to_owned), variables) {
        Ok(Invocation::Serve(config)) => *config,
        other => panic!("{line}: {other:?}"),
    }
}

fn from_file(content: &[u8]) -> Config {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, content).unwrap();
    config(&format!("--config-file={}", file.path().display()))
}

fn meaning(config: Config) -> String {
    format!("{:?}", Config { deferred_logs: Vec::new(), ..config })
}

#[test]
fn old_flags_and_special_values_keep_their_meaning() {
    for (provided, plain) in [
        ("--experimental-max-learners 3", "--max-learners=3"),
        ("--max-learners=2 --experimental-max-learners=3", "--max-learners=2"),
        ("ETCD_MAX_LEARNERS=2 --experimental-max-learners=3", "--max-learners=2"),
        ("ETCD_EXPERIMENTAL_CORRUPT_CHECK_TIME=1h ETCD_DEBUG=maybe", "--corrupt-check-time=1h"),
        (
            "--experimental-initial-corrupt-check --feature-gates=CompactHashCheck=true",
            "--feature-gates=InitialCorruptCheck=true,CompactHashCheck=true",
        ),
        (
            "--experimental-enable-lease-checkpoint-persist --experimental-enable-lease-checkpoint",
            "--feature-gates=LeaseCheckpoint=true,LeaseCheckpointPersist=true",
        ),
        ("--debug --log-output stdout", "--log-level=debug --log-outputs=stdout"),
        ("--enable-v2 --proxy off --logger=capnslog --v2-deprecation=not-yet --discovery-fallback=proxy", ""),
        ("ETCD_LOG_LEVEL=WARNING", "--log-level=warn"),
        ("--auto-compaction-retention= --auto-compaction-mode= --tls-min-version= --auth-token= --log-level=", ""),
        ("--max-concurrent-streams=0 --snapshot-count=0 --watch-progress-notify-interval=0s", ""),
        ("--grpc-keepalive-interval=-1s", "--grpc-keepalive-interval=0"),
        ("--auth-token=jwt,unknown=1", "--auth-token=jwt"),
        ("--initial-cluster=,default=HTTP://localhost:2380,", ""),
        ("--max-request-bytes=2147483648", "--max-request-bytes=536870912"),
        ("--max-txn-ops=10000", "--max-txn-ops=10000 --max-txn-all-ops=30000"),
    ] {
        assert_eq!(meaning(config(provided)), meaning(config(plain)), "{provided}");
    }
    assert_eq!(config("--max-txn-ops=10000 --max-txn-all-ops=5").limits.txn_all_ops, 5);
    assert_eq!(config("--enable-v2").deferred_logs.len(), 1);
}

#[test]
fn old_flags_that_would_create_a_wrong_cluster_are_rejected() {
    assert!(read(["--proxy=on".to_owned()], []).unwrap_err().text.contains("grpc-proxy"));
    assert!(
        config("--discovery=http://127.0.0.1:1/x").initial_cluster.unwrap_err().to_string().contains("v2 discovery")
    );
}

#[test]
fn file_forms_keep_their_meaning() {
    for (text, plain) in [
        ("quota-backend-bytes: 8.589934592e+09\n", "--quota-backend-bytes=8589934592"),
        (
            "grpc-keepalive-timeout: 3e10\ncorrupt-check-time: 5m\n",
            "--grpc-keepalive-timeout=30s --corrupt-check-time=5m",
        ),
        ("'name': &n \"a\"\ndata-dir: *n\npre-vote: 'false'\n", "--name=a --data-dir=a --pre-vote=false"),
        (
            "x: &tls\n    cert-file: a\n    key-file: b\npeer-transport-security:\n <<: *tls\n key-file: c\n",
            "--peer-cert-file=a --peer-key-file=c",
        ),
        (
            "experimental-initial-corrupt-check: true\nexperimental-watch-progress-notify-interval: 5000000000\n",
            "--feature-gates=InitialCorruptCheck=true --watch-progress-notify-interval=5s",
        ),
        ("mine: [{a: [b]}]\ncert-file: x\nexperimental-max-learners: many\n", ""),
        ("{\n\t\"name\":\t\"a\"\n}\n", "--name=a"),
    ] {
        let windows = format!("\u{feff}{}", text.replace('\n', "\r\n"));
        let utf16: Vec<_> = windows.encode_utf16().flat_map(u16::to_le_bytes).collect();
        for content in [text.as_bytes(), windows.as_bytes(), &utf16] {
            assert_eq!(meaning(from_file(content)), meaning(config(plain)), "{text}");
        }
    }
}

#[test]
fn unknown_keys_give_a_warning_with_a_hint() {
    let messages = from_file(b"max-txn-op: 1\ncert-file: x").deferred_logs;
    assert_eq!(messages[0].message, "ignoring the key in line 1 (did you mean \"max-txn-ops\"?)");
    assert!(messages[1].warning && messages[1].message.contains("client-transport-security.cert-file"));
}

#[test]
fn alias_expansion_is_bounded() {
    let levels: Vec<_> = (1..30).map(|n| format!("k{n}: &k{n} {{a: *k{0}, b: *k{0}}}", n - 1)).collect();
    assert!(file::parse_text(&format!("k0: &k0 x\n{}", levels.join("\n"))).unwrap_err().contains("too large"));
}

#[test]
fn urls_are_compared_by_address() {
    let same = |left: &str, right: &str| same_urls(&[left.to_owned()], &[right.to_owned()]).unwrap();
    assert!(same("http://LOCALHOST:1", "http://127.0.0.1:1") && same("http://[0::1]:1", "HTTP://[::1]:1"));
    for other in ["http://127.0.0.2:1", "http://127.0.0.1:2", "https://127.0.0.1:1", "unix://127.0.0.1:1"] {
        assert!(!same("http://127.0.0.1:1", other), "{other}");
    }
}
