//! Stores the latest run of each benchmark in `docs/benchmarks/NAME.json`, and shows it in `docs/benchmarks.md`.
//!
//! Only the text between `<!-- results: NAME -->` and `<!-- end -->` is generated.

use std::{fs, path::PathBuf};

use anyhow::{Context, Result};
use serde::Deserialize;
use serde_json::Value;

use super::{Page, commit, machine, report, tables};
use crate::process::root;

const START: &str = "<!-- results: ";
const END: &str = "<!-- end -->";

// The output option of every benchmark. clap would use a doc comment as the program's description.
#[derive(Debug, clap::Args)]
pub struct Output {
    /// Replace this benchmark's results in docs/benchmarks.md.
    #[arg(long, global = true)]
    publish: bool,
}

impl Output {
    /// Returns the directory for result files, if the run is to be published.
    #[must_use]
    pub fn dir(&self) -> Option<PathBuf> {
        self.publish.then(|| root().join("docs/benchmarks"))
    }

    /// Prints a run's tables, and publishes them if requested.
    ///
    /// # Errors
    /// Fails if a file cannot be read or written.
    pub fn report(&self, name: &str, result: &Value) -> Result<()> {
        println!("{name}\n{}", tables::render(name, result)?);
        let Some(dir) = self.dir() else { return Ok(()) };
        let mut result = result.clone();
        result["command"] = command_line().into();
        result["commit"] = commit().into();
        result["machine"] = machine().into();
        let one_sample_per_line = result.to_string().replace("},{\"", "},\n{\"");
        fs::write(dir.join(format!("{name}.json")), one_sample_per_line + "\n")?;
        generate()?.into_iter().try_for_each(|(path, text)| fs::write(root().join(path), text).context(path))
    }
}

fn command_line() -> String {
    let args = std::env::args().skip(1).filter(|arg| arg != "--publish");
    let program = "scripts/measure.sh".to_owned();
    args.fold(program, |line, arg| if arg.contains(' ') { format!("{line} '{arg}'") } else { format!("{line} {arg}") })
}

fn load(name: &str) -> Result<Option<Value>> {
    let path = root().join(format!("docs/benchmarks/{name}.json"));
    let read = || serde_json::from_slice(&fs::read(&path)?).with_context(|| path.display().to_string());
    path.exists().then(read).transpose()
}

fn section(name: &str) -> Result<String> {
    let Some(result) = load(name)? else { return Ok("No run is published.\n".to_owned()) };
    let [command, commit, machine] =
        ["command", "commit", "machine"].map(|key| result[key].as_str().unwrap_or_default());
    let tables = tables::render(name, &result)?;
    Ok(format!("`{command}` at commit {commit} on {machine} ([data](benchmarks/{name}.json)).\n{tables}"))
}

/// Renders the page and its chart from the stored runs. Returns each file's path in the repository and its content.
///
/// # Errors
/// Fails if the page's markers or a stored run are invalid.
pub fn generate() -> Result<[(&'static str, String); 2]> {
    let path = "docs/benchmarks.md";
    let old = fs::read_to_string(root().join(path)).context(path)?;
    let mut parts = old.split(START);
    let mut page = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let name = part.split(' ').next().unwrap_or_default();
        let (_, prose) = part.split_once(END).with_context(|| format!("{path}: section {name} has no {END}"))?;
        page += &format!("{START}{name} -->\n{}\n{END}{prose}", section(name)?);
    }
    let charted = Page::deserialize(load("many-keys")?.context("many-keys.json is missing")?)?;
    Ok([(path, page), ("docs/benchmarks/many-keys.svg", report::draw_chart(&charted))])
}
