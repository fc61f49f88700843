//! Measures the figures in the docs, stores their samples in `docs/benchmarks/SECTION.json`, and renders them.
//!
//! Only the text between `<!-- results: NAME -->` and `<!-- end -->` is generated. The page names the commit and the
//! machine of each section.

use std::{
    cmp::Reverse,
    collections::BTreeMap,
    fs,
    path::{Path, PathBuf},
    time::Instant,
};

use anyhow::{Context, Result, ensure};
use clap::builder::PossibleValuesParser;
use conclave_tests::process::root;
use serde::{Deserialize, Serialize};

use super::{
    Measure, Page, Plan, Steady, consul_keys, deployed, deployment, discovery, etcd_tool, fleet, flood, history, jobs,
    machine, many, memory, middle, one,
    report::{self, Report, table},
    sessions::{self, Part},
    stacks,
    summary::{self, Summary},
    tails, threads, three,
};

const START: &str = "<!-- results: ";
const END: &str = "<!-- end -->";

/// Each section's name, its comparison, and its loads if it does not show them all.
const SECTIONS: [(&str, Measure, &[&str]); 19] = [
    ("jobs", job_page, &[]),
    ("fleet", fleet::run, &["100 applications", "1,000 applications"]),
    ("sessions", |plan| session_page(plan, Part::Cost), &[]),
    ("capacity", |plan| session_page(plan, Part::Capacity), &[]),
    ("applications", |plan| session_page(plan, Part::Applications), &[]),
    ("deployment", |plan| page_of(deployment::measure(&deployment::Plan::published(plan.shrink))), &[]),
    // The headline figures get more and longer samples.
    ("deployed", |plan| deployed::run(&Plan { seconds: 2 * plan.seconds, rounds: 2, ..plan.clone() }), &[]),
    ("etcd-tool", etcd_tool::run, &[]),
    ("memory", |plan| memory::run(&Plan { rounds: 2, ..plan.clone() }), &[]),
    ("tail-latency", |plan| tails::run(&Plan { rounds: 2, ..plan.clone() }), &[]),
    ("stacks", |plan| stacks::run(&Plan { rounds: 2, ..plan.clone() }), &[]),
    ("history", history::run, &[]),
    ("threads", threads::run, &[]),
    ("one-member", one::run, ONE_MEMBER),
    ("three-members", three::run, THREE_MEMBERS),
    ("flood", |plan| flood::run(&Plan { seconds: 1, ..plan.clone() }), &["writes"]),
    ("consul-keys", consul_keys::run, &[]),
    ("discovery", |plan| discovery::run(discovery::Size::published(plan.shrink)), &[]),
    ("many-keys", many::run, &["1 M", "3 M"]),
];
const ONE_MEMBER: &[&str] = &[
    "put 256 B, 1 client",
    "put 256 B, 64 clients",
    "put 100 KiB, 64 clients",
    "get, 64 clients",
    "list of 500 × 1 KiB, 16 clients",
    "events, 1,000 watchers of one prefix",
    "Lock service, 16 clients on one lock",
    "noise: put 256 B, 64 clients, Conclave on both sides",
];
const THREE_MEMBERS: &[&str] =
    &["put 256 B, 1 client, to the leader", "put 256 B, 1,000 clients, to all members", three::IDLE, three::GAP];

#[derive(Debug, clap::Args)]
pub(super) struct Selection {
    /// Measure only these sections, and keep the stored samples of the others.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(SECTIONS.map(|(name, ..)| name)))]
    section: Vec<String>,
    /// With `--section jobs`, measure only the rows that contain this again, on the commit of the others.
    #[arg(long)]
    only: Option<String>,
    /// The commit that the server was built from, if it is not the current one.
    #[arg(long)]
    commit: Option<String>,
    /// Only try the benchmarks, with little data, and write the results to this directory.
    #[arg(long, value_name = "DIRECTORY")]
    trial: Option<PathBuf>,
    #[command(flatten)]
    steady: Steady,
}

#[derive(Deserialize, Serialize)]
struct Run {
    commit: String,
    machine: String,
    page: Page,
}

pub(super) fn publish(Selection { section: chosen, only, commit, trial, steady }: &Selection) -> Result<()> {
    let commit = commit.clone().unwrap_or_else(super::commit);
    let output_dir = trial.as_deref().unwrap_or(root());
    let (seconds, shrink) = if trial.is_some() { (1, 50) } else { (2, 1) };
    let steady = if trial.is_some() { Steady { steady_seconds: 1 } } else { *steady };
    ensure!(only.is_none() || chosen == &["jobs"], "--only needs --section jobs");

    let mut outcome = Ok(());
    let is_chosen = |name: &str| chosen.is_empty() || chosen.iter().any(|one| one == name);
    for (name, measure, names) in SECTIONS.into_iter().filter(|(name, ..)| is_chosen(name)) {
        let started = Instant::now();
        // Otherwise the previous section's files would count as bytes written by this one.
        rustix::fs::sync();
        let mut page =
            measure(&Plan { seconds, rounds: 1, only: only.clone(), shrink, steady, names }).context(name)?;
        report::print(&format!("{name}, in {} s", started.elapsed().as_secs()), &page);
        summary::check_names(name, &page)?;
        if only.is_some() && path_of(output_dir, name).exists() {
            let earlier = load(output_dir, name)?;
            ensure!(earlier.commit == commit, "the other rows are of commit {}", earlier.commit);
            page.jobs = page.jobs.over(earlier.page.jobs);
        }
        // The table shows a failed job as such, so the other rows are still worth writing.
        outcome = outcome.and(page.jobs.check());

        let json = serde_json::to_string(&Run { commit: commit.clone(), machine: machine(), page })?;
        let one_sample_per_line = json.replace("},{\"", "},\n{\"");
        write(&path_of(output_dir, name), &(one_sample_per_line + "\n"))?;
    }

    let files = generate_from(output_dir).context("the samples are stored, but the pages are not updated")?;
    files.iter().try_for_each(|(path, text)| write(&output_dir.join(path), text)).and(outcome)
}

