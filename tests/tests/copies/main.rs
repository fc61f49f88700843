//! Compares each handwritten copy of a definition with its source.
//!
//! `tests/charts/test_schema.py` does the same for the values of the cluster's chart.

mod console_types;
mod constants;
mod messages;

use std::fs;

use anyhow::{Context, Result};
use conclave_tests::process::root;

fn read(path: &str) -> Result<String> {
    fs::read_to_string(root().join(path)).with_context(|| format!("cannot read {path}"))
}

/// Returns the text after the first `start`, up to the next `end`.
fn between<'a>(text: &'a str, start: &str, end: &str) -> Result<&'a str> {
    let (_, rest) = text.split_once(start).with_context(|| format!("{start:?} is missing"))?;
    let (inside, _) = rest.split_once(end).with_context(|| format!("{end:?} is missing after {start:?}"))?;
    Ok(inside)
}

/// Returns the lines of a file without indentation, and omits those that hold only a comment.
fn read_code(path: &str) -> Result<String> {
    let text = read(path)?;
    let is_comment = |line: &str| ["//", "/*", "*"].iter().any(|start| line.starts_with(start));
    let lines: Vec<_> = text.lines().map(str::trim).filter(|line| !is_comment(line)).collect();
    Ok(lines.join("\n") + "\n")
}
