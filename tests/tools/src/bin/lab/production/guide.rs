//! Runs the commands of `docs/kubernetes/examples.md` as they are written.

use std::{fs, process::Command, time::Instant};

use anyhow::{Context, Result, ensure};
use conclave_tests::process::root;

use super::release::CONCLAVE_IMAGE;
use crate::test_cluster::BOUND;

/// Runs the commands under a heading.
///
/// A `kubectl exec` only shows a result, so it is repeated until its output contains `expected`.
pub(super) fn follow(heading: &str, expected: Option<&str>) -> Result<()> {
    let page = fs::read_to_string(root().join("docs/kubernetes/examples.md"))?.replace("\\\n", "");
    let section = page.split("\n## ").find(|section| section.lines().next() == Some(heading));
    let section = section.with_context(|| format!("the guide has no section {heading:?}"))?;

    let started = Instant::now();
    for command in section.lines().filter_map(|line| line.strip_prefix("    ")) {
        match expected {
            Some(expected) if command.starts_with("kubectl exec") => repeat_until(command, expected)?,
            _ => run_in_shell(command).map(drop)?,
        }
    }
    println!("        {heading}: {:.0?}", started.elapsed());
    Ok(())
}

fn repeat_until(command: &str, expected: &str) -> Result<()> {
    let started = Instant::now();
    loop {
        match run_in_shell(command) {
            Ok(output) if output.contains(expected) => return Ok(()),
            last => ensure!(started.elapsed() < BOUND / 3, "{command} still gives {last:?}"),
        }
    }
}

fn run_in_shell(command: &str) -> Result<String> {
    let (repository, _tag) = CONCLAVE_IMAGE.split_once(':').context("the image has no tag")?;
    let output = Command::new("timeout")
        .args([&BOUND.as_secs().to_string(), "bash", "-o", "pipefail", "-c", command])
        .env("REPOSITORY", repository)
        .current_dir(root())
        .output()?;
    ensure!(output.status.success(), "{command}: {}: {}", output.status, String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?)
}
