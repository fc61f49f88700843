//! Decides whether a resource grew between the third and the last quarter of the run.

use anyhow::{Context, Result, ensure};

use crate::samples::{Kind, Sample};

/// In an hour, each block then spans one cycle of elections and CA changes.
const BLOCKS_PER_QUARTER: usize = 5;
const BLOCKS: usize = 4 * BLOCKS_PER_QUARTER;
const TOLERANCE: f64 = 0.05;

/// The mean of one resource in each block of the run.
struct Series([f64; BLOCKS]);

impl Series {
    fn of(samples: &[Sample], column: usize) -> Self {
        let value = |sample: &Sample| sample.readings[column].value;
        let boundary = |block: usize| block * (samples.len() - 1) / BLOCKS;
        Self(std::array::from_fn(|block| {
            let within = &samples[boundary(block)..boundary(block + 1)];
            let first = &within[0];
            let next = &samples[boundary(block + 1)];
            if first.readings[column].kind == Kind::Cost {
                (value(next) - value(first)) / (next.operations - first.operations).max(1) as f64
            } else {
                within.iter().map(value).sum::<f64>() / within.len() as f64
            }
        }))
    }

    fn quarters(&self) -> [f64; 4] {
        std::array::from_fn(|quarter| {
            self.0[quarter * BLOCKS_PER_QUARTER..][..BLOCKS_PER_QUARTER].iter().sum::<f64>() / BLOCKS_PER_QUARTER as f64
        })
    }

    /// Returns three standard errors of the difference between the last two quarters.
    ///
    /// Growth must not pass for noise. So this uses second differences, which cancel a steady trend, and their
    /// median, which ignores a jump.
    fn noise(&self) -> f64 {
        /// The median magnitude of the second differences of standard normal values: 0.6745 × √6.
        const MEDIAN_PER_DEVIATION: f64 = 1.652;
        let second_difference = |blocks: &[f64]| (blocks[0] - 2.0 * blocks[1] + blocks[2]).abs();
        let mut differences: Vec<_> = self.0[BLOCKS / 2..].windows(3).map(second_difference).collect();
        differences.sort_by(f64::total_cmp);
        let deviation = differences[differences.len() / 2] / MEDIAN_PER_DEVIATION;
        3.0 * deviation * (2.0 / BLOCKS_PER_QUARTER as f64).sqrt()
    }

    /// Returns the relative change from the third to the last quarter.
    fn change(&self) -> f64 {
        let [_, _, third, last] = self.quarters();
        last / third - 1.0
    }

    /// Returns the relative change that chance and a `slowdown` of the host can explain.
    fn explained_change(&self, slowdown: f64) -> f64 {
        self.noise() / self.quarters()[2] + slowdown
    }

    fn has_grown(&self, slowdown: f64) -> bool {
        self.change() > self.explained_change(slowdown).max(TOLERANCE)
    }
}

/// Prints the table of the quarters, and returns a failure for each resource that grew.
pub(crate) fn compare_quarters(samples: &[Sample]) -> Result<Vec<String>> {
    ensure!(samples.len() > BLOCKS, "only {} samples were taken", samples.len());
    let reference = samples[0].readings.iter().position(|reading| reading.kind == Kind::Reference);
    let host_slowdown = Series::of(samples, reference.context("no reference")?).change().max(0.0);

    println!("\n| Resource | Q1 | Q2 | Q3 | Q4 | Change | Noise | Verdict |\n|---|--:|--:|--:|--:|--:|--:|---|");
    let mut failures = Vec::new();
    for (column, reading) in samples[0].readings.iter().enumerate() {
        let name = format!("{}{}", reading.name, if reading.kind == Kind::Cost { " per operation" } else { "" });
        let series = Series::of(samples, column);
        let slowdown = if reading.kind == Kind::Cost { host_slowdown } else { 0.0 };
        let verdict = if matches!(reading.kind, Kind::Detail | Kind::Reference) {
            "not judged"
        } else if series.has_grown(slowdown) {
            failures.push(format!("{name} grew"));
            "GREW"
        } else {
            "ok"
        };

        let [first, second, third, last] = series.quarters();
        let change = 100.0 * series.change();
        let noise = 100.0 * series.explained_change(slowdown);
        println!(
            "| {name} | {first:.1} | {second:.1} | {third:.1} | {last:.1} | {change:+.1}% | {noise:.1}% | {verdict} |"
        );
    }
    Ok(failures)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn series(value: impl Fn(f64) -> f64) -> Series {
        Series(std::array::from_fn(|block| value(block as f64)))
    }

    #[test]
    fn a_trend_does_not_change_the_noise() {
        let level = series(|block| 100.0 + block % 3.0);
        let rising = series(|block| 100.0 + block % 3.0 + 50.0 * block);
        assert!(level.noise() > 0.0 && (level.noise() - rising.noise()).abs() < 1e-9);
    }

    #[test]
    fn steady_sudden_and_accelerating_growth_fail() {
        assert!(series(|block| 100.0 + 1.5 * block).has_grown(0.0));
        assert!(series(|block| if block < 17.0 { 100.0 } else { 120.0 }).has_grown(0.0));
        assert!(series(f64::exp2).has_grown(0.0));
    }

    #[test]
    fn warming_up_and_fluctuating_pass() {
        assert!(!series(|block| block.min(10.0)).has_grown(0.0));
        assert!(!series(|block| 100.0 + 50.0 * (block % 2.0)).has_grown(0.0));
    }
}
