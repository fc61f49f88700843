//! Renders results as Markdown tables: the [`Page`] of a comparison, or the [`Report`] of another benchmark.

use anyhow::{Result, ensure};
use serde::{Deserialize, Serialize};

use super::{
    middle,
    page::{Goal, Page, Row},
    sample::Sample,
};

pub(super) type Field = fn(&Sample) -> f64;

const RATE: Field = |sample| sample.ops_per_s;
pub(super) const CPU: Field = |sample| sample.server_cpu_us;
const P50: Field = |sample| sample.p50_ms;
pub(super) const WRITTEN: Field = |sample| sample.written_per_op;

/// With fewer requests, a 99th percentile depends on under ten of them. No table shows such a figure.
const MIN_REQUESTS_FOR_P99: usize = 1_000;
const EMPTY_PAIR: &str = "– / –";

/// Statistics over the ratios of paired samples.
#[derive(Debug, PartialEq)]
pub(super) struct Ratio {
    pub median: f64,
    min: f64,
    max: f64,
}

impl Ratio {
    pub(super) fn of([ours, theirs]: &[Vec<f64>; 2]) -> Self {
        let mut ratios: Vec<_> = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
        let median = middle(&mut ratios);
        Self { median, min: ratios[0], max: ratios[ratios.len() - 1] }
    }
}

impl std::fmt::Display for Ratio {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let [median, min, max] = [self.median, self.min, self.max].map(hundredths);
        write!(out, "**{median}**")?;
        if min == max { Ok(()) } else { write!(out, " ({min}–{max})") }
    }
}

pub(super) fn hundredths(ratio: f64) -> String {
    if ratio < 0.005 { "under 0.01".to_owned() } else { format!("{ratio:.2}") }
}

impl Row {
    pub(super) fn values(&self, field: Field) -> [Vec<f64>; 2] {
        self.samples.each_ref().map(|side| side.iter().map(field).collect())
    }

    /// Returns each side's 99th percentile, if both have enough requests.
    pub(super) fn p99_ms(&self) -> Option<[Vec<f64>; 2]> {
        let has_enough = self.tails.iter().all(|tail| tail.requests >= MIN_REQUESTS_FOR_P99);
        has_enough.then(|| self.tails.each_ref().map(|tail| vec![tail.p99_ms]))
    }

    fn ratio(&self, field: Field) -> Ratio {
        Ratio::of(&self.values(field))
    }

    fn pair(&self, field: Field) -> String {
        pair(self.values(field))
    }

    /// Describes the goal if this row misses it.
    fn missed(&self, goal: Goal) -> Option<String> {
        let (name, values, bound) = match goal {
            Goal::RateAtLeast(bound) => return (self.ratio(RATE).median < bound).then(|| format!("ops/s ≥ {bound}")),
            Goal::CpuAtMost(bound) => ("CPU", Some(self.values(CPU)), bound),
            Goal::P99AtMost(bound) => ("p99", self.p99_ms(), bound),
            Goal::WrittenAtMost(bound) => ("disk", Some(self.values(WRITTEN)), bound),
        };
        values.is_none_or(|values| Ratio::of(&values).median > bound).then(|| format!("{name} ≤ {bound:.3}"))
    }
}

/// Formats three digits, or the full integer part if that is longer.
pub(super) fn digits(value: f64) -> String {
    let decimals = [100.0, 10.0].iter().take_while(|bound| value < **bound).count();
    if value > 0.0 { format!("{value:.decimals$}") } else { "–".to_owned() }
}

fn pair(values: [Vec<f64>; 2]) -> String {
    values.map(|mut side| digits(middle(&mut side))).join(" / ")
}

pub(super) fn progress(row: &Row) -> String {
    let (rate, cpu) = (row.ratio(RATE).median, row.ratio(CPU).median);
    format!("{:<64} {:>18} ops/s ×{rate:<6.2} {:>16} CPU µs ×{cpu:.2}", row.name, row.pair(RATE), row.pair(CPU))
}

/// Formats the table of loads, without the columns that are empty in every row.
fn loads_table(rows: &[Row]) -> String {
    const HEADERS: [&str; 8] =
        ["Load", "ops/s", "CPU µs/op", "CPU ratio", "p50 ms", "p99 ms", "Disk bytes/op", "Missed goal"];
    let cells_of = |row: &Row| {
        let [rate, cpu, p50, written] = [RATE, CPU, P50, WRITTEN].map(|field| row.pair(field));
        let p99 = row.p99_ms().map_or(EMPTY_PAIR.to_owned(), pair);
        let missed: Vec<_> = row.goals.iter().filter_map(|goal| row.missed(*goal)).collect();
        [row.name.clone(), rate, cpu, row.ratio(CPU).to_string(), p50, p99, written, missed.join(", ")]
    };
    let rows: Vec<_> = rows.iter().map(cells_of).collect();

    let is_used = |column: &usize| rows.iter().any(|cells| !["", EMPTY_PAIR].contains(&cells[*column].as_str()));
    let columns: Vec<_> = (0..HEADERS.len()).filter(is_used).collect();
    let headers: Vec<_> = columns.iter().map(|column| HEADERS[*column]).collect();
    table(&headers, rows.iter().map(|cells| columns.iter().map(|column| cells[*column].clone()).collect()))
}

