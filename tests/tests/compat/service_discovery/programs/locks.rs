//! Programs that hold a lock while they work.

use std::fs;

use anyhow::{Result, ensure};
use conclave_tests::{
    drop_in::{Started, file_with, retry_until_ok},
    process::{run_async, succeed},
};
use serde_json::json;

use super::Site;

/// Returns a shell command that logs its start, and runs until the test removes the file `name`.
fn work(site: &Site, name: &str) -> Result<String> {
    fs::write(site.path(name), "")?;
    Ok(format!("printf +{name} >>work; while [ -e {name} ]; do sleep 0.1; done; printf /{name} >>work"))
}

#[tokio::test]
#[ignore = "long: downloads Consul"]
async fn consul_lock_admits_no_more_programs_than_its_limit() -> Result<()> {
    let mut site = Site::start()?;
    let log = site.path("work");
    for (holders, expected) in [(&["a"][..], "+a/a+waiter"), (&["a", "b"][..], "+a+b/a+waiter")] {
        let limit = holders.len();
        let start = |name: &str| {
            let mut command = site.command("consul")?;
            command.args(["lock", "-verbose", &format!("-n={limit}"), &format!("jobs/{limit}"), &work(&site, name)?]);
            Started::new(command)
        };
        fs::write(&log, "")?;
        let mut programs = Vec::new();
        for name in holders {
            programs.push(start(name)?);
            file_with(&log, &format!("+{name}"))?;
        }
        programs.push(start("waiter")?);
        await_sessions(&site, limit + 1)?;

        site.kill_leader().await?;
        site.ports.wait_until_writable()?;
        fs::remove_file(site.path("a"))?;
        let found = file_with(&log, "+waiter");
        for program in &mut programs {
            program.stop()?;
            println!("{}", program.log());
        }
        assert_eq!(found?, expected);
        await_sessions(&site, 0)?;
    }
    Ok(())
}

fn await_sessions(site: &Site, count: usize) -> Result<()> {
    retry_until_ok(|| {
        let sessions = site.ports.get("session/list")?;
        ensure!(sessions.as_array().map(Vec::len) == Some(count), "{sessions}");
        Ok(())
    })
}

#[tokio::test]
#[ignore = "long: downloads Terraform"]
async fn terraform_locks_and_stores_its_state() -> Result<()> {
    let mut site = Site::start()?;
    let terraform = |site: &Site, line: &str| {
        let mut command = site.command("terraform")?;
        command.args(line.split(' '));
        anyhow::Ok(command)
    };
    let config = json!({
        "terraform": { "backend": { "consul": { "path": "state" } } },
        "resource": { "terraform_data": { "slow": { "provisioner": { "local-exec": { "command": work(&site, "apply")? } } } } },
        "output": { "text": { "value": "${file(\"text\")}", "sensitive": true } },
    });
    fs::write(site.path("main.tf.json"), config.to_string())?;
    fs::write(site.path("text"), "small")?;
    succeed(terraform(&site, "init")?).await?;

    let mut apply = Started::new(terraform(&site, "apply -auto-approve")?)?;
    file_with(&site.path("work"), "+apply")?;
    let session = site.holder("state/.lock")?;
    site.kill_leader().await?;
    assert_eq!(site.holder("state/.lock")?, session);
    let refused = run_async(terraform(&site, "plan")?).await?;
    assert!(refused.stderr.contains("OperationTypeApply"), "{refused:?}");
    fs::remove_file(site.path("apply"))?;
    apply.until("Apply complete")?;
    assert_eq!(succeed(terraform(&site, "output -raw text")?).await?, "small");

    // Terraform splits a state that exceeds the limit for one value.
    let large = "x".repeat(700_000);
    fs::write(site.path("text"), &large)?;
    succeed(terraform(&site, "apply -auto-approve -lock-timeout=20s")?).await?;
    ensure!(succeed(terraform(&site, "output -raw text")?).await? == large, "the large state differs");
    Ok(())
}
