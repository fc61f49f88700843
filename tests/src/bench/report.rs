//! Renders a [`Page`] as tables and a chart, using only its samples.

use std::fmt::Write as _;

use super::{
    middle,
    page::{Goal, Page, Row},
    sample::Sample,
    tables::table,
};

type Field = fn(&Sample) -> f64;

const RATE: Field = |sample| sample.ops_per_s;
const CPU: Field = |sample| sample.server_cpu_us;
const P50: Field = |sample| sample.p50_ms;
const P99: Field = |sample| sample.p99_ms;
const WRITTEN: Field = |sample| sample.written_per_op;

/// Statistics over the ratios of paired samples.
#[derive(Debug, PartialEq)]
struct Ratio {
    median: f64,
    min: f64,
    max: f64,
}

impl Ratio {
    fn of([ours, theirs]: &[Vec<f64>; 2]) -> Self {
        let mut ratios: Vec<_> = ours.iter().zip(theirs).map(|(ours, theirs)| ours / theirs).collect();
        let median = middle(&mut ratios);
        Self { median, min: ratios[0], max: ratios[ratios.len() - 1] }
    }
}

impl std::fmt::Display for Ratio {
    fn fmt(&self, out: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        write!(out, "**{:.2}**", self.median)?;
        if self.min < self.max { write!(out, " ({:.2}–{:.2})", self.min, self.max) } else { Ok(()) }
    }
}

impl Row {
    fn values(&self, field: Field) -> [Vec<f64>; 2] {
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
    let loads = page.rows.iter().map(|row| {
        let [rate, cpu, p50, p99, written] = [RATE, CPU, P50, P99, WRITTEN].map(|field| row.pair(field));
        let [rate_ratio, cpu_ratio] = [RATE, CPU].map(|field| row.ratio(field).to_string());
        let missed: Vec<_> = row.goals.iter().filter_map(|goal| row.missed(*goal)).collect();
        vec![row.name.clone(), rate, rate_ratio, cpu, cpu_ratio, p50, p99, written, missed.join(", ")]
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
    format!("Compared with {}.\n{}{figures}", page.versions.join("; "), table(&headers, loads))
}

/// Draws throughput and CPU efficiency ratios for each load, on a log2 scale.
pub(super) fn draw_chart(page: &Page) -> String {
    const LINE: usize = 26;
    const DOUBLINGS: std::ops::RangeInclusive<i32> = -3..=5;
    const BARS: [(&str, &str); 2] = [("operations per second", "#0072b2"), ("operations per CPU second", "#e69f00")];
    let x = |times: f64| 600.0 + 52.0 * times.log2().clamp((*DOUBLINGS.start()).into(), (*DOUBLINGS.end()).into());
    let (top, bottom) = (50, 50 + LINE * page.rows.len());
    let mut out = format!(
        "<svg xmlns='http://www.w3.org/2000/svg' width='900' height='{}' font-family='sans-serif' font-size='12'>\n\
         <rect width='100%' height='100%' fill='white'/><text x='10' y='20'>Relative to etcd:</text>\n",
        bottom + 10,
    );
    for (left, (meaning, colour)) in [200, 380].into_iter().zip(BARS) {
        let _ = writeln!(out, "<text x='{left}' y='20' fill='{colour}'>■ {meaning}</text>");
    }
    for times in DOUBLINGS.map(|doublings| 2_f64.powi(doublings)) {
        let (x, colour) = (x(times), if times == 1.0 { "black" } else { "#ddd" });
        let _ = writeln!(
            out,
            "<path d='M{x} {top}V{bottom}' stroke='{colour}'/><text x='{x}' y='44' text-anchor='middle'>{times}</text>"
        );
    }
    for (y, row) in (top..).step_by(LINE).zip(&page.rows) {
        let _ = writeln!(out, "<text x='420' y='{}' text-anchor='end'>{}</text>", y + 16, row.name);
        let [ours, theirs] = row.values(CPU);
        for ((y, ratio), (_, colour)) in
            [(y + 8, row.ratio(RATE)), (y + 18, Ratio::of(&[theirs, ours]))].iter().zip(BARS)
        {
            let [one, median, min, max] = [1.0, ratio.median, ratio.min, ratio.max].map(x);
            let _ = writeln!(
                out,
                "<path d='M{one} {y}H{median:.0}' stroke='{colour}' stroke-width='9'/><path d='M{min:.0} {y}H{max:.0}' stroke='black'/>\
                 <text x='{:.0}' y='{}' font-size='10'>{:.1}</text>",
                max.max(one) + 4.0,
                y + 4,
                ratio.median
            );
        }
    }
    out + "</svg>\n"
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn ratios_compare_paired_runs() {
        let side = |costs: [f64; 3]| costs.map(|server_cpu_us| Sample { server_cpu_us, ..Sample::default() }).to_vec();
        let row =
            Row { name: String::new(), goals: Vec::new(), samples: [side([1.0, 6.0, 30.0]), side([4.0, 8.0, 60.0])] };
        assert_eq!(row.ratio(CPU), Ratio { median: 0.5, min: 0.25, max: 0.75 });
        assert_eq!([0.49, 0.5].map(|bound| row.missed(Goal::CpuAtMost(bound)).is_none()), [false, true]);
    }
}
