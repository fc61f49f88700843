//! Fuzz targets for all code that parses untrusted bytes. The `tests/fuzz` package runs them under libFuzzer (`make fuzz`),
//! and the test below replays `tests/fuzz/corpus`.
//!
//! Each target is in its module's `fuzzing.rs`, where it can use private items. It panics if a property fails, and
//! first fixes any checksum that would hide later code paths. Targets are built only for tests and with the `fuzzing`
//! feature, which releases do not enable.

use conclave_net::tls;
use conclave_state::{auth, etcd_file, mvcc, snapshot, state, watch};
use conclave_storage::engine;

use crate::{config, gateway, peer};

type Target = (&'static str, fn(&[u8]));

/// The targets by name, which is also the name of their corpus file.
pub const TARGETS: &[Target] = &[
    ("archive", snapshot::fuzzing::snapshot),
    ("certificates", tls::fuzzing::certificates),
    ("commands", state::fuzzing::commands),
    ("config", config::fuzzing::config),
    ("consul", conclave_consul::fuzzing::request),
    ("dns", conclave_dns::fuzzing::query),
    ("etcd_file", etcd_file::fuzzing::file),
    ("frames", peer::fuzzing::frames),
    ("gateway", gateway::fuzzing::gateway),
    ("http2", conclave_http2::fuzzing::frames),
    ("issued_tokens", conclave_api::fuzzing::issued_tokens),
    ("keys", engine::fuzzing::keys),
    ("log", conclave_replica::log::fuzzing::log),
    ("messages", peer::fuzzing::messages),
    ("registry", conclave_registry::fuzzing::registry),
    ("requests", crate::transport::fuzzing::requests),
    ("rights", auth::fuzzing::permissions),
    ("tokens", conclave_api::fuzzing::tokens),
    ("values", mvcc::fuzzing::values),
    ("watched", watch::fuzzing::watched),
    ("xds", conclave_xds::fuzzing::requests),
    ("zookeeper", conclave_zookeeper::fuzzing::requests),
];

#[cfg(test)]
mod tests {
    #![allow(clippy::unwrap_used, reason = "a test fails by panicking")]

    use std::{collections::BTreeSet, fs, path::Path};

    use base64::{Engine as _, engine::general_purpose::STANDARD};

    use super::TARGETS;

    /// Replays the corpus as a regression test.
    #[test]
    fn the_fuzz_corpus_does_not_panic() {
        let corpus = Path::new(env!("CARGO_MANIFEST_DIR")).join("../tests/fuzz/corpus");
        let mut failed = Vec::new();
        for (name, target) in TARGETS {
            let inputs = fs::read_to_string(corpus.join(name)).unwrap();
            assert!(inputs.lines().count() > 1, "{name} has no inputs");
            for line in inputs.lines() {
                let input = STANDARD.decode(line).unwrap();
                if conclave_storage::engine::error::catch_stop(|| target(&input)).is_none() {
                    failed.push((name, line.to_owned()));
                }
            }
        }
        assert!(failed.is_empty(), "{failed:#?}");
        let files = fs::read_dir(&corpus).unwrap().map(|file| file.unwrap().file_name().into_string().unwrap());
        assert_eq!(files.collect::<BTreeSet<_>>(), TARGETS.iter().map(|(name, _)| (*name).to_owned()).collect());
    }
}
