//! How the build scripts choose a RocksDB when its download does not succeed.
#![cfg(target_arch = "x86_64")]

use std::{
    env, fs,
    os::unix::process::{CommandExt, ExitStatusExt},
    process::{Command, Output},
};

use anyhow::Result;
use conclave_tests::process::root;
use rustix::process::Signal;
use tempfile::TempDir;

/// Replaces everything that would install, download or compile. `micromamba` runs the commands in `DOWNLOAD`.
const STAND_INS: &str = r#"
    stand_in() { printf '#!/bin/sh\n%s\n' "$2" >"scripts/$1" && chmod +x "scripts/$1"; }
    stand_in setup.sh true
    stand_in cargo-config.sh true
    stand_in crates.sh 'echo rocksdb; echo lz4'
    stand_in rocksdb.sh '[ "$1" != --cached ] && echo compiled'
    stand_in micromamba 'echo >>"$CONCLAVE_CACHE/attempts"; eval "$DOWNLOAD"'
"#;

const FAILURE: &str = "exit 1";
/// Like the real program, this exits with 0 after Ctrl-C.
const CTRL_C: &str = "trap '' INT; kill -INT 0";

/// A copy of the scripts, with an empty cache.
struct Checkout(TempDir);

impl Checkout {
    fn new() -> Result<Self> {
        let directory = tempfile::tempdir()?;
        fs::create_dir(directory.path().join("scripts"))?;

        // A child process writes the programs. A file that this process has had open may be too busy to execute.
        let copy = r#"cp "$0/Cargo.lock" . && cp "$0"/scripts/{env,rocksdb-download}.sh scripts"#;
        let script = format!("{copy}\n{STAND_INS}");
        let status = Command::new("bash").args(["-ec", &script]).arg(root()).current_dir(&directory).status()?;
        assert!(status.success());
        Ok(Self(directory))
    }

    /// Prints the directory of the archive that a build would link.
    fn choose(&self, preference: &str, download: &str) -> Result<Output> {
        let scripts = self.0.path().join("scripts");
        let output = Command::new("env")
            .args(["--default-signal=INT", "bash", "-ec", ". scripts/env.sh; echo $ROCKSDB_LIB_DIR"])
            .current_dir(&self.0)
            .env_remove("ROCKSDB_LIB_DIR")
            .env("PATH", format!("{}:{}", scripts.display(), env::var("PATH")?))
            .env("CONCLAVE_CACHE", self.0.path())
            .env("CONCLAVE_ROCKSDB", preference)
            .env("DOWNLOAD", download)
            .process_group(0)
            .output()?;
        Ok(output)
    }

    fn attempts(&self) -> Result<usize> {
        Ok(fs::read_to_string(self.0.path().join("attempts"))?.lines().count())
    }
}

#[test]
fn after_a_failed_download_builds_compile_and_do_not_try_again() -> Result<()> {
    let checkout = Checkout::new()?;

    for reason in ["the download failed or does not link", "the download failed earlier"] {
        let output = checkout.choose("", FAILURE)?;
        assert_eq!(output.stdout, b"compiled\n", "{output:?}");
        let errors = String::from_utf8(output.stderr)?;
        assert!(errors.contains(&format!("using a build from source, because {reason}")), "{errors}");
    }
    assert_eq!(checkout.attempts()?, 1);
    Ok(())
}

#[test]
fn a_requested_download_is_tried_again_and_never_replaced() -> Result<()> {
    let checkout = Checkout::new()?;
    checkout.choose("", FAILURE)?;

    let output = checkout.choose("download", FAILURE)?;
    assert_eq!(output.status.code(), Some(1), "{output:?}");
    assert_eq!(checkout.attempts()?, 2);
    Ok(())
}

#[test]
fn an_interrupted_download_ends_the_build_and_is_tried_again() -> Result<()> {
    let checkout = Checkout::new()?;

    let output = checkout.choose("", CTRL_C)?;
    assert_eq!(output.status.signal(), Some(Signal::INT.as_raw()), "{output:?}");

    checkout.choose("", FAILURE)?;
    assert_eq!(checkout.attempts()?, 2);
    Ok(())
}
