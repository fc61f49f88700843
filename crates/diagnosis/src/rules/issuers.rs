//! Rules about the keys with which members verify the tokens of OpenID Connect issuers.

use super::{
    super::{ClusterReport, Finding, Page, Severity, name},
    finding,
};

/// Returns each member whose metrics were collected, with its display name.
fn pages(report: &ClusterReport) -> impl Iterator<Item = (String, &Page)> {
    report.members.iter().filter_map(|member| Some((name(&member.member), member.page.as_ref()?)))
}

/// Reports the sources from which a member has no keys, or only old ones.
pub(super) fn failing_sources(report: &ClusterReport) -> Vec<Finding> {
    const REMEDY: &str = "find the cause in its log, under \"cannot refresh token keys\"; the member keeps trying";

    let mut findings = Vec::new();
    for (member_name, page) in pages(report) {
        for (source, _) in page.by("conclave_oidc_refresh_failing", "source").filter(|(_, failing)| *failing > 0.0) {
            let has_keys = page.sum("conclave_oidc_keys", &[("source", source)]).is_some_and(|keys| keys > 0.0);
            findings.push(if has_keys {
                finding(
                    "token-keys-stale",
                    Severity::Warning,
                    format!("{member_name} cannot refresh the token keys from {source}"),
                    "it refuses the tokens of the issuer's next key, and keeps accepting a withdrawn key",
                    REMEDY,
                )
            } else {
                finding(
                    "token-keys-missing",
                    Severity::Error,
                    format!("{member_name} has no token keys from {source}"),
                    "it refuses every token of that issuer",
                    REMEDY,
                )
            });
        }
    }
    findings
}

/// Reports the keys that a member ignores because another source has their issuer's name.
pub(super) fn ignored_keys(report: &ClusterReport) -> Vec<Finding> {
    const METRIC: &str = "conclave_oidc_ignored_keys";

    let mut findings = Vec::new();
    for (member_name, page) in pages(report) {
        let series = page.by(METRIC, "source").zip(page.by(METRIC, "issuer"));
        for ((source, _), (issuer, _)) in series.filter(|((_, count), _)| *count > 0.0) {
            findings.push(finding(
                "token-keys-ignored",
                Severity::Warning,
                format!(
                    "{member_name} ignores token keys from {source}, because another source also has the issuer \
                     name {issuer}, or has not answered yet"
                ),
                "it refuses the tokens that these keys have signed",
                "if they are two issuers, add name=NAME to the source of the newer one and bind its subjects with --issuer=NAME; \
                 otherwise give both sources the same keys (docs/operations/issuers.md)",
            ));
        }
    }
    findings
}
