//! Renders the chart and the table that open `docs/benchmarks.md`.

use std::{collections::BTreeMap, fmt::Write as _};

use anyhow::{Result, ensure};

use super::{
    Page, memory,
    page::Row,
    report::{self, Ratio, hundredths, table},
    tails, three,
};

/// A label, the section and name of the samples, and their field if they are of a load.
type Source = (&'static str, &'static str, &'static str, Option<Field>);
type Field = fn(&Row) -> Option<[Vec<f64>; 2]>;

const CPU: Field = |row| Some(row.values(report::CPU));
const WRITTEN: Field = |row| Some(row.values(report::WRITTEN));
const P99: Field = Row::p99_ms;

const KUBERNETES: &str = "modelled Kubernetes, 5,000 nodes";
const FLEET: &str = "fleet";
const DEPLOYED: &str = "deployed";
const ETCD_TOOL: &str = "etcd-tool";
const SOURCES: &[Source] = &[
    ("Fleet on etcd's client: CPU", FLEET, "1,000 applications on etcd's client: CPU, ms/s", None),
    ("Fleet on etcd's client: memory", FLEET, "1,000 applications on etcd's client: memory, MB", None),
    ("Deployed: CPU per put", DEPLOYED, "secured: put 256 B, 64 clients, to all members", Some(CPU)),
    ("Deployed: CPU per get", DEPLOYED, "secured: get, 64 clients, to all members", Some(CPU)),
    ("Deployed: CPU per mutex handover", DEPLOYED, "secured: mutex handover, 16 contenders", Some(CPU)),
    ("etcd's tool: CPU per get", ETCD_TOOL, "one port, `--conns=8`: CPU per get, µs", None),
    (
        "etcd's tool, separate HTTP port: CPU per get",
        ETCD_TOOL,
        "separate HTTP port, `--conns=8`: CPU per get, µs",
        None,
    ),
    ("Zones: median put to the leader", "zones", "2 ms apart, 2000 puts per second to the leader: p50, ms", None),
    ("Zones: median put to a follower", "zones", "2 ms apart, 2000 puts per second to a follower: p50, ms", None),
    ("Memory of three empty members", "memory", "plain: empty, MiB", None),
    ("Memory after 50,000 puts", "memory", "plain: peak after 50,000 puts, MiB", None),
    ("Memory after 300,000 overwrites", "memory", memory::OVERWRITES, None),
    ("Puts that arrive alone: p99", "tail-latency", tails::LONE_PUTS, Some(P99)),
    ("Puts of 100 KiB: p99", "tail-latency", tails::LARGE_PUTS, Some(P99)),
    ("Modelled Kubernetes: CPU per write", "history", KUBERNETES, Some(CPU)),
    ("Modelled Kubernetes: disk writes per write", "history", KUBERNETES, Some(WRITTEN)),
    ("CPU per old list, 1% changed", "history", "old paged list, 1% changed, 2 KB: CPU, ms", None),
    ("CPU per old list, all changed", "history", "old paged list, all changed, 2 KB: CPU, ms", None),
    ("CPU per count at an old revision", "history", "count at an old revision, 2 KB: CPU, ms", None),
    ("Write beside a flood of writes", "flood", "flood of writes: median write under the lock, ms", None),
    ("Write gap after the leader is killed", "three-members", three::GAP, None),
    ("3 million keys: memory", "many-keys", "3 M keys: peak memory, MB", None),
    ("3 million keys: restart", "many-keys", "3 M keys: restart after SIGKILL, s", None),
    ("3 million keys: disk space before compaction", "many-keys", "3 M keys: on disk, MB", None),
];

struct Line {
    label: &'static str,
    section: &'static str,
    ratio: f64,
}

/// Conclave's costs relative to etcd's: the fleet, the deployed shape, etcd's tool and the rest, each in ascending order.
pub(super) struct Summary(Vec<Line>);

/// Fails unless a section that was just measured has all rows that the summary takes from it.
pub(super) fn check_names(section: &str, page: &Page) -> Result<()> {
    let names = || page.rows.iter().map(|row| &row.name).chain(page.figures.iter().map(|figure| &figure.name));
    for (.., name, _) in SOURCES.iter().filter(|source| source.1 == section) {
        ensure!(names().any(|measured| measured == name), "{section} has no samples of {name:?}");
    }
    Ok(())
}

impl Summary {
    /// Leaves out the rows that are not measured yet, and percentiles of too few requests.
    pub(super) fn of(pages: &BTreeMap<&str, Page>) -> Self {
        let mut lines = Vec::new();
        for &(label, section, name, field) in SOURCES {
            let Some(page) = pages.get(section) else { continue };
            let found = match field {
                Some(field) => page.rows.iter().find(|row| row.name == name).and_then(field),
                None => page.figures.iter().find(|figure| figure.name == name).map(|figure| figure.values.clone()),
            };
            let Some(values) = found else { continue };
            lines.push(Line { label, section, ratio: Ratio::of(&values).median });
        }
        lines.sort_by(|left, right| left.ratio.total_cmp(&right.ratio));
        lines.sort_by_key(|line| (line.section != FLEET, line.section != DEPLOYED, line.section != ETCD_TOOL));
        Self(lines)
    }

    pub(super) fn table(&self) -> String {
        let link = |line: &Line| {
            let heading = if line.section == ETCD_TOOL { "with-etcds-own-tool" } else { line.section };
            format!("[{}](internals/measurements.md#{heading})", line.label)
        };
        let rows = self.0.iter().map(|line| vec![link(line), hundredths(line.ratio)]);
        table(&["Lower is better", "Conclave ÷ etcd"], rows)
    }

    /// Draws each ratio as a bar from 1, on a logarithmic scale.
    pub(super) fn chart(&self) -> String {
        const LINE_HEIGHT: usize = 24;
        const TOP: usize = 56;
        const TICKS: [f64; 7] = [0.01, 0.03, 0.1, 0.3, 1.0, 3.0, 10.0];
        const BETTER: &str = "#0072b2";
        const WORSE: &str = "#d55e00";
        let x_of = |ratio: f64| (660.0 + 160.0 * ratio.clamp(0.01, 10.0).log10()).round();
        let equal = x_of(1.0);
        let bottom = TOP + LINE_HEIGHT * self.0.len();

        let mut svg = format!(
            "<svg xmlns='http://www.w3.org/2000/svg' width='850' height='{}' font-family='sans-serif' font-size='13'>\n\
             <rect width='100%' height='100%' fill='white'/>\n\
             <text x='325' y='22' text-anchor='end' font-weight='bold'>Conclave ÷ etcd, logarithmic</text>\n\
             <text x='{equal}' dx='-10' y='22' text-anchor='end' fill='{BETTER}'>← Conclave is better</text>\n\
             <text x='{equal}' dx='10' y='22' fill='{WORSE}'>etcd is better →</text>\n",
            bottom + 10,
        );
        for tick in TICKS {
            let x = x_of(tick);
            let _ = writeln!(
                svg,
                "<path d='M{x} {TOP}V{bottom}' stroke='#ddd'/><text x='{x}' y='48' text-anchor='middle'>{tick}</text>"
            );
        }
        for (y, line) in (TOP + LINE_HEIGHT / 2..).step_by(LINE_HEIGHT).zip(&self.0) {
            let (colour, anchor, gap) = if line.ratio <= 1.0 { (BETTER, "start", 6) } else { (WORSE, "end", -6) };
            let _ = writeln!(
                svg,
                "<text x='325' y='{y}' dy='4' text-anchor='end'>{}</text>\
                 <path d='M{equal} {y}H{}' stroke='{colour}' stroke-width='15'/>\
                 <text x='{equal}' dx='{gap}' y='{y}' dy='4' text-anchor='{anchor}'>{}</text>",
                line.label,
                x_of(line.ratio),
                hundredths(line.ratio),
            );
        }
        format!("{svg}<path d='M{equal} {TOP}V{bottom}' stroke='black'/>\n</svg>\n")
    }
}