/// Formats each load's ratio of CPU times with its uncertainty, which tells whether two builds differ by a few percent.
pub(super) fn precise_cpu_ratios(page: &Page) -> String {
    let rows = page.rows.iter().map(|row| {
        let [ours, theirs] = row.values(CPU);
        let logarithms: Vec<_> = ours.iter().zip(theirs).map(|(ours, theirs)| (ours / theirs).ln()).collect();
        let count = logarithms.len() as f64;
        let mean = logarithms.iter().sum::<f64>() / count;
        let variance = logarithms.iter().map(|value| (value - mean).powi(2)).sum::<f64>() / (count - 1.0);

        let margin = 2.0 * (variance / count).sqrt();
        let [ratio, low, high] = [mean, mean - margin, mean + margin].map(f64::exp);
        vec![row.name.clone(), format!("{ratio:.3}"), format!("{low:.3}–{high:.3}")]
    });
    table(&["Load", "CPU ratio, geometric mean", "Within two standard errors"], rows)
}

pub(super) fn markdown(page: &Page) -> String {
    let columns = if page.figures.iter().any(|figure| figure.goal.is_some()) { 4 } else { 3 };
    let figures = page.figures.iter().map(|figure| {
        let ratio = Ratio::of(&figure.values);
        let goal =
            figure.goal.map(|goal| format!("{goal:.2}, {}", if ratio.median <= goal { "met" } else { "missed" }));
        [figure.name.clone(), pair(figure.values.clone()), ratio.to_string(), goal.unwrap_or_default()][..columns]
            .to_vec()
    });
    let figures = table(&["Measure (lower is better)", "Median", "Ratio", "Goal"][..columns], figures);
    loads_table(&page.rows) + &figures + &page.report.markdown() + &page.jobs.markdown()
}

pub(super) fn print(name: &str, page: &Page) {
    println!("{name}\n{}\n{}", page.versions.join("; "), markdown(page));
}

/// Formats a table, preceded by a blank line. A table without rows is omitted.
pub(super) fn table(headers: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let rows: Vec<_> = rows.map(|cells| cells.join(" | ")).collect();
    if rows.is_empty() {
        return String::new();
    }
    format!("\n| {} |\n|{}\n| {} |\n", headers.join(" | "), "---|".repeat(headers.len()), rows.join(" |\n| "))
}

/// The error of a benchmark that ran to its end, but had these results over their limits.
#[derive(Debug)]
pub(super) struct MissedLimits(pub Vec<String>);

impl std::fmt::Display for MissedLimits {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "limits were missed:\n{}", self.0.join("\n"))
    }
}

/// A table with a row for each measure, and a column for each case.
#[derive(Debug, Default, Deserialize, Serialize)]
pub(super) struct Report {
    columns: Vec<Column>,
}

#[derive(Debug, Deserialize, Serialize)]
pub(super) struct Column {
    name: String,
    cells: Vec<Cell>,
}

#[derive(Debug, Deserialize, Serialize)]
struct Cell {
    measure: String,
    samples: Vec<f64>,
    /// For a 99th percentile, the number of requests.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    requests: Option<usize>,
    /// The highest median that passes.
    #[serde(skip)]
    limit: Option<f64>,
}

impl Report {
    pub(super) fn add_column(&mut self, name: &str) -> &mut Column {
        self.columns.push(Column { name: name.to_owned(), cells: Vec::new() });
        self.columns.last_mut().expect("a column was just added")
    }

    /// Returns the named column, which is added if it is new.
    pub(super) fn column(&mut self, name: &str) -> &mut Column {
        match self.columns.iter().position(|column| column.name == name) {
            Some(index) => &mut self.columns[index],
            None => self.add_column(name),
        }
    }

    fn markdown(&self) -> String {
        let mut headers = vec!["Measure"];
        let mut measures = Vec::new();
        for column in &self.columns {
            headers.push(&column.name);
            for cell in column.shown_cells() {
                if !measures.contains(&&cell.measure) {
                    measures.push(&cell.measure);
                }
            }
        }

        let rows = measures.into_iter().map(|measure| {
            let cells = self.columns.iter().map(|column| column.shown_cells().find(|cell| cell.measure == *measure));
            [measure.clone()].into_iter().chain(cells.map(|cell| cell.map_or("–".to_owned(), Cell::text))).collect()
        });
        table(&headers, rows)
    }

    /// Prints the table, and describes the results that exceed their limits.
    pub(super) fn print(&self, title: &str) -> Vec<String> {
        println!("{title}\n{}", self.markdown());
        let cells = self.columns.iter().flat_map(|column| column.cells.iter().map(move |cell| (&column.name, cell)));
        let missed = cells.filter(|(_, cell)| !cell.passes());
        missed.map(|(column, cell)| format!("{column}: {}: {}", cell.measure, cell.text())).collect()
    }

