//! Reads the list of *mutants*: defects that are planted in a copy of the source, and that the tests must find.

use std::{collections::BTreeMap, fs};

use anyhow::{Context, Result};
use serde::Deserialize;

use crate::process::root;

/// The file that lists the mutants, and explains its format.
pub const CATALOG: &str = "tests/mutants/mutants.toml";
/// The environment variable that names the active mutant.
pub const CHOICE: &str = "CONCLAVE_MUTANT";

#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Mutant {
    #[serde(default)]
    pub found_by: Finder,
    pub edits: Vec<Edit>,
}

/// The test that must find a mutant.
#[derive(Default, Deserialize, PartialEq, Eq)]
#[serde(rename_all = "lowercase")]
pub enum Finder {
    #[default]
    Simulator,
    /// The scenario of `situations` with this name.
    Scenario(String),
    Ageing,
    /// The unit tests of the package with this name.
    Package(String),
}

/// Code to insert around a text that occurs once in a file.
#[derive(Deserialize)]
#[serde(deny_unknown_fields)]
pub struct Edit {
    pub file: String,
    pub before: Option<String>,
    pub at: String,
    pub after: Option<String>,
}

/// Returns all mutants, by name.
pub fn all() -> Result<BTreeMap<String, Mutant>> {
    let text = fs::read_to_string(root().join(CATALOG)).context(CATALOG)?;
    toml_edit::de::from_str(&text).context(CATALOG)
}

/// Returns the name of each mutant that a scenario must find, and the name of that scenario.
pub fn found_by_scenarios() -> Result<Vec<(String, String)>> {
    let with_scenario = |(name, mutant): (String, Mutant)| match mutant.found_by {
        Finder::Scenario(scenario) => Some((name, scenario)),
        Finder::Simulator | Finder::Ageing | Finder::Package(_) => None,
    };
    Ok(all()?.into_iter().filter_map(with_scenario).collect())
}

/// Returns the words that precede a member's command line to activate a mutant.
#[must_use]
pub fn launcher(name: &str) -> Vec<String> {
    vec!["env".to_owned(), format!("{CHOICE}={name}")]
}
