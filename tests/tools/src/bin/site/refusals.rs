//! Checks that no member has refused a session. Applications retry, so their journals need not show that.

use anyhow::{Context, Result, ensure};
use conclave_tests::cluster::{Cluster, eventually};

const REFUSED: &str = "conclave_sessions_refused_total";

/// Checks the running members.
pub(crate) async fn check(cluster: &Cluster) -> Result<()> {
    // A member with a program of its own runs an earlier release, which lacks the metric.
    let current = cluster.members.iter().enumerate().filter(|(_, member)| member.program.is_none());
    for (n, member) in current.filter(|(_, member)| member.server.is_some()) {
        check_page(&metrics(cluster, n).await?).with_context(|| member.name.clone())?;
    }
    Ok(())
}

/// Checks a member whose count is about to be reset. In an upgrade, it still runs the earlier release.
pub(crate) async fn check_before_restart(cluster: &Cluster, n: usize) -> Result<()> {
    let page = metrics(cluster, n).await?;
    if page.contains(REFUSED) {
        check_page(&page).with_context(|| cluster.members[n].name.clone())?;
    }
    Ok(())
}

async fn metrics(cluster: &Cluster, n: usize) -> Result<String> {
    eventually("metrics", async || {
        let (status, page) = cluster.http_get(n, "/metrics")?;
        ensure!(status == 200, "{page}");
        Ok(page)
    })
    .await
}

fn check_page(page: &str) -> Result<()> {
    let count = page.lines().find_map(|line| line.strip_prefix(REFUSED)).with_context(|| format!("no {REFUSED}"))?;
    let count: u64 = count.trim().parse()?;
    ensure!(count == 0, "the member refused {count} sessions");
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_count_of_zero_passes() {
        let page = |count: u64| format!("# TYPE {REFUSED} counter\n{REFUSED} {count}\n");
        assert!(check_page(&page(0)).is_ok());
        assert!(check_page(&page(1)).is_err());
        assert!(check_page("").is_err());
    }
}
