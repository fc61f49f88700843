//! The Go and Python packages, installed outside the checkout.
//!
//! Tests start in the order of their names. These take minutes, so this module has a name that comes early.

use std::{
    path::{Path, PathBuf},
    process::Command,
    sync::LazyLock,
    time::Duration,
};

use anyhow::{Context, Result, anyhow, ensure};
use conclave_client::Options;
use conclave_tests::{
    cluster::{Cluster, eventually},
    etcdctl::Bare,
    process::{Kind, Process, installed, root},
    release::Release,
};

/// A directory that `scripts/clients.sh build` has filled.
pub(crate) struct Packages(PathBuf);

fn script(action: &str, dir: &Path, argument: Option<&str>) -> Result<()> {
    let status = Command::new(root().join("scripts/clients.sh")).arg(action).arg(dir).args(argument).status()?;
    ensure!(status.success(), "clients.sh {action}: {status}");
    Ok(())
}

impl Packages {
    fn install(dir: &Path, commit: Option<&str>) -> Result<Self> {
        script("build", dir, commit).map(|()| Self(dir.to_owned()))
    }

    /// Returns the build of the checkout's packages.
    pub(crate) fn current() -> Result<&'static Self> {
        static CURRENT: LazyLock<Result<Packages>> =
            LazyLock::new(|| installed("scripts/clients.sh", &["current"]).map(Packages));
        CURRENT.as_ref().map_err(|error| anyhow!("{error:#}"))
    }

    pub(crate) fn program(&self, name: &str) -> Command {
        Command::new(self.0.join(name))
    }

    pub(crate) fn python(&self, file: &str) -> Command {
        let mut command = Command::new("python3");
        command.arg(self.0.join("source/python").join(file)).env("PYTHONPATH", self.0.join("python"));
        command
    }

    async fn test(&self) -> Result<()> {
        let mut python = Command::new("python3");
        python.args(["-m", "unittest", "discover"]).arg(self.0.join("source/python/tests"));
        python.env("PYTHONPATH", self.0.join("python"));
        run_tests(python, &self.0).await
    }
}

/// Runs Python tests, and the Go tests in `build`, on a cluster with authentication.
/// The first endpoint is the dead leader.
async fn run_tests(python: Command, build: &Path) -> Result<()> {
    let mut cluster = Cluster::unproxied(Kind::Conclave, 3, vec!["--bcrypt-cost=4".to_owned()])?;
    let leader = cluster.leader().await?;
    let mut urls = cluster.urls();
    urls.rotate_left(leader);
    let ctl = Bare::conclavectl(cluster.members[leader].client)?;
    ensure!(ctl.run(&["user", "add", "root:secret"], "")?.success && ctl.run(&["auth", "enable"], "")?.success);
    // A linearizable read makes each member apply `auth enable`, which the tests of wrong passwords depend on.
    for url in &urls {
        let options = Options::new([url]).user("root", "secret");
        eventually("a read as root", async || Ok(options.clone().connect().await?.get("k").await?)).await?;
    }
    cluster.kill(leader)?;

    for mut tests in [python, Command::new(build.join("go-tests"))] {
        tests.env("CONCLAVE_ENDPOINTS", urls.join(",")).current_dir(build.join("source/go"));
        let status = Process::spawn(&mut tests)?.wait_within(Duration::from_secs(300))?;
        ensure!(status.success(), "{tests:?}: {status}");
    }
    Ok(())
}

#[tokio::test]
async fn the_packages_pass_their_tests() -> Result<()> {
    Packages::current()?.test().await
}

#[test]
fn the_testing_guides_go_and_python_tests_pass() -> Result<()> {
    script("testing", &Packages::current()?.0, Kind::Conclave.program()?.to_str())
}

#[test]
fn the_testing_guide_shows_the_rust_test_that_runs() -> Result<()> {
    let page = std::fs::read_to_string(root().join("docs/clients/testing.md"))?;
    let (_comment, code) = include_str!("testing_guide.rs").split_once("\n\n").context("the test is empty")?;
    let shown = code.replace("conclave_tests::process::Kind::Conclave.program()?", "\"conclave\"");
    ensure!(page.contains(&format!("```rust\n{shown}```")), "docs/clients/testing.md differs from testing_guide.rs");
    Ok(())
}

#[tokio::test]
#[ignore = "long: builds the packages of the previous release"]
async fn the_previous_releases_packages_pass_their_tests() -> Result<()> {
    let dir = tempfile::tempdir()?;
    Packages::install(dir.path(), Some(Release::LATEST.commit()))?.test().await
}

#[tokio::test]
#[ignore = "long: builds Go applications"]
async fn the_guides_examples_run() -> Result<()> {
    let dir = tempfile::tempdir()?;
    Packages::install(dir.path(), None)?;
    let cluster = Cluster::bootstrap(Kind::Conclave, 1, &[]).await?;
    script("examples", dir.path(), Some(&cluster.members[0].client.to_string()))
}
