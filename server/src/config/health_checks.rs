//! The addresses that the leader may probe with health checks.

use conclave_registry::probe::Targets;

use super::Values;

pub(super) fn check(values: &Values<'_>) -> Result<Vec<Targets>, String> {
    let parse = |text: &str| text.trim().parse().map_err(|reason| format!("--health-checks-targets: {reason}"));
    values.text("health-checks-targets").split(',').filter(|text| !text.is_empty()).map(parse).collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::config::{Invocation, read};

    fn checks(targets: &str) -> Result<Vec<Targets>, String> {
        match read([format!("--health-checks-targets={targets}")], []) {
            Ok(Invocation::Serve(config)) => Ok(config.health_checks),
            Ok(other) => panic!("{other:?}"),
            Err(error) => Err(error.text),
        }
    }

    #[test]
    fn target_allowlist_matches_addresses() {
        assert_eq!(checks("").expect("the default"), []);
        let allowed = |targets: &str, address: &str| {
            let targets = checks(targets).expect("it can be read");
            targets.iter().any(|one| one.allow(address.parse().expect("an address")))
        };
        assert!(allowed("10.0.0.0/8", "10.255.0.1:1") && !allowed("10.0.0.0/8", "11.0.0.1:1"));
        assert!(allowed("10.0.0.0/8:80,::/0:443", "[fd00::1]:443") && !allowed("10.0.0.0/8:80", "10.0.0.1:81"));
        assert!(allowed("0.0.0.0/0", "1.2.3.4:5") && !allowed("0.0.0.0/0", "[::1]:5"));
        assert!(allowed("127.0.0.1/32", "[::ffff:127.0.0.1]:5"), "equivalent forms of an address are treated alike");
        assert!(allowed("fd00::/8", "[fdff::1]:5") && !allowed("fd00::/8", "[fe00::1]:5"));
        for wrong in ["10.0.0.0", "10.0.0.0/33", "a/8", "10.0.0.0/8:99999", "10.0.0.0/8,,x"] {
            assert!(checks(wrong).is_err_and(|reason| reason.contains("ADDRESS/BITS")), "{wrong}");
        }
    }
}
