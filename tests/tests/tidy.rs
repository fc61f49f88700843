//! Checks the project's conventions for code and documentation.
//!
//! Each exception is listed with its reason. An exception that is no longer needed fails too.

use std::{
    collections::{BTreeMap, BTreeSet},
    fs,
    path::{Path, PathBuf},
    process::Command,
};

use conclave_tests::process::root;

/// Deterministic code, which uses no clock, randomness, thread or async runtime.
const CORE: &[&str] = &[
    "crates/storage/src/engine/",
    "crates/state/src/",
    "crates/supervisor/src/rules.rs",
    "crates/supervisor/src/times.rs",
    "operator/src/plan/",
];
/// The memory budget is local to a member, and never affects the replicated state.
const NOT_CORE: &str = "crates/state/src/memory/";
const NOT_IN_CORE: &[&str] =
    &["tokio", "Instant", "SystemTime", "thread", "rand", "rand_chacha", "HashMap", "HashSet", "async", "env"];

/// (file, word, reason)
const CORE_EXCEPTIONS: &[(&str, &str, &str)] = &[
    ("crates/storage/src/engine/memory.rs", "rand", "simulated crashes come from the caller's seed"),
    ("crates/storage/src/engine/memory.rs", "rand_chacha", "the same"),
    ("crates/storage/src/engine/prefetch.rs", "HashMap", "a cache that is looked up by key, never walked"),
    ("crates/state/src/watch/groups.rs", "HashMap", "looked up by key on the hot path, never walked"),
    ("crates/state/src/etcd_file/key_map.rs", "HashMap", "looked up by key; the one walk is sorted at once"),
    ("crates/state/src/watch/inbox.rs", "Instant", "bounds the watch thread's wait, and affects no result"),
];

/// A file this long probably has more than one job.
const FILE_LINES: usize = 700;
/// A function this long does not fit on a screen.
const FUNCTION_LINES: usize = 70;
/// (file or file::function, reason)
const LONG: &[(&str, &str)] =
    &[("crates/state/src/watch/tests/scripts.rs::run", "one arm for each command of a script")];

/// One source file.
struct Source {
    /// Relative to the root.
    path: String,
    text: String,
}

impl Source {
    fn is_test(&self) -> bool {
        self.path.contains("/tests/")
            || ["/tests.rs", "/testing.rs"].iter().any(|name| self.path.ends_with(name))
            || self.path.starts_with("tests/")
    }

    fn is_core(&self) -> bool {
        CORE.iter().any(|dir| self.path.starts_with(dir)) && !self.path.starts_with(NOT_CORE)
    }

    /// Lines without comments and without the contents of strings, numbered from 1. Inline test modules are omitted.
    fn code(&self) -> impl Iterator<Item = (usize, String)> {
        let inline_tests = self.text.find("#[cfg(test)]\nmod tests {").unwrap_or(self.text.len());
        self.text[..inline_tests].lines().enumerate().map(|(n, line)| (n + 1, bare(line)))
    }
}

/// A line without comment and string contents.
fn bare(line: &str) -> String {
    let (mut out, mut chars, mut quoted) = (String::new(), line.chars().peekable(), false);
    while let Some(c) = chars.next() {
        match c {
            '\\' if quoted => drop(chars.next()),
            '"' => {
                quoted = !quoted;
                out.push(c);
            }
            '\'' if !quoted && chars.clone().nth(1) == Some('\'') => {
                // A character literal, which may be a quote.
                chars.next();
                chars.next();
            }
            '/' if !quoted && chars.peek() == Some(&'/') => break,
            _ if quoted => {}
            _ => out.push(c),
        }
    }
    out
}

fn files(extension: &str) -> Vec<PathBuf> {
    fn walk(dir: &Path, extension: &str, found: &mut Vec<PathBuf>) {
        for entry in fs::read_dir(dir).expect("a directory of the repository") {
            let path = entry.expect("an entry").path();
            let name = path.file_name().and_then(|name| name.to_str()).unwrap_or_default();
            if path.is_dir() {
                // Build output and other worktrees are not checked.
                if !name.starts_with('.') && !["target", "node_modules", "venv"].contains(&name) {
                    walk(&path, extension, found);
                }
            } else if path.extension().is_some_and(|e| e == extension) {
                found.push(path);
            }
        }
    }
    let mut found = Vec::new();
    walk(root(), extension, &mut found);
    found.sort();
    found
}

fn relative(path: &Path) -> String {
    path.strip_prefix(root()).expect("found below the root").display().to_string()
}

