//! Keeps generated files of the repository current.

use std::fs;

use anyhow::{Result, ensure};

use crate::process::root;

/// Fails unless the file has the expected text. With `UPDATE_GOLDENFILES` set, writes that text first.
pub fn check_file(path: &str, expected: &str) -> Result<()> {
    if std::env::var_os("UPDATE_GOLDENFILES").is_some() {
        fs::write(root().join(path), expected)?;
    }
    let actual = fs::read_to_string(root().join(path))?;
    let difference = actual.lines().zip(expected.lines()).find(|(actual, expected)| actual != expected);
    ensure!(actual == expected, "{path} is out of date; run `make generate`\n{difference:#?}");
    Ok(())
}
