//! The value of a key that defines a health check.

use std::time::Duration;

use serde::Deserialize;

use super::{Guard, InvalidCheck, Outcome, Probe, ProbeOptions, Tls};
use crate::Options;

/// A probe definition, stored as JSON in the check's key.
#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
pub struct Definition {
    #[serde(flatten)]
    kind: ProbeKind,
    #[serde(default = "one_second_ms")]
    every_ms: u64,
    #[serde(default = "one_second_ms")]
    timeout_ms: u64,
}

#[derive(Clone, Debug, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
enum ProbeKind {
    /// A URL that must respond with a 2xx status.
    Http(String),
    /// A `host:port` address that must accept a connection.
    Tcp(String),
    /// An address whose `grpc.health.v1.Health` service must report `SERVING`.
    Grpc(String),
}

fn one_second_ms() -> u64 {
    1_000
}

const TIMES_MS: std::ops::RangeInclusive<u64> = 100..=3_600_000;

impl Definition {
    /// # Errors
    /// Fails if the definition is invalid.
    pub fn parse(json: &[u8]) -> Result<Self, InvalidCheck> {
        let definition: Self = serde_json::from_slice(json)?;
        if !TIMES_MS.contains(&definition.every_ms) || !TIMES_MS.contains(&definition.timeout_ms) {
            return Err(InvalidCheck::TimeOutOfRange);
        }
        definition.probe().address()?;
        Ok(definition)
    }

    /// The longest time from one result to the next, unless this process is paused. The timeout counts twice, because
    /// the other voters may repeat a probe that got no answer.
    pub fn max_round_time(&self) -> Duration {
        Duration::from_millis(self.every_ms + 2 * self.timeout_ms)
    }

    pub fn interval(&self) -> Duration {
        Duration::from_millis(self.every_ms)
    }

    pub fn time_limit(&self) -> Duration {
        Duration::from_millis(self.timeout_ms)
    }

    /// Returns the address or URL, without a URL's user, password and query, which may be secret.
    pub(crate) fn target(&self) -> String {
        let (ProbeKind::Http(target) | ProbeKind::Tcp(target) | ProbeKind::Grpc(target)) = &self.kind;
        let (scheme, rest) = target.split_at(target.find("://").map_or(0, |at| at + "://".len()));
        let rest = rest.split(['?', '#']).next().unwrap_or_default();
        let (authority, path) = rest.split_at(rest.find('/').unwrap_or(rest.len()));
        [scheme, authority.rsplit('@').next().unwrap_or_default(), path].concat()
    }

    /// Runs the probe once.
    pub async fn check(&self, options: &Options) -> Outcome {
        // `Guard::listed` has no special rules for loopback addresses or the cluster's own ports. Redirects are
        // disabled so that the target cannot send the probe there.
        let probe_options = ProbeOptions { disable_redirects: true, ..ProbeOptions::default() };
        self.probe().run(&probe_options, &Guard::listed(options), self.time_limit()).await
    }

    fn probe(&self) -> Probe {
        match self.kind.clone() {
            ProbeKind::Http(url) => {
                Probe::Http { url: url.into(), head: false, headers: Box::default(), tls: Tls::Verify }
            }
            ProbeKind::Tcp(address) => Probe::Tcp { address: address.into() },
            ProbeKind::Grpc(target) => Probe::Grpc { target: target.into(), tls: None },
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_definitions_are_validated() {
        let probe = |json: &str| Definition::parse(json.as_bytes()).map_err(|error| error.to_string());
        let default = Definition { kind: ProbeKind::Tcp("a:1".into()), every_ms: 1_000, timeout_ms: 1_000 };
        assert_eq!(probe(r#"{"tcp":"a:1"}"#), Ok(default.clone()));
        assert_eq!(
            probe(r#"{"every_ms":200,"grpc":"a:1"}"#),
            Ok(Definition { kind: ProbeKind::Grpc("a:1".into()), every_ms: 200, ..default })
        );
        assert!(probe(r#"{"http":"http://[::1]:80/health?x=1"}"#).is_ok());
        for wrong in [
            "",
            "{}",
            r#"{"tcp":"a:1","every_ms":1}"#,
            r#"{"tcp":"a:1","timeout_ms":0}"#,
            r#"{"http":"ftp://a/"}"#,
            r#"{"http":"a:80"}"#,
            "{\"http\":\"http://a/ HTTP/1.1\\r\\nhost: b\"}",
            r#"{"script":"/bin/true"}"#,
        ] {
            assert!(probe(wrong).is_err(), "{wrong}");
        }
    }
}
