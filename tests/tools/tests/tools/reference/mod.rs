//! Generates reference pages of the manual, and checks that they are current.
//!
//! The introduction of each page is edited in the page itself. Everything after [`MARKER`] is generated.

mod api;
mod metrics;
mod resources;

use std::fs;

use anyhow::{Context, Result};
use conclave_tests::{generated::check_file, process::root};

const MARKER: &str = "<!-- The rest is generated: UPDATE_GOLDENFILES=1 scripts/test.sh reference_is_current -->\n";

fn check_page(path: &str, generated: &str) -> Result<()> {
    let page = fs::read_to_string(root().join(path))?;
    let (introduction, _) = page.split_once(MARKER).with_context(|| format!("{path} lacks {MARKER}"))?;
    check_file(path, &[introduction, MARKER, generated].concat())
}

/// Formats a description as one line of Markdown.
fn inline(text: &str) -> String {
    let line = text.split_whitespace().collect::<Vec<_>>().join(" ");
    let escape = |(n, part): (usize, &str)| match n % 2 {
        0 => part.replace('<', "\\<").replace('*', "\\*"),
        _ => format!("`{part}`"),
    };
    line.split('`').enumerate().map(escape).collect::<String>().replace('|', "\\|")
}

/// Formats a heading, an optional description, and a table unless it has no rows.
fn section<const N: usize>(heading: &str, about: &str, headers: [&str; N], rows: Vec<[String; N]>) -> String {
    let mut text = format!("\n{heading}\n");
    if !about.is_empty() {
        text += &format!("\n{about}\n");
    }
    if !rows.is_empty() {
        text += &format!("\n| {} |\n|{}\n", headers.join(" | "), "---|".repeat(N));
    }
    text.extend(rows.iter().map(|cells| format!("| {} |\n", cells.join(" | "))));
    text
}
