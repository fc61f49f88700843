//! The report of a failing program outlasts an upgrade, and is readable by the previous release's `conclavectl`.

use std::{fs, process::Command};

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::{Cluster, eventually},
    process::{Kind, Process, conclavectl, free_ports, run_to_end, wait_for_text},
    release::Release,
};

use super::Origin;

#[tokio::test]
async fn a_failing_program_gets_no_traffic_during_an_upgrade() -> Result<()> {
    let mut cluster = Cluster::plan(Kind::Conclave, 1, 0)?;
    Origin::Upgraded.create(&mut cluster).await?;
    let endpoints = format!("--endpoints={}", cluster.members[0].url());
    let old_ctl_prints = async |line: &str, is_expected: fn(&str) -> bool| {
        eventually(line, async || {
            let mut command = Command::new(Release::LATEST.programs()?.join("conclavectl"));
            command.arg(&endpoints).args(line.split(' '));
            let output = run_to_end(command)?;
            ensure!(output.status.success() && is_expected(&output.stdout), "{output:?}");
            Ok(())
        })
        .await
    };

    // The check passes while the file `health` exists.
    let (dir, address) = (tempfile::tempdir()?, free_ports()?.0);
    let (health, log) = (dir.path().join("health"), dir.path().join("log"));
    let line = format!(
        "{endpoints} service register web {address} --check=http://{address}/health --interval=100ms --start-period=0s \
         -- python3 -m http.server --bind {} {}",
        address.ip(),
        address.port()
    );
    let mut command = Command::new(conclavectl()?);
    let _service = Process::spawn(command.args(line.split(' ')).current_dir(&dir).stderr(fs::File::create(&log)?))?;

    wait_for_text(&log, "Waiting for the program to pass", 1).await?;
    fs::write(&health, "")?;
    old_ctl_prints("service list web", |out| out.contains("weight=1")).await?;
    fs::remove_file(&health)?;
    old_ctl_prints("get --prefix web/", str::is_empty).await?;

    Origin::Upgraded.upgrade(&mut cluster).await?;
    old_ctl_prints("service health web", |out| out.contains("program critical: HTTP 404")).await?;
    old_ctl_prints("service list web", str::is_empty).await?;
    fs::write(&health, "")?;
    old_ctl_prints("service list web", |out| out.contains("weight=1")).await
}