    /// Prints the table.
    ///
    /// # Errors
    /// Fails if a result exceeds its limit.
    pub(super) fn finish(self, title: &str) -> Result<()> {
        let missed = self.print(title);
        ensure!(missed.is_empty(), MissedLimits(missed));
        Ok(())
    }
}

impl Column {
    /// Adds a sample. The table shows the median, lowest and highest sample of each measure.
    pub(super) fn add(&mut self, measure: &str, value: f64) {
        self.add_limited(measure, value, None);
    }

    pub(super) fn add_limited(&mut self, measure: &str, value: f64, limit: impl Into<Option<f64>>) {
        eprintln!("{}: {measure}: {}", self.name, number(value));
        match self.cells.iter_mut().find(|cell| cell.measure == measure) {
            Some(cell) => cell.samples.push(value),
            None => self.cells.push(Cell::new(measure, value, limit.into())),
        }
    }

    /// Adds a 99th percentile. The limit applies even if there are too few requests for the table.
    pub(super) fn add_p99(&mut self, measure: &str, value: f64, requests: usize, limit: Option<f64>) {
        self.cells.push(Cell { requests: Some(requests), ..Cell::new(measure, value, limit) });
    }

    fn shown_cells(&self) -> impl Iterator<Item = &Cell> {
        self.cells.iter().filter(|cell| cell.requests.is_none_or(|requests| requests >= MIN_REQUESTS_FOR_P99))
    }
}

impl Cell {
    fn new(measure: &str, value: f64, limit: Option<f64>) -> Self {
        Self { measure: measure.to_owned(), samples: vec![value], requests: None, limit }
    }

    fn passes(&self) -> bool {
        self.limit.is_none_or(|limit| middle(&mut self.samples.clone()) <= limit)
    }

    fn text(&self) -> String {
        let mut sorted = self.samples.clone();
        let median = number(middle(&mut sorted));
        let limit = self.limit.map(|limit| format!(", limit {limit}")).unwrap_or_default();
        match sorted[..] {
            [min, .., max] if min < max => format!("{median} ({}–{}){limit}", number(min), number(max)),
            _ => median + &limit,
        }
    }
}

fn number(value: f64) -> String {
    if value.fract() == 0.0 { value.to_string() } else { digits(value) }
}

#[cfg(test)]
#[allow(clippy::unwrap_used, reason = "a test fails by panicking")]
mod tests {
    use super::*;

    #[test]
    fn a_report_fails_unless_the_median_is_within_its_limit() {
        let passes = |samples: &[f64]| {
            let mut report = Report::default();
            let column = report.add_column("case");
            samples.iter().for_each(|sample| column.add_limited("ratio", *sample, 2.0));
            report.finish("test").inspect_err(|error| assert!(error.is::<MissedLimits>())).is_ok()
        };
        assert!(passes(&[9.0, 1.0, 2.0]));
        assert!(!passes(&[1.0, 9.0, 3.0]));
        assert!(!passes(&[f64::NAN]));
    }

    fn page_with(samples: [Vec<Sample>; 2]) -> Page {
        let mut page = Page::default();
        page.row("load", &[], samples).unwrap();
        page
    }

    /// Returns a sample of `count` requests, of which `stalled` took 500 ms and the others 7 ms.
    fn requests(count: usize, stalled: usize) -> Sample {
        let latencies_ns = [vec![500e6; stalled], vec![7e6; count - stalled]].concat();
        Sample { latencies_ns, ..Sample::default() }
    }

    #[test]
    fn a_p99_is_of_all_samples_together_and_is_stored() {
        // The first sample's own percentile is 500 ms on both sides.
        let page = page_with([vec![requests(500, 10), requests(500, 0)], vec![requests(500, 11), requests(500, 0)]]);
        let stored: Page = serde_json::from_str(&serde_json::to_string(&page).unwrap()).unwrap();
        assert!(markdown(&stored).contains("| 7.00 / 500 |"), "{}", markdown(&stored));
    }

    #[test]
    fn no_table_shows_a_p99_of_too_few_requests() {
        let mut page = page_with([vec![requests(5_000, 0)], vec![requests(500, 0), requests(499, 0)]]);
        page.report.column("case").add_p99("short p99", 7.0, 999, None);
        page.report.column("case").add_p99("long", 8.0, 1_000, None);

        let text = markdown(&page);
        assert!(!text.contains("p99") && !text.contains('7'), "{text}");
        assert!(text.contains("| long | 8 |"), "{text}");
    }

    #[test]
    fn ratios_compare_paired_runs() {
        let side = |costs: [f64; 3]| costs.map(|server_cpu_us| Sample { server_cpu_us, ..Sample::default() }).to_vec();
        let page = page_with([side([1.0, 6.0, 30.0]), side([4.0, 8.0, 60.0])]);
        let row = &page.rows[0];
        assert!(precise_cpu_ratios(&page).contains("| 0.454 | 0.239–0.863 |"), "{}", precise_cpu_ratios(&page));
        assert_eq!(row.ratio(CPU), Ratio { median: 0.5, min: 0.25, max: 0.75 });
        assert_eq!([0.49, 0.5].map(|bound| row.missed(Goal::CpuAtMost(bound)).is_none()), [false, true]);
    }
}
