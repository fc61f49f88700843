//! `service register` recognizes a crash loop by the text of its predecessor's last report, also across an upgrade.

use anyhow::{Result, ensure};

use super::versions::{NEW, OLD, Versions};

#[tokio::test]
async fn each_version_recognizes_the_others_crash_loop() -> Result<()> {
    let versions = Versions::start()?;
    for (first, second) in [(OLD, NEW), (NEW, OLD)] {
        let register = format!("service register web{first} 127.0.0.1:1 --start-period=1h");
        ensure!(versions.ctl(first, &format!("{register} -- false")).await.is_err());

        // This program never listens. It ends once its own command has reported that.
        let health = format!(r#""$0" --endpoints={} service health web{first}"#, versions.server.url());
        let program = format!(r#"for _ in $(seq 100); do {health} | grep "does not serve" && break; sleep 0.3; done"#);
        let report = versions.ctl(second, &format!(r#"{register} -- sh -c '{program}' "$0""#)).await?;
        ensure!(report.contains("program critical"), "{report}");
    }
    Ok(())
}
