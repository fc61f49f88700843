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
    Measure, Page, Plan, Steady, cores, deployed, deployment, discovery, distant, etcd_tool, fleet, flood, history,
    jobs, lock_syncs, machine, many, memory, middle, one,
    report::{self, Report, table},
    sessions::{self, Part},
    single_threads, stacks,
    summary::{self, Summary},
    tails, threads, three,
};

const START: &str = "<!-- results: ";
const END: &str = "<!-- end -->";

/// The number of samples of each row.
const ROUNDS: u32 = 3;

/// Each section's name, its comparison, and its loads if it does not show them all. The most important are first.
const SECTIONS: [(&str, Measure, &[&str]); 21] = [
    ("zones", distant::zones, &[]),
    ("etcd-tool", etcd_tool::run, &[]),
    ("cores", cores::run, &[]),
    ("lock-syncs", lock_syncs::run, &[]),
    ("deployed", deployed::run, DEPLOYED),
    ("fleet", fleet::run, &["1,000 applications"]),
    ("jobs", job_page, &[]),
    ("memory", memory::run, &[]),
    ("tail-latency", tails::run, &[]),
    ("three-members", |plan| three::run(&brief(plan)), THREE_MEMBERS),
    ("flood", |plan| flood::run(&brief(plan)), &["writes"]),
    ("history", history::run, HISTORY),
    ("many-keys", |plan| many::run(&brief(plan)), &["3 M"]),
    ("capacity", |plan| session_page(plan, Part::Rest), &[]),
    ("one-member", |plan| one::run(&brief(plan)), ONE_MEMBER),
    ("discovery", |plan| discovery::run(discovery::Size::published(plan.shrink), plan.rounds), &[]),
    ("stacks", |plan| stacks::run(&brief(plan)), &[]),
    ("threads", threads::run, &[]),
    ("single-threads", single_threads::run, &[]),
    ("applications", |plan| session_page(plan, Part::Applications), &[]),
    ("deployment", |plan| page_of(deployment::measure(&deployment::Plan::published(plan))), &[]),
];
const DEPLOYED: &[&str] = &[
    "secured: put 256 B, 64 clients, to all members",
    "secured: get, 64 clients, to all members",
    "secured: mutex handover, 16 contenders",
    "plain: put 256 B, 64 clients, to all members",
    "plain: get, 64 clients, to all members",
];
const HISTORY: &[&str] = &[
    "old paged list, 1% changed, 500 B",
    "old paged list, 1% changed, 2 KB",
    "old paged list, all changed, 500 B",
    "old paged list, all changed, 2 KB",
    "count at an old revision, 500 B",
    "count at an old revision, 2 KB",
    "modelled Kubernetes, 5,000 nodes",
];
const ONE_MEMBER: &[&str] = &[
    "put 256 B, 1 client",
    "put 256 B, 64 clients",
    "get, 64 clients",
    "list of 500 × 1 KiB, 16 clients",
    "events, 1,000 watchers of one prefix",
];
const THREE_MEMBERS: &[&str] = &["put 256 B, 1 client, to the leader", three::IDLE, three::GAP];

#[derive(Debug, clap::Args)]
pub(super) struct Selection {
    /// Measure only these sections, and keep the stored samples of the others.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(SECTIONS.map(|(name, ..)| name)))]
    section: Vec<String>,
    /// Leave out these sections.
    #[arg(long, value_delimiter = ',', value_parser = PossibleValuesParser::new(SECTIONS.map(|(name, ..)| name)))]
    except: Vec<String>,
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

/// Measures the selected sections, and updates the pages after each.
///
/// # Errors
/// Fails if a section did, but only after measuring the others.
pub(super) fn publish(Selection { section: chosen, except, only, commit, trial, steady }: &Selection) -> Result<()> {
    let commit = commit.clone().unwrap_or_else(super::commit);
    let output_dir = trial.as_deref().unwrap_or(root());
    let (seconds, rounds, shrink) = if trial.is_some() { (1, 1, 50) } else { (2, ROUNDS, 1) };
    let steady = if trial.is_some() { Steady { steady_seconds: 1 } } else { *steady };
    ensure!(only.is_none() || chosen == &["jobs"], "--only needs --section jobs");

    let (mut durations, mut failed) = (Vec::new(), Vec::new());
    let has = |sections: &[String], name: &str| sections.iter().any(|section| section == name);
    let is_chosen = |name: &str| (chosen.is_empty() || has(chosen, name)) && !has(except, name);
    for (name, measure, names) in SECTIONS.into_iter().filter(|(name, ..)| is_chosen(name)) {
        let started = Instant::now();
        // Otherwise the previous section's files would count as bytes written by this one.
        rustix::fs::sync();
        let zones = distant::Zones::default();
        let plan = Plan { seconds, rounds, only: only.clone(), shrink, steady, zones, names };
        let outcome = measure(&plan).and_then(|page| store(output_dir, name, page, &commit, only.is_some()));
        if let Err(error) = outcome {
            eprintln!("the section {name} failed: {error:#}");
            failed.push(name);
        }
        let elapsed_seconds = started.elapsed().as_secs().to_string();
        eprintln!("the section {name} took {elapsed_seconds} s");
        durations.push(vec![name.to_owned(), elapsed_seconds]);
    }

    println!("{}", table(&["Section", "Seconds"], durations.into_iter()));
    ensure!(failed.is_empty(), "some sections failed; repeat them with --section={}", failed.join(","));
    Ok(())
}

/// Stores a section's samples, and updates the pages. A partial page replaces only its own jobs.
fn store(dir: &Path, section: &str, mut page: Page, commit: &str, is_partial: bool) -> Result<()> {
    report::print(section, &page);
    summary::check_names(section, &page)?;
    if is_partial && path_of(dir, section).exists() {
        let earlier = load(dir, section)?;
        ensure!(earlier.commit == commit, "the other rows are of commit {}", earlier.commit);
        page.jobs = page.jobs.over(earlier.page.jobs);
    }
    // The table shows a failed job as such, so the other rows are still worth writing.
    let outcome = page.jobs.check();

    let json = serde_json::to_string(&Run { commit: commit.to_owned(), machine: machine(), page })?;
    let one_sample_per_line = json.replace("},{\"", "},\n{\"");
    write(&path_of(dir, section), &(one_sample_per_line + "\n"))?;

    let files = generate_from(dir).context("the samples are stored, but the pages are not updated")?;
    files.iter().try_for_each(|(path, text)| write(&dir.join(path), text)).and(outcome)
}

/// Returns the plan with the shortest samples.
fn brief(plan: &Plan) -> Plan {
    Plan { seconds: 1, ..plan.clone() }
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
