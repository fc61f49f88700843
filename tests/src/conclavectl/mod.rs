//! Compares the output and exit codes of `conclavectl` and the real `etcdctl`.
//!
//! Each tool has its own server with the same history, so a mutating command runs once on each. A difference
//! is a failure unless its case gives a reason.

mod cases;

use anyhow::{Context, Result};

use crate::{
    etcdctl::{Bare, Ctl, FORMATS, Printed, without_numbers},
    process::{Kind, Options, Server},
};
use cases::{CASES, Case, Forms};

/// The result of one case on one kind of server.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Outcome {
    Same,
    /// An expected difference and its reason.
    Differs(&'static str),
    /// An unexpected difference in one output format.
    Broken {
        form: &'static str,
        theirs: String,
        ours: String,
    },
}

/// The outcomes of one case.
#[derive(Clone, Debug)]
pub struct Row {
    case: &'static Case,
    outcomes: Vec<(Kind, Outcome)>,
}

impl Row {
    /// Differences that nothing explains.
    #[must_use]
    pub fn broken(&self) -> Vec<String> {
        let each = |(kind, outcome): &(Kind, Outcome)| match outcome {
            Outcome::Broken { form, theirs, ours } => {
                let (line, server) = (self.case.line, kind.name());
                Some(format!("{line} ({form}, against {server})\n  etcdctl:     {theirs}\n  conclavectl: {ours}"))
            }
            Outcome::Same | Outcome::Differs(_) => None,
        };
        self.outcomes.iter().filter_map(each).collect()
    }
}

/// Two tools, each with its server, which are of one kind.
struct Pair {
    kind: Kind,
    /// etcdctl, then conclavectl.
    tools: [Ctl; 2],
    leases: [String; 2],
    _servers: [Server; 2],
}

impl Pair {
    async fn start(kind: Kind) -> Result<Self> {
        let options = Options { flags: vec!["--bcrypt-cost=4".to_owned()], ..Options::default() };
        let servers = [Server::start(kind, &options)?, Server::start(kind, &options)?];
        let theirs = Ctl::new(&servers[0]).await?;
        let ours = Ctl::with(&servers[1], Bare::conclavectl(servers[1].client)?).await?;
        Ok(Self { kind, tools: [theirs, ours], leases: Default::default(), _servers: servers })
    }

    fn run(&mut self, case: &'static Case) -> Result<Outcome> {
        let mut outcome = Outcome::Same;
        for form in case.forms.names() {
            let mut displayed = Vec::new();
            for tool in 0..2 {
                displayed.push(self.one(tool, case, form)?);
            }
            let [theirs, ours] = [0, 1].map(|tool| describe(case, &displayed[tool]));
            if theirs != ours {
                outcome = case.differs.map_or(Outcome::Broken { form, theirs, ours }, Outcome::Differs);
                if matches!(outcome, Outcome::Broken { .. }) {
                    break;
                }
            }
        }
        // An expected difference that no longer occurs is out of date.
        if outcome == Outcome::Same && case.differs.is_some() && self.kind == Kind::Etcd {
            let (theirs, ours) = ("said to differ".to_owned(), "does not".to_owned());
            outcome = Outcome::Broken { form: "all", theirs, ours };
        }
        Ok(outcome)
    }

    fn one(&mut self, tool: usize, case: &Case, form: &'static str) -> Result<Printed> {
        let line = case.line.replace("LEASE", &self.leases[tool]);
        let mut words = words(&line);
        if case.forms != Forms::Default {
            words.push(format!("--write-out={form}"));
        }
        let words: Vec<&str> = words.iter().map(String::as_str).collect();
        let printed = self.tools[tool].run(&words, case.stdin).with_context(|| case.line)?;
        if case.line.starts_with("lease grant") && self.leases[tool].is_empty() && printed.success {
            let id = printed.out.split(' ').nth(1).context("missing lease ID")?.to_owned();
            self.tools[tool].name_lease(i64::from_str_radix(&id, 16)?);
            self.leases[tool] = id;
        }
        Ok(printed)
    }
}

/// Words of a line; single quotes hold one together.
fn words(line: &str) -> Vec<String> {
    let quoted = line.split('\'').enumerate();
    let parts = quoted.flat_map(|(n, part)| match n % 2 {
        0 => part.split_whitespace().map(str::to_owned).collect(),
        _ => vec![part.to_owned()],
    });
    parts.collect()
}

/// Returns the normalized output, errors and exit code.
fn describe(case: &Case, printed: &Printed) -> String {
    let name = |text: &str| text.replace("conclavectl", "etcdctl");
    let out = name(&printed.out);
    let out = if case.ignores_numbers { mask_hex_ids(&without_numbers(&out)) } else { out };
    format!("exit code {:?}, {out:?}, {:?}", printed.code, printed.errors.iter().map(|e| name(e)).collect::<Vec<_>>())
}

/// Masks the hex letters that remain of random IDs after digits are masked.
fn mask_hex_ids(text: &str) -> String {
    let hex = |word: &str| word.contains('#') && word.chars().all(|c| "#abcdef".contains(c));
    let parts = text.split_inclusive(|c: char| !(c.is_alphanumeric() || c == '#'));
    parts
        .map(|part| {
            let word = part.trim_end_matches(|c: char| !(c.is_alphanumeric() || c == '#'));
            if hex(word) { part.replacen(word, "#", 1) } else { part.to_owned() }
        })
        .collect()
}

/// Runs every case against both kinds of server.
///
/// # Errors
/// If a server or a tool cannot be started.
pub async fn compare() -> Result<Vec<Row>> {
    let mut rows: Vec<Row> = CASES.iter().map(|case| Row { case, outcomes: Vec::new() }).collect();
    let mut runs = Vec::new();
    for kind in [Kind::Etcd, Kind::Conclave] {
        let mut pair = Pair::start(kind).await?;
        let run = move || CASES.iter().map(|case| pair.run(case)).collect::<Result<Vec<_>>>();
        runs.push((kind, tokio::task::spawn_blocking(run)));
    }
    for (kind, run) in runs {
        for (row, outcome) in rows.iter_mut().zip(run.await??) {
            row.outcomes.push((kind, outcome));
        }
    }
    Ok(rows)
}

impl Forms {
    fn names(self) -> &'static [&'static str] {
        match self {
            Self::Default => &["simple"],
            Self::All => &FORMATS,
            Self::Text => &["simple", "fields", "json", "table"],
        }
    }
}
