//! Inserts the mutants' code into the source files.

use std::{
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use anyhow::{Context, Result, ensure};
use conclave_tests::{
    mutants::{CATALOG, CHOICE, Edit, Mutant},
    process::root,
    workspace_copy::{Files, files_below},
};

/// The directory in the copy of the workspace that holds a copy of raft-rs.
pub(crate) const RAFT_DIR: &str = "raft";

/// Returns the files that the mutants change, and all source files of raft-rs.
pub(crate) fn planted_files(mutants: &BTreeMap<String, Mutant>) -> Result<Files> {
    let mut edits_by_file: BTreeMap<&str, Vec<(&str, &Edit)>> = BTreeMap::new();
    for (name, mutant) in mutants {
        for edit in &mutant.edits {
            edits_by_file.entry(&edit.file).or_default().push((name, edit));
        }
    }

    let mut files = raft_files()?;
    for (path, edits) in edits_by_file {
        let text = files.remove(path).map_or_else(|| fs::read_to_string(root().join(path)), Ok);
        let planted = text.map_err(Into::into).and_then(|text| plant(&text, &edits));
        files.insert(path.to_owned(), planted.with_context(|| format!("{CATALOG} no longer fits {path}"))?);
    }
    Ok(files)
}

/// Applies the edits, each of which comes with the name of its mutant.
fn plant(text: &str, edits: &[(&str, &Edit)]) -> Result<String> {
    let mut insertions = Vec::new();
    for (name, edit) in edits {
        let starts: Vec<_> = text.match_indices(&edit.at).map(|(start, _)| start).collect();
        ensure!(starts.len() == 1, "{name} expects `{}` once, but it occurs {} times", edit.at, starts.len());

        for (offset, code) in [(starts[0], &edit.before), (starts[0] + edit.at.len(), &edit.after)] {
            insertions.extend(code.iter().map(|code| (offset, code.replace("ACTIVE", &is_active(name)))));
        }
    }

    // Inserting from the end keeps the earlier offsets valid.
    insertions.sort();
    let mut planted = text.to_owned();
    for (offset, code) in insertions.iter().rev() {
        planted.insert_str(*offset, &format!(" {code} "));
    }

    syn::parse_file(&planted).context("the result is not valid Rust")?;
    Ok(planted)
}

/// Returns an expression that says whether a mutant is active. It needs no import, so it compiles in every crate.
fn is_active(name: &str) -> String {
    let is_chosen = format!("std::env::var({CHOICE:?}).is_ok_and(|name| name == {name:?})");
    format!("*{{ static ON: std::sync::LazyLock<bool> = std::sync::LazyLock::new(|| {is_chosen}); &*ON }}")
}

/// Reads the manifest and the source files of raft-rs.
fn raft_files() -> Result<Files> {
    let package = raft_package()?;
    let mut files = Files::new();
    for path in files_below(&package.join("src"))?.into_iter().chain([package.join("Cargo.toml")]) {
        let copied = Path::new(RAFT_DIR).join(path.strip_prefix(&package)?);
        files.insert(copied.display().to_string(), fs::read_to_string(&path)?);
    }

    // Cargo hides a package's warnings only if it comes from a registry.
    let library = files.get_mut(&format!("{RAFT_DIR}/src/lib.rs")).context("raft-rs has no lib.rs")?;
    library.insert_str(0, "#![allow(warnings)]\n");
    Ok(files)
}

fn raft_package() -> Result<PathBuf> {
    let output = Command::new(root().join("scripts/crates.sh")).arg("raft").output()?;
    ensure!(output.status.success(), "raft-rs is missing: {}", String::from_utf8_lossy(&output.stderr));
    Ok(String::from_utf8(output.stdout)?.trim().into())
}

#[cfg(test)]
mod tests {
    use conclave_tests::mutants;

    use super::*;

    #[test]
    fn every_mutant_still_applies() -> Result<()> {
        let mutants = mutants::all()?;
        let planted: String = planted_files(&mutants)?.into_values().collect();

        assert!(!mutants.is_empty());
        for name in mutants.keys() {
            assert!(planted.contains(&is_active(name)), "no edit of {name} uses ACTIVE");
        }
        Ok(())
    }

    #[test]
    fn an_edit_needs_exactly_one_place() {
        let edit = Edit { file: String::new(), before: None, at: "ready".into(), after: Some("|| ACTIVE".into()) };
        let error_in = |text| plant(text, &[("Early", &edit)]).err().map(|error| error.to_string());

        assert_eq!(error_in("fn f() -> bool { ready }"), None);
        assert_eq!(error_in("fn f() {}").as_deref(), Some("Early expects `ready` once, but it occurs 0 times"));
        assert_eq!(
            error_in("fn f() -> bool { ready && ready }").as_deref(),
            Some("Early expects `ready` once, but it occurs 2 times")
        );
        assert_eq!(error_in("fn ready() {}").as_deref(), Some("the result is not valid Rust"));
    }
}