fn sources() -> Vec<Source> {
    let read = |path: PathBuf| Source { path: relative(&path), text: fs::read_to_string(&path).expect("UTF-8") };
    files("rs").into_iter().map(read).collect()
}

fn words(line: &str) -> impl Iterator<Item = &str> {
    line.split(|c: char| !(c.is_alphanumeric() || c == '_')).filter(|word| !word.is_empty())
}

#[track_caller]
fn none(rule: &str, broken: &[String]) {
    assert!(broken.is_empty(), "{rule}:\n  {}", broken.join("\n  "));
}

fn cargo_tree(arguments: &[&str]) -> String {
    let mut cargo = Command::new(env!("CARGO"));
    cargo.args(["tree", "--locked", "--prefix=none"]).args(arguments).current_dir(root());
    let output = cargo.output().expect("cargo starts");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    String::from_utf8(output.stdout).expect("UTF-8")
}

/// The packages that `package` depends on, directly or not, through the given kinds of edges.
fn dependencies(package: &str, edges: &str) -> BTreeSet<String> {
    let tree = cargo_tree(&["--package", package, "--edges", edges]);
    tree.lines().skip(1).filter_map(|line| line.split(' ').next()).map(str::to_owned).collect()
}

/// Otherwise `make test` compiles the package, and all that depend on it, once for the programs and again for the tests.
#[test]
fn programs_and_tests_use_the_same_features() {
    let [programs, tests] = ["normal,build", "normal,build,dev"].map(|edges| {
        let tree = cargo_tree(&["--workspace", "--format={p} [{f}]", "--edges", edges]);
        tree.lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect::<BTreeSet<_>>()
    });
    let different: Vec<_> = programs.difference(&tests).cloned().collect();
    none("tests enable more features of these packages; enable them in tests/Cargo.toml too", &different);
}

/// Plain `cargo build` and `scripts/verify.sh` use these selections of packages. Other features would compile a
/// dependency twice.
#[test]
fn all_suites_use_the_same_features() {
    let features = |selection: &str| {
        let arguments: Vec<_> = selection.split(' ').chain(["--format={p} [{f}]"]).collect();
        cargo_tree(&arguments).lines().map(|line| line.trim_end_matches(" (*)").to_owned()).collect::<BTreeSet<_>>()
    };

    let workspace = features("--workspace");
    for selection in ["--edges=normal,build", "-p conclave-operator -p conclave-test-tools -p conclavectl"] {
        let different: Vec<_> = features(selection).difference(&workspace).cloned().collect();
        none(&format!("`{selection}` lacks features of these packages"), &different);
    }

    // A macro's copy of a package has its own features, which would hide a difference above.
    let linked = features("--workspace --edges=normal,dev,no-proc-macro");
    let different: Vec<_> = features("--edges=normal,no-proc-macro").difference(&linked).cloned().collect();
    none("the default members lack features of these packages", &different);
}

/// Runs `scripts/build.sh` in a fresh copy of the scripts, for a caller with a RocksDB of its own. Returns the
/// configuration that it writes, and the `RUSTFLAGS` and arguments that Cargo gets.
fn planned_build(profile: &str, rustflags: Option<&str>) -> [String; 3] {
    const SCRIPT: &str = r#"
        mkdir scripts && cp "$0"/scripts/{build,env,cargo-config}.sh scripts
        echo '#!/bin/sh' | tee scripts/setup.sh >cargo
        echo 'printf %s "${RUSTFLAGS-unset}" >flags; printf %s "$*" >arguments' >>cargo
        chmod +x cargo scripts/setup.sh
        PATH=$PWD:$PATH ROCKSDB_LIB_DIR=own scripts/build.sh
    "#;
    let directory = tempfile::tempdir().expect("a temporary directory");
    let mut bash = Command::new("bash");
    bash.args(["-ec", SCRIPT]).arg(root()).current_dir(&directory).env("PROFILE", profile).env_remove("RUSTFLAGS");
    let output = bash.envs(rustflags.map(|flags| ("RUSTFLAGS", flags))).output().expect("bash starts");
    assert!(output.status.success(), "{output:?}");
    [".cargo/config.toml", "flags", "arguments"]
        .map(|name| fs::read_to_string(directory.path().join(name)).expect(name))
}

#[test]
fn development_builds_have_the_simulators_flag() {
    let [config, flags, _] = planned_build("dev", None);
    assert!(config.contains("tokio_unstable") && !config.contains("ROCKSDB"), "{config}");
    assert_eq!(flags, "unset");

    let [_, flags, _] = planned_build("dev", Some("-Dwarnings"));
    assert_eq!(flags, "-Dwarnings --cfg tokio_unstable");
}