fn job_page(plan: &Plan) -> Result<Page> {
    Ok(Page {
        jobs: jobs::run(&jobs::Plan { only: Vec::from_iter(plan.only.clone()), shrink: plan.shrink })?,
        ..Page::against_etcd()?
    })
}

fn session_page(plan: &Plan, part: Part) -> Result<Page> {
    let Page { report, .. } = page_of(sessions::measure(&sessions::Plan::published(plan.shrink), part))?;
    Ok(Page { report, ..Page::against_etcd()? })
}

fn page_of(measure: impl Future<Output = Result<Report>>) -> Result<Page> {
    let report = tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(measure)?;
    Ok(Page { report, ..Page::default() })
}

fn write(path: &Path, text: &str) -> Result<()> {
    fs::create_dir_all(path.parent().context("a file has a directory")?)?;
    fs::write(path, text).with_context(|| path.display().to_string())
}

fn path_of(dir: &Path, section: &str) -> PathBuf {
    dir.join(format!("docs/benchmarks/{section}.json"))
}

fn load(dir: &Path, section: &str) -> Result<Run> {
    let path = path_of(dir, section);
    let read = || -> Result<Run> { Ok(serde_json::from_slice(&fs::read(&path)?)?) };
    read().with_context(|| path.display().to_string())
}

/// Renders the pages and the chart from the stored samples. Returns each file's path in the repository and its content.
///
/// # Errors
/// Fails if a page's markers are invalid, or stored samples cannot be read.
fn generate_from(dir: &Path) -> Result<[(&'static str, String); 4]> {
    let mut pages = BTreeMap::new();
    let mut sources: BTreeMap<_, Vec<_>> = BTreeMap::new();
    for name in SECTIONS.iter().map(|(name, ..)| *name).filter(|name| path_of(dir, name).exists()) {
        let Run { commit, machine, page } = load(dir, name)?;
        sources.entry(format!("commit {commit} on {machine}")).or_default().push(name);
        pages.insert(name, page);
    }

    let summary = Summary::of(&pages);
    let text_of = |name: &str| pages.get(name).map_or("\nNot measured yet.\n".to_owned(), report::markdown);
    let mut texts: BTreeMap<_, _> = SECTIONS.iter().map(|(name, ..)| (*name, text_of(name))).collect();
    texts.insert("summary", summary.table());
    texts.extend(pages.get("threads").map(|page| ("threads", thread_costs(page))));
    let no_jobs = jobs::Ranking::default();
    let ranking = pages.get("jobs").map_or(&no_jobs, |page| &page.jobs);
    texts.insert("common-jobs", ranking.common_table());
    texts.insert("lost-jobs", ranking.losses_table());
    texts.insert("source", describe_sources(sources));
    Ok([
        fill_in("docs/benchmarks.md", &texts)?,
        fill_in("docs/internals/measurements.md", &texts)?,
        fill_in("docs/operations/sizing.md", &texts)?,
        ("docs/benchmarks/summary.svg", summary.chart()),
    ])
}

/// Names the commit and machine of most sections, and then those of the others.
fn describe_sources(sections_by_source: BTreeMap<String, Vec<&str>>) -> String {
    let mut sources = Vec::from_iter(sections_by_source);
    sources.sort_by_key(|(_, sections)| Reverse(sections.len()));
    let sentences = sources.iter().enumerate().map(|(index, (source, sections))| match index {
        0 => format!("\nMeasured with `make bench` on the server of {source}.\n"),
        _ => format!("The results named `{}` are of {source}.\n", sections.join("`, `")),
    });
    sentences.collect()
}

fn thread_costs(page: &Page) -> String {
    let rows = page.figures.iter().map(|figure| {
        let [update, put] = figure.values.clone().map(|mut side| format!("{:.1}", middle(&mut side)));
        vec![figure.name.clone(), put, update]
    });
    table(&["Threads", "Put of 256 B over 1,000 keys", "Conditional update of 500 B over 200,000 keys"], rows)
}

fn fill_in(path: &'static str, texts: &BTreeMap<&str, String>) -> Result<(&'static str, String)> {
    let old = fs::read_to_string(root().join(path)).context(path)?;
    let mut parts = old.split(START);
    let mut page = parts.next().unwrap_or_default().to_owned();
    for part in parts {
        let name = part.split(' ').next().unwrap_or_default();
        let text = texts.get(name).with_context(|| format!("{path}: there are no results named {name}"))?;
        let (_, prose) = part.split_once(END).with_context(|| format!("{path}: section {name} has no {END}"))?;
        page += &format!("{START}{name} -->\n{text}\n{END}{prose}");
    }
    Ok((path, page))
}

#[cfg(test)]
mod tests {
    use conclave_tests::{generated::check_file, process::root};

    #[test]
    fn the_benchmark_reference_is_current() -> anyhow::Result<()> {
        super::generate_from(root())?.iter().try_for_each(|(path, text)| check_file(path, text))
    }
}
