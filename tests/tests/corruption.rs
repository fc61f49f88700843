//! A few damages of each kind of file in each `make test`; `make rot` tries thousands (`conclave_tests::rot`).

use anyhow::{Result, ensure};
use conclave_tests::rot::{Fate, Report};

async fn no_answer_is_wrong(seed: u64) -> Result<()> {
    let mut report = Report::default();
    report.round(seed, 40).await?;
    ensure!(report.violations.is_empty(), "{report}");
    for kind in [".seg", ".sst", "identity", "known-peers", "backup"] {
        let [refused, stopped] = [Fate::Refused, Fate::Stopped].map(|fate| report.fates[kind][fate as usize]);
        ensure!(refused + stopped > 0, "no damage of {kind} was noticed\n{report}");
    }
    Ok(())
}

#[tokio::test]
async fn a_member_whose_log_is_the_only_copy() -> Result<()> {
    no_answer_is_wrong(1).await
}

#[tokio::test]
async fn a_member_that_flushed_its_state() -> Result<()> {
    no_answer_is_wrong(2).await
}