#[test]
fn releases_omit_the_simulators_flag_and_features() {
    for (given, expected) in [(None, ""), (Some("-Dwarnings"), "-Dwarnings"), (Some("--cfg=tokio_unstable"), "")] {
        let [_, flags, _] = planned_build("release", given);
        assert_eq!(flags.trim(), expected, "RUSTFLAGS={given:?}");
    }

    let [.., arguments] = planned_build("release", None);
    let is_selection = |word: &&str| !["build", "--release", "--locked"].contains(word) && !word.starts_with("--bin");
    let has_test_util = |selection: &[&str]| {
        let tree = cargo_tree(&[selection, &["--edges=normal,build", "--format={p} [{f}]"]].concat());
        tree.lines().any(|line| line.starts_with("tokio v") && line.contains("test-util"))
    };
    assert!(has_test_util(&["--workspace"]));
    assert!(!has_test_util(&arguments.split(' ').filter(is_selection).collect::<Vec<_>>()), "cargo {arguments}");
}

#[test]
fn make_test_builds_without_the_operator() {
    assert!(!dependencies("conclave-tests", "normal,build,dev").contains("conclave-operator"));
}

#[test]
fn the_core_builds_and_tests_without_rocksdb_or_tokio() {
    let both = ["rocksdb", "tokio"];
    for (package, expected) in
        [("storage", &[][..]), ("state", &[]), ("replica", &[]), ("sim", &["tokio"]), ("server", &both)]
    {
        let all = dependencies(&format!("conclave-{package}"), "normal,build,dev");
        assert_eq!(both.into_iter().filter(|name| all.contains(*name)).collect::<Vec<_>>(), expected, "{package}");
    }
}

/// The diagram has a line `a → b, c` for each crate, and omits the arrows that others imply.
#[test]
fn the_architecture_diagram_matches_cargo() {
    let page = fs::read_to_string(root().join("ARCHITECTURE.md")).expect("UTF-8");
    let lines = page.lines().filter_map(|line| line.strip_prefix("    ")?.split_once('→'));
    let arrows: BTreeMap<_, _> = lines.map(|(from, to)| (from.trim(), to)).collect();
    assert!(arrows.contains_key("server"), "{arrows:?}");
    let package = |name: &str| if name == "ctl" { "conclavectl".to_owned() } else { format!("conclave-{name}") };
    for name in arrows.iter().flat_map(|(from, to)| words(to).chain([*from])).collect::<BTreeSet<_>>() {
        let (mut drawn, mut pending) = (BTreeSet::new(), vec![name]);
        while let Some(from) = pending.pop() {
            pending.extend(words(arrows.get(from).unwrap_or(&"")).filter(|to| drawn.insert(package(to))));
        }
        let mut actual = dependencies(&package(name), "normal");
        actual.retain(|other| other.starts_with("conclave"));
        assert_eq!(drawn, actual, "dependencies of {name}");
    }
}

#[test]
fn the_core_uses_no_clock_randomness_or_thread() {
    let mut broken = Vec::new();
    let mut used = BTreeSet::new();
    for source in sources().iter().filter(|source| !source.is_test()) {
        if !source.is_core() {
            continue;
        }
        for (n, line) in source.code() {
            for word in words(&line).filter(|word| NOT_IN_CORE.contains(word)) {
                let excused = CORE_EXCEPTIONS.iter().find(|(file, w, _)| *file == source.path && *w == word);
                match excused {
                    Some(exception) => drop(used.insert(exception)),
                    None => broken.push(format!("{}:{n}: {word}", source.path)),
                }
            }
        }
    }
    none("nondeterministic names in the core", &broken);
    assert_eq!(used.len(), CORE_EXCEPTIONS.len(), "an exception is no longer needed");
}

#[test]
fn only_one_module_uses_raft_rs() {
    let mut broken = Vec::new();
    for source in sources().iter().filter(|source| !source.path.starts_with("crates/replica/src/raft/core/")) {
        let lines = source.code().filter(|(_, line)| words(line).any(|word| ["RawNode", "eraftpb"].contains(&word)));
        broken.extend(lines.map(|(n, _)| format!("{}:{n}", source.path)));
    }
    none("raft-rs types outside raft::core", &broken);
}

/// Git for Windows would otherwise check out scripts with line endings that their interpreter refuses.
#[test]
fn a_clone_converts_no_line_endings() {
    let attributes = fs::read_to_string(root().join(".gitattributes")).expect(".gitattributes exists");
    assert!(attributes.lines().any(|line| line == "* -text"), "{attributes}");
}

