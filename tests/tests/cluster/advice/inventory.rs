//! Compares the advice in the source code with `tested.txt`.

use std::{fs, path::Path, sync::LazyLock};

use anyhow::{Result, ensure};
use conclave_tests::process::root;

const SEARCHED: [&str; 5] = ["client/src", "console/src", "crates", "ctl/src", "server/src"];
/// Help texts describe commands, and the rest is not shipped.
const SKIPPED: [&str; 5] =
    ["ctl/src/cli/", "server/src/config/flags.rs", "server/src/config/help.rs", "/tests", "/vendor/"];
/// What precedes a command in a message.
const OPENERS: [&str; 3] = ["conclavectl ", "etcdctl ", "`"];

/// All subcommands, such as `member add`. Each follows its parent.
static SUBCOMMANDS: LazyLock<Vec<String>> = LazyLock::new(|| {
    let page = fs::read_to_string(root().join("docs/reference/conclavectl.md")).expect("the reference exists");
    let headings = page.lines().filter_map(|line| line.strip_prefix("##")?.split_once(" conclavectl "));
    headings.map(|(_, name)| name).chain(["help"]).map(str::to_owned).collect()
});

static LIST: LazyLock<String> = LazyLock::new(|| {
    fs::read_to_string(root().join("tests/tests/cluster/advice/tested.txt")).expect("the list exists")
});

/// One occurrence of a subcommand in a source file.
pub(super) struct Row {
    /// The name of a test, or `not run:` and the reason.
    pub(super) test: &'static str,
    file: &'static str,
    pub(super) subcommand: &'static str,
}

pub(super) fn rows() -> Vec<Row> {
    let mut rows = Vec::new();
    let mut test = "";
    for line in LIST.lines().filter(|line| !line.is_empty() && !line.starts_with('#')) {
        match line.strip_prefix("  ").and_then(|row| row.split_once(": ")) {
            Some((file, all)) => rows.extend(all.split(", ").map(|subcommand| Row { test, file, subcommand })),
            None => test = line,
        }
    }
    rows
}

/// Returns the subcommand that `text` starts with.
fn subcommand_at(text: &str) -> Option<&'static str> {
    let is_whole = |rest: &str| rest.starts_with([' ', '`', '"', '<', '\\']);
    SUBCOMMANDS.iter().rfind(|name| text.strip_prefix(*name).is_some_and(is_whole)).map(String::as_str)
}

/// Lists the subcommands that the messages in a source file name.
fn recommended(source: &str) -> Vec<&'static str> {
    let shipped = source.split("#[cfg(test)]\nmod tests {").next().unwrap_or_default();
    let lines =
        shipped.lines().map(str::trim).filter(|line| !["//", "/*", "* "].iter().any(|mark| line.starts_with(mark)));
    let code = lines.collect::<Vec<_>>().join("\n").replace("\\\n", "");

    let mut found = vec!["backup restore"; code.matches(".restore_arguments(").count()];
    for opener in OPENERS {
        for (at, _) in code.match_indices(opener) {
            let rest = &code[at + opener.len()..];
            match subcommand_at(rest) {
                // One word in backticks is the name of a file or field.
                Some(name) if opener == "`" && !name.contains(' ') && !rest[name.len()..].starts_with(" --") => {}
                Some(name) => found.push(name),
                None if opener != "`" && code[..at].ends_with('`') => found.push("unknown"),
                None => {}
            }
        }
    }
    found
}

/// Adds the path and text of each source file below `dir`.
fn read_sources(dir: &Path, sources: &mut Vec<(String, String)>) -> Result<()> {
    for entry in fs::read_dir(dir)? {
        let path = entry?.path();
        if path.is_dir() {
            read_sources(&path, sources)?;
        } else if path.extension().is_some_and(|extension| ["rs", "js", "html"].iter().any(|known| extension == *known))
        {
            sources.push((path.strip_prefix(root())?.display().to_string(), fs::read_to_string(&path)?));
        }
    }
    Ok(())
}

#[test]
fn every_recommended_command_has_a_test() -> Result<()> {
    let mut sources = Vec::new();
    SEARCHED.iter().try_for_each(|dir| read_sources(&root().join(dir), &mut sources))?;
    sources.retain(|(path, _)| path == "ctl/src/cli/parse.rs" || !SKIPPED.iter().any(|part| path.contains(part)));
    let mut tests = Vec::new();
    read_sources(&root().join("tests/tests"), &mut tests)?;

    let mut problems = Vec::new();
    let mut unmatched = rows();
    for Row { test, .. } in unmatched.iter().filter(|row| !row.test.starts_with("not run: ")) {
        let definition = format!("fn {test}(");
        if !tests.iter().any(|(_, text)| text.contains(&definition)) {
            problems.push(format!("no such test: {test}"));
        }
    }
    for (path, text) in &sources {
        for subcommand in recommended(text) {
            match unmatched.iter().position(|row| row.file == path && row.subcommand == subcommand) {
                Some(listed) => drop(unmatched.remove(listed)),
                None => problems.push(format!("needs a test and a row:  {path}: {subcommand}")),
            }
        }
    }
    problems.extend(unmatched.iter().map(|row| format!("no longer recommended:  {}: {}", row.file, row.subcommand)));

    ensure!(problems.is_empty(), "update tests/tests/cluster/advice/tested.txt:\n{}", problems.join("\n"));
    Ok(())
}

#[test]
fn the_search_finds_each_form_of_advice() {
    for (source, expected) in [
        ("\"run `conclavectl member \\\n     remove {id}` or `alarm disarm`\"", &["member remove", "alarm disarm"][..]),
        ("command(\"conclavectl put a b\") <code>conclavectl status</code>", &["put", "status"]),
        ("\"`conclavectl repair` or `mirror --overwrite`\"", &["unknown", "mirror"]),
        ("/// `conclavectl status`\n\"a password needs a `user`\"", &[]),
    ] {
        assert_eq!(recommended(source), expected, "{source}");
    }
}
