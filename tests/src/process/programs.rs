//! Finds or builds the programs that tests run.

use std::{
    path::{Path, PathBuf},
    process::{Command, Stdio},
    sync::OnceLock,
};

use anyhow::{Context, Result, bail};

/// The repository's root.
#[must_use]
pub fn root() -> &'static Path {
    Path::new(env!("CARGO_MANIFEST_DIR")).parent().expect("the crate is inside the workspace root")
}

/// Returns the directory of `etcd`, `etcdctl` and `etcdutl`.
///
/// # Errors
/// Fails if they are not installed. Tests must not pass without their oracle.
pub fn peers() -> Result<PathBuf> {
    static PEERS: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let built = PEERS.get_or_init(|| installed("scripts/peers.sh", &[]).map_err(|e| format!("{e:#}")));
    built.clone().map_err(anyhow::Error::msg)
}

/// A control plane version.
#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum Kubernetes {
    /// The version of the lab. It needs no build, but checks its caches only every five minutes.
    #[value(skip)]
    V34,
    /// Lists with `Range`.
    #[value(name = "1.36")]
    V36,
    /// Lists with `RangeStream`.
    #[value(name = "1.37")]
    V37,
}

/// Returns the directory of the Kubernetes binaries, built once into the user's cache.
///
/// # Errors
/// Fails if the build fails.
pub fn kubernetes(version: Kubernetes) -> Result<PathBuf> {
    static BUILT: [OnceLock<Result<PathBuf, String>>; 3] = [const { OnceLock::new() }; 3];
    let (built, module): (_, &[_]) = match version {
        Kubernetes::V34 => (&BUILT[0], &["lab"]),
        Kubernetes::V36 => (&BUILT[1], &[]),
        Kubernetes::V37 => (&BUILT[2], &["control-plane"]),
    };
    let built = built.get_or_init(|| script("scripts/kubernetes.sh", module).map_err(|e| format!("{e:#}")));
    built.clone().map_err(anyhow::Error::msg)
}

/// Returns the directory of the object stores for backup tests, installed once into the user's cache.
///
/// # Errors
/// Fails if the build fails.
pub fn stores() -> Result<PathBuf> {
    static STORES: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let built = STORES.get_or_init(|| script("scripts/stores.sh", &[]).map_err(|e| format!("{e:#}")));
    built.clone().map_err(anyhow::Error::msg)
}

/// Returns `CONCLAVE_BIN`, or builds `conclave` from this tree so that tests never run a stale binary.
pub(super) fn conclave() -> Result<PathBuf> {
    static BUILT: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let built = BUILT.get_or_init(|| build_conclave().map_err(|e| format!("{e:#}")));
    built.clone().map_err(anyhow::Error::msg)
}

fn build_conclave() -> Result<PathBuf> {
    if let Some(given) = std::env::var_os("CONCLAVE_BIN") {
        return Ok(PathBuf::from(given));
    }
    build("conclave")
}

/// The `conclavectl` executable: `CONCLAVECTL_BIN`, or what cargo builds from this tree.
///
/// # Errors
/// If it cannot be built.
pub fn conclavectl() -> Result<PathBuf> {
    static BUILT: OnceLock<Result<PathBuf, String>> = OnceLock::new();
    let built = BUILT.get_or_init(|| match std::env::var_os("CONCLAVECTL_BIN") {
        Some(given) => Ok(PathBuf::from(given)),
        None => build("conclavectl").map_err(|e| format!("{e:#}")),
    });
    built.clone().map_err(anyhow::Error::msg)
}

/// Returns a cargo command in the repository root.
///
/// Removes inherited package variables. The build script of `ring` tracks them, so they would rebuild it and its
/// dependents, both now and on the next manual build.
#[must_use]
pub fn cargo() -> Command {
    let mut command = Command::new(std::env::var_os("CARGO").unwrap_or_else(|| "cargo".into()));
    command.current_dir(root());
    let of_package = |name: &str| name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_");
    std::env::vars_os().filter(|(name, _)| name.to_str().is_some_and(of_package)).for_each(|(name, _)| {
        command.env_remove(name);
    });
    command
}

/// Builds with the same package selection as the scripts. Another selection would change features and rebuild
/// everything.
fn build(program: &str) -> Result<PathBuf> {
    let mut command = cargo();
    command.args(["build", "--quiet", "--bin", program]);
    let profile = if cfg!(debug_assertions) { "debug" } else { "release" };
    if profile == "release" {
        command.args(["--release", "-p", "conclave-server", "-p", "conclavectl", "-p", "conclave-operator"]);
    } else {
        command.arg("--workspace");
    }
    let status = command.status().context("running cargo")?;
    if !status.success() {
        bail!("{program} does not build ({status})");
    }
    let target = std::env::var_os("CARGO_TARGET_DIR").map_or_else(|| root().join("target"), |dir| root().join(dir));
    Ok(target.join(profile).join(program))
}

/// Runs a script of the repository, and returns the path that it prints.
///
/// # Errors
/// Fails if the script does.
pub fn script(path: &str, arguments: &[&str]) -> Result<PathBuf> {
    printed_path(Command::new(root().join(path)).args(arguments), path)
}

/// Asks an installer for the path of what `make setup` has installed. Nothing is downloaded or built.
///
/// # Errors
/// Fails if the program is missing or out of date.
pub fn installed(installer: &str, arguments: &[&str]) -> Result<PathBuf> {
    let mut command = Command::new(root().join(installer));
    printed_path(command.args(arguments).env("CONCLAVE_FIND_ONLY", "1"), installer).context("run `make setup` first")
}

fn printed_path(command: &mut Command, path: &str) -> Result<PathBuf> {
    let output = command.stderr(Stdio::inherit()).output().with_context(|| path.to_owned())?;
    if !output.status.success() {
        bail!("{path} failed ({})", output.status);
    }
    Ok(PathBuf::from(String::from_utf8(output.stdout)?.trim()))
}