/// The workspace forbids unsafe code, but only in crates that inherit its lints.
#[test]
fn nothing_is_unsafe() {
    let read = |path: &str| fs::read_to_string(root().join(path)).expect("UTF-8");
    let workspace = read("Cargo.toml");
    assert!(workspace.contains("\n[workspace.lints.rust]\nunsafe_code = \"forbid\"\n"));
    let manifests: Vec<_> =
        files("toml").iter().map(|path| relative(path)).filter(|path| path.ends_with("/Cargo.toml")).collect();
    assert!(manifests.len() > 5, "{manifests:?}");
    let inherits = |path: &str| {
        read(path).contains(
            "
[lints]
workspace = true
",
        )
    };
    // Separate workspaces cannot inherit them.
    let broken = manifests.into_iter().filter(|path| !read(path).contains("\n[workspace]") && !inherits(path));
    none("crates without the workspace lints", &broken.collect::<Vec<_>>());
}

/// Whether such a test also reaches the limit is for its reviewer to judge.
#[test]
fn the_flag_of_each_limit_is_set_by_a_test() {
    let table = fs::read_to_string(root().join("docs/operations/limits.md")).expect("UTF-8");
    let rows = table.lines().filter(|line| line.starts_with('|'));
    let flags: Vec<_> = rows.filter_map(|row| row.split('`').find(|quoted| quoted.starts_with("--"))).collect();
    assert!(flags.len() > 20, "{flags:?}");
    let tests = sources().into_iter().filter(|source| source.path.starts_with("tests/tests/")).collect::<Vec<_>>();
    let is_set = |flag: &&&str| tests.iter().any(|test| test.text.contains(&format!("{flag}=")));
    let broken = flags.iter().filter(|flag| !is_set(flag)).map(|flag| (*flag).to_owned());
    none("limits that no test sets", &broken.collect::<Vec<_>>());
}

/// A sleep wastes time on a fast machine and is too short on a slow one.
#[test]
fn tests_wait_for_conditions() {
    let mut broken = Vec::new();
    for source in sources().iter().filter(|source| source.is_test() && source.path != "tests/src/delay.rs") {
        let times_out = |line: &str| line.contains("timeout(") && line.contains("pending::<");
        let sleeps = source.code().filter(|(_, line)| line.contains("sleep(") || times_out(line));
        broken.extend(sleeps.map(|(n, _)| format!("{}:{n}", source.path)));
    }
    none("wait for a condition, or call `delay` with a reason", &broken);
}

#[test]
fn files_and_functions_are_short() {
    let mut long = BTreeMap::new();
    for source in sources() {
        let lines = source.text.lines().collect::<Vec<_>>();
        if lines.len() > FILE_LINES {
            long.insert(source.path.clone(), lines.len());
        }
        for (name, length) in functions(&lines) {
            if length > FUNCTION_LINES {
                long.insert(format!("{}::{name}", source.path), length);
            }
        }
    }
    let excused = LONG.iter().map(|(description, _)| *description).collect::<BTreeSet<_>>();
    let broken = long.iter().filter(|(description, _)| !excused.contains(description.as_str()));
    none("too long", &broken.map(|(description, lines)| format!("{description}: {lines} lines")).collect::<Vec<_>>());
    let idle = excused
        .iter()
        .filter(|description| !long.contains_key(**description))
        .map(|description| (*description).to_owned());
    none("excused, but short by now", &idle.collect::<Vec<_>>());
}

/// Name and length of each function. rustfmt puts the closing brace of a body at its own indentation.
fn functions(lines: &[&str]) -> Vec<(String, usize)> {
    let mut found = Vec::new();
    for (n, line) in lines.iter().enumerate() {
        let start = line.trim_start();
        let Some((before, after)) = start.split_once("fn ") else { continue };
        let qualifiers = ["", "pub", "pub(super)", "pub(crate)", "const", "async", "unsafe"];
        if !before.split(' ').all(|word| qualifiers.contains(&word)) {
            continue;
        }
        let name = words(after).next().unwrap_or_default().to_owned();
        let close = format!("{}}}", &line[..line.len() - start.len()]);
        let whole = line.ends_with(';') || line.ends_with('}');
        let end = if whole { Some(0) } else { lines[n..].iter().position(|line| **line == close) };
        found.push((name, end.map_or(1, |end| end + 1)));
    }
    found
}

