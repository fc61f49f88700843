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
pub(super) const P99: Field = |sample| sample.p99_ms;
pub(super) const WRITTEN: Field = |sample| sample.written_per_op;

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

    fn ratio(&self, field: Field) -> Ratio {
        Ratio::of(&self.values(field))
    }

    fn pair(&self, field: Field) -> String {
        pair(self.values(field))
    }

    /// Describes the goal if this row misses it.
    fn missed(&self, goal: Goal) -> Option<String> {
        let (name, field, bound) = match goal {
            Goal::RateAtLeast(bound) => return (self.ratio(RATE).median < bound).then(|| format!("ops/s ≥ {bound}")),
            Goal::CpuAtMost(bound) => ("CPU", CPU, bound),
            Goal::P99AtMost(bound) => ("p99", P99, bound),
            Goal::WrittenAtMost(bound) => ("disk", WRITTEN, bound),
        };
        (self.ratio(field).median > bound).then(|| format!("{name} ≤ {bound:.3}"))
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

pub(super) fn markdown(page: &Page) -> String {
    let headers = ["Load", "ops/s", "Ratio", "CPU µs/op", "Ratio", "p50 ms", "p99 ms", "Disk bytes/op", "Missed goal"];
    let has_goals = page.rows.iter().any(|row| !row.goals.is_empty());
    let headers = &headers[..headers.len() - usize::from(!has_goals)];
    let loads = page.rows.iter().map(|row| {
        let [rate, cpu, p50, p99, written] = [RATE, CPU, P50, P99, WRITTEN].map(|field| row.pair(field));
        let [rate_ratio, cpu_ratio] = [RATE, CPU].map(|field| row.ratio(field).to_string());
        let missed: Vec<_> = row.goals.iter().filter_map(|goal| row.missed(*goal)).collect();
        [row.name.clone(), rate, rate_ratio, cpu, cpu_ratio, p50, p99, written, missed.join(", ")][..headers.len()]
            .to_vec()
    });
    let columns = if page.figures.iter().any(|figure| figure.goal.is_some()) { 4 } else { 3 };
    let figures = page.figures.iter().map(|figure| {
        let ratio = Ratio::of(&figure.values);
        let goal =
            figure.goal.map(|goal| format!("{goal:.2}, {}", if ratio.median <= goal { "met" } else { "missed" }));
        [figure.name.clone(), pair(figure.values.clone()), ratio.to_string(), goal.unwrap_or_default()][..columns]
            .to_vec()
    });
    let figures = table(&["Measure (lower is better)", "Median", "Ratio", "Goal"][..columns], figures);
    table(headers, loads) + &figures + &page.report.markdown()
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
            for cell in &column.cells {
                if !measures.contains(&&cell.measure) {
                    measures.push(&cell.measure);
                }
            }
        }

        let rows = measures.into_iter().map(|measure| {
            let cells = self.columns.iter().map(|column| column.cells.iter().find(|cell| cell.measure == *measure));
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
            None => self.cells.push(Cell { measure: measure.to_owned(), samples: vec![value], limit: limit.into() }),
        }
    }
}

impl Cell {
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

    #[test]
    fn ratios_compare_paired_runs() {
        let side = |costs: [f64; 3]| costs.map(|server_cpu_us| Sample { server_cpu_us, ..Sample::default() }).to_vec();
        let row =
            Row { name: String::new(), goals: Vec::new(), samples: [side([1.0, 6.0, 30.0]), side([4.0, 8.0, 60.0])] };
        assert_eq!(row.ratio(CPU), Ratio { median: 0.5, min: 0.25, max: 0.75 });
        assert_eq!([0.49, 0.5].map(|bound| row.missed(Goal::CpuAtMost(bound)).is_none()), [false, true]);
    }
}
