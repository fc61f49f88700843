//! Constants that programs must agree on, but cannot import from each other, have one value.

use anyhow::{Context, Result, ensure};
use conclave_tests::workspace_copy::source_files;

use super::{between, read, read_code};

/// The file and the name of a constant, and then those of its copies.
const SHARED: &[&[(&str, &str)]] = &[
    &[
        ("proto/src/lib.rs", "MAX_OTHERS"),
        ("clients/go/heartbeats.go", "maxOthers"),
        ("clients/python/conclave/_heartbeats.py", "_MAX_OTHERS"),
    ],
    &[
        ("client/src/failover/balancer.rs", "MAX_COPIES"),
        ("clients/go/balancer.go", "maxCopies"),
        ("clients/python/conclave/_balancer.py", "_MAX_COPIES"),
    ],
    &[("clients/go/balancer.go", "surveyCalls"), ("clients/python/conclave/_balancer.py", "_SURVEY_CALLS")],
    &[
        ("client/src/session/turns.rs", "MAX_RESUMING"),
        ("clients/go/turns.go", "maxResuming"),
        ("clients/python/conclave/_turns.py", "_MAX_RESUMING"),
    ],
    &[("crates/api/src/lock_session/context.rs", "PLACE_BITS"), ("client/src/session/adapter/mod.rs", "PLACE_BITS")],
    &[
        ("crates/state/src/state/endings.rs", "MAX_RECORD_BYTES"),
        ("client/src/service/record.rs", "MAX_BYTES"),
        ("clients/go/record.go", "maxRecordBytes"),
        ("clients/python/conclave/_record.py", "_MAX_BYTES"),
    ],
    &[
        ("crates/api/src/policy/oidc/token.rs", "MAX_TOKEN_BYTES"),
        ("clients/python/conclave/_token_file.py", "_MAX_TOKEN_BYTES"),
    ],
    &[
        ("crates/registry/src/keys.rs", "EXPOSED"),
        ("client/src/registry.rs", "EXPOSED_PREFIX"),
        ("console/src/pages/services/deregister.js", "EXPOSED_PREFIX"),
    ],
    &[
        ("crates/registry/src/keys.rs", "CHECKS_PREFIX"),
        ("client/src/service/checked.rs", "CHECKS_PREFIX"),
        ("console/src/pages/services/deregister.js", "CHECKS_PREFIX"),
    ],
];

/// Returns the value of a constant in Rust, Go, Python or JavaScript: a string, a number, `A * B` or `A << B`.
fn value_of(path: &str, name: &str) -> Result<String> {
    let source = read_code(path)?;
    let mut assignments = source.lines().filter_map(|line| line.split_once(" = "));
    let (_, expression) = assignments
        .find(|(declaration, _)| declaration.split([' ', ':']).any(|word| word == name))
        .with_context(|| format!("{path} does not define {name}"))?;

    let expression = expression.trim_end_matches(';');
    Ok(match expression.split(' ').collect::<Vec<_>>()[..] {
        [left, "*", right] => (left.parse::<u64>()? * right.parse::<u64>()?).to_string(),
        [left, "<<", right] => (left.parse::<u64>()? << right.parse::<u32>()?).to_string(),
        _ => expression.trim_start_matches('b').to_owned(),
    })
}

#[test]
fn copies_of_a_constant_have_its_value() -> Result<()> {
    for places in SHARED {
        let (source_path, source_name) = places[0];
        let expected = value_of(source_path, source_name)?;
        for (path, name) in &places[1..] {
            let actual = value_of(path, name)?;
            ensure!(actual == expected, "{name} is {actual} in {path}, but {expected} in {source_path}");
        }
    }
    Ok(())
}

#[test]
fn the_console_knows_the_registrys_prefixes() -> Result<()> {
    let console = read("console/src/pages/keys/internal.js")?;
    let listed = between(&console, "INTERNAL_PREFIXES = [", "]")?;
    let mut copies: Vec<_> = listed.split(',').map(str::trim).filter(|prefix| !prefix.is_empty()).collect();

    let keys = read_code("crates/registry/src/keys.rs")?;
    let consul_prefix = value_of("crates/registry/src/consul_records.rs", "RECORDS")?;
    let byte_strings = keys.lines().filter_map(|line| between(line, ": &[u8] = b", ";").ok());
    let mut prefixes: Vec<_> = byte_strings.chain([consul_prefix.as_str()]).collect();

    copies.sort_unstable();
    prefixes.sort_unstable();
    ensure!(copies == prefixes, "the console lists {copies:?}, but the registry has {prefixes:?}");
    Ok(())
}

#[test]
fn charts_and_packages_have_the_workspaces_version() -> Result<()> {
    let version = env!("CARGO_PKG_VERSION");
    let mut expected_lines = vec![
        ("clients/python/pyproject.toml".to_owned(), format!("version = \"{version}\"")),
        ("clients/node/package.json".to_owned(), format!("  \"version\": \"{version}\",")),
    ];
    for chart in ["conclave", "conclave-cluster", "conclave-operator", "conclave-sync"] {
        let path = format!("charts/{chart}/Chart.yaml");
        expected_lines.extend(["version", "appVersion"].map(|key| (path.clone(), format!("{key}: {version}"))));
    }

    for (path, expected) in expected_lines {
        ensure!(read(&path)?.lines().any(|line| line == expected), "{path} should have the line `{expected}`");
    }
    Ok(())
}

/// The charts ask for the image with their own version, so a guide with another tag would not work.
#[test]
fn the_guides_tag_the_image_with_the_workspaces_version() -> Result<()> {
    let mut compared = 0;
    for path in source_files()?.iter().filter(|path| path.ends_with(".md")) {
        let text = read(path)?.replace("conclave-dev/conclave:", "$REPOSITORY:");
        for rest in text.split("$REPOSITORY:").skip(1) {
            let tag = rest.split([' ', '|', '`', '\n']).next().unwrap_or_default();
            ensure!(tag == env!("CARGO_PKG_VERSION"), "{path} gives the image the tag {tag}");
            compared += 1;
        }
    }

    ensure!(compared > 0, "no guide names the image");
    Ok(())
}