#[test]
fn top_level_modules_list_their_invariants() {
    let is_top_level = |source: &Source| {
        let module = source.path.split_once("/src/").and_then(|(_, inside)| inside.strip_suffix("/mod.rs"));
        let is_checked = ["crates/", "server/", "operator/"].iter().any(|dir| source.path.starts_with(dir));
        is_checked && !source.is_test() && module.is_some_and(|module| !module.contains('/'))
    };
    let broken = sources().into_iter().filter(|source| is_top_level(source) && !lists_invariants(&source.text));
    none("modules without a list under `# Invariants`", &broken.map(|source| source.path).collect::<Vec<_>>());
}

/// Returns whether the module's comment has a section `# Invariants` with at least one item.
fn lists_invariants(text: &str) -> bool {
    let comment = text.lines().map_while(|line| line.strip_prefix("//!")).map(str::trim_start);
    let after_heading = comment.skip_while(|line| *line != "# Invariants").skip(1);
    after_heading.take_while(|line| !line.starts_with("# ")).any(|line| line.starts_with("- "))
}

#[test]
fn links_of_the_docs_resolve() {
    let mut broken = Vec::new();
    for path in files("md") {
        let text = fs::read_to_string(&path).expect("UTF-8");
        let dir = path.parent().expect("a file has a directory");
        for target in text.split("](").skip(1).filter_map(|rest| rest.split(')').next()) {
            let file = target.split('#').next().unwrap_or_default();
            if !file.is_empty() && !file.contains("://") && !file.starts_with("mailto:") && !dir.join(file).exists() {
                broken.push(format!("{}: {target}", relative(&path)));
            }
        }
        // A path in backticks that starts with a directory of ours is a link too.
        for (n, quoted) in text.split('`').enumerate() {
            let ours = ["docs/", "scripts/", "crates/", "server/src/", "proto/", "tests/"]
                .iter()
                .any(|f| quoted.starts_with(f));
            let plain = quoted.chars().all(|c| c.is_ascii_alphanumeric() || "/._-".contains(c));
            if n % 2 == 1 && ours && plain && !root().join(quoted).exists() {
                broken.push(format!("{}: `{quoted}`", relative(&path)));
            }
        }
    }
    none("broken links", &broken);
}

/// Returns the anchors that the headings of a page get.
fn anchors(page: &str) -> Vec<String> {
    let headings = page.lines().filter(|line| line.starts_with('#')).map(|line| line.trim_start_matches('#').trim());
    let is_kept = |c: char| c.is_alphanumeric() || "-_".contains(c);
    headings.map(|heading| heading.to_lowercase().replace(' ', "-").replace(|c| !is_kept(c), "")).collect()
}

/// Messages, help texts, alerts and comments name pages by their path, as in `docs/trust.md#results`.
#[test]
fn pages_that_the_code_names_exist() {
    let (mut named, mut broken) = (0, Vec::new());
    for path in ["rs", "go", "py", "js", "proto", "sh", "yaml", "tpl", "txt"].into_iter().flat_map(files) {
        let text = fs::read_to_string(&path).expect("UTF-8");
        let words = text.split(|c: char| !c.is_ascii_alphanumeric() && !"/._-#".contains(c));
        for link in words.filter_map(|word| word.find("docs/").map(|start| word[start..].trim_end_matches('.'))) {
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            if Path::new(file).extension().is_none_or(|extension| extension != "md") {
                continue;
            }

            named += 1;
            let has_anchor = |page: String| anchor.is_empty() || anchors(&page).iter().any(|found| found == anchor);
            if !fs::read_to_string(root().join(file)).is_ok_and(has_anchor) {
                broken.push(format!("{}: {link}", relative(&path)));
            }
        }
    }
    assert!(named > 100, "only {named} pages are named");
    none("missing pages or anchors", &broken);
}

#[test]
fn tests_cited_in_the_docs_exist() {
    let pages = ["docs/guarantees.md", "docs/threat-model.md", "docs/internals/attacks.md"]
        .map(|page| fs::read_to_string(root().join(page)).expect("UTF-8"));
    let (page, sources) = (pages.concat(), sources());
    let named: Vec<_> = page.split('`').skip(1).step_by(2).filter_map(|quoted| quoted.split_once("::")).collect();
    assert!(named.len() > 30, "{named:?}");
    let is_present = |(file, name): &(&str, &str)| {
        let (whole, inside) = (format!("/{file}.rs"), format!("/{file}/"));
        let fits = |source: &&Source| source.path.ends_with(&whole) || source.path.contains(&inside);
        sources.iter().filter(fits).any(|source| source.text.contains(&format!("fn {name}(")))
    };
    let broken = named.iter().filter(|test| !is_present(test) && test.0 != "file");
    none("tests that do not exist", &broken.map(|(file, name)| format!("{file}::{name}")).collect::<Vec<_>>());
}
