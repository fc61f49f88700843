//! Builds programs from a copy of the workspace in which some files differ.
//!
//! The copy shares compiled dependencies with the workspace, but its programs stay in a directory of their own. Users
//! have `target/debug` on their `PATH`, so a program with planted defects must never appear there.

use std::{
    collections::BTreeMap,
    env, fs,
    path::{Path, PathBuf},
    process::{Command, Stdio},
};

use anyhow::{Context, Result, ensure};
use serde_json::Value;

use crate::process::{cargo, root};

/// The texts of files, by their paths relative to the workspace.
pub type Files = BTreeMap<String, String>;

pub struct WorkspaceCopy {
    /// Holds the copy in `source`, and its programs in `target`.
    dir: PathBuf,
}

impl WorkspaceCopy {
    /// Writes the copy called `name`, with `files` added or replaced. Files that an earlier run wrote stay untouched if
    /// they are still the same, so that Cargo does not compile them again.
    pub fn write(name: &str, mut files: Files) -> Result<Self> {
        let copy = Self { dir: target_dir().join(name) };

        // With the workspace's version, the copy's compiled crates would overwrite the workspace's.
        let version = env!("CARGO_PKG_VERSION");
        let manifest = fs::read_to_string(root().join("Cargo.toml"))?;
        files.insert("Cargo.toml".to_owned(), manifest.replacen(version, &format!("{version}+{name}"), 1));

        let mut contents = BTreeMap::new();
        for path in source_files()? {
            contents.insert(copy.root().join(&path), fs::read(root().join(&path))?);
        }
        contents.extend(files.into_iter().map(|(path, text)| (copy.root().join(path), text.into_bytes())));

        for (path, content) in &contents {
            if !fs::read(path).is_ok_and(|existing| existing == *content) {
                fs::create_dir_all(path.parent().context("a file has a directory")?)?;
                fs::write(path, content)?;
            }
        }

        // A module that has moved would otherwise exist twice.
        for path in files_below(&copy.root())? {
            if !contents.contains_key(&path) {
                fs::remove_file(path)?;
            }
        }
        Ok(copy)
    }

    #[must_use]
    pub fn root(&self) -> PathBuf {
        self.dir.join("source")
    }

    /// Runs Cargo on the copy, and returns its messages.
    ///
    /// Cargo starts in the workspace, to read its `.cargo/config.toml`. With other flags, it would compile every
    /// dependency again, and build a simulator that refuses to run.
    pub fn cargo(&self, arguments: &[&str]) -> Result<Vec<Value>> {
        let output = cargo()
            .args(arguments)
            .arg("--message-format=json-render-diagnostics")
            .arg("--manifest-path")
            .arg(self.root().join("Cargo.toml"))
            .env("CARGO_BUILD_BUILD_DIR", target_dir())
            .env("CARGO_TARGET_DIR", self.dir.join("target"))
            .stderr(Stdio::inherit())
            .output()
            .context("starting cargo")?;
        ensure!(output.status.success(), "the copy in {} does not compile", self.root().display());

        Ok(serde_json::Deserializer::from_slice(&output.stdout).into_iter().collect::<Result<_, _>>()?)
    }

    /// Runs Cargo on the copy, and returns the path of the program or test called `name`.
    pub fn build(&self, arguments: &[&str], name: &str) -> Result<PathBuf> {
        let messages = self.cargo(arguments)?;
        let mut about_target = messages.iter().filter(|message| message["target"]["name"] == name);
        let program = about_target.find_map(|message| message["executable"].as_str().map(PathBuf::from));
        program.with_context(|| format!("Cargo built no program called {name}"))
    }
}

/// Lists the workspace's files, except build output and those that Git ignores.
pub fn source_files() -> Result<Vec<String>> {
    let arguments = ["ls-files", "-z", "--cached", "--others", "--exclude-standard"];
    let listed = Command::new("git").args(arguments).current_dir(root()).output().context("starting git")?;
    ensure!(listed.status.success(), "git cannot list the files: {}", String::from_utf8_lossy(&listed.stderr));

    let paths = String::from_utf8(listed.stdout)?;
    let is_source = |path: &Path| path.is_file() && !path.starts_with(target_dir());
    Ok(paths.split('\0').filter(|path| is_source(&root().join(path))).map(str::to_owned).collect())
}

/// Lists the files in a directory and its subdirectories.
pub fn files_below(dir: &Path) -> Result<Vec<PathBuf>> {
    let mut files = Vec::new();
    for entry in fs::read_dir(dir).with_context(|| dir.display().to_string())? {
        let entry = entry?;
        if entry.file_type()?.is_dir() {
            files.extend(files_below(&entry.path())?);
        } else {
            files.push(entry.path());
        }
    }
    Ok(files)
}

fn target_dir() -> PathBuf {
    root().join(env::var_os("CARGO_TARGET_DIR").unwrap_or_else(|| "target".into()))
}
