//! Minimizes a failing run.
//!
//! Each fault is numbered and has its own RNG stream, so omitting one leaves the others unchanged. Halves, quarters and
//! finally single faults are omitted while the same invariant still fails (Zeller and Hildebrandt, *Simplifying and
//! Isolating Failure-Inducing Input*, 2002). Background options are disabled in the same way. A timing-sensitive
//! failure keeps most of its earlier faults.

use std::{
    fmt,
    panic::{self, AssertUnwindSafe},
};

use super::{options::BACKGROUND, world::World};

/// Runs that are spent on one failure: a few minutes.
const MAX_RUNS: usize = 300;

/// The inputs that determine a run. Displays as the arguments for `sim`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Case {
    pub seed: u64,
    /// Overrides the seed's cluster size.
    pub members: Option<usize>,
    /// Duration before healing.
    pub seconds: u64,
    /// The faults to inject, numbered from 1; `None` means all.
    pub only: Option<Vec<u64>>,
    /// The [`BACKGROUND`] options to disable.
    pub without: Vec<String>,
}

/// How a run failed.
#[derive(Clone, Debug)]
struct Failure {
    /// The invariant's name, or the panic message without digits.
    kind: String,
    /// Time of the failure, rounded up.
    seconds: u64,
    /// Number of faults due before the failure.
    faults_due: u64,
}

impl Case {
    /// Creates the initial world. `trace` prints each event.
    #[must_use]
    pub fn world(&self, trace: bool) -> World {
        let mut world = World::new(self.seed, self.members, trace);
        world.only.clone_from(&self.only);
        self.without.iter().for_each(|name| world.options.disable(name));
        world
    }

    /// Returns the smallest case found that fails the same way, or `self` if it passes. Silences panics in all threads
    /// meanwhile.
    #[must_use]
    pub fn shrink(&self) -> Self {
        let hook = panic::take_hook();
        panic::set_hook(Box::new(|_| ()));
        let min = self.shrink_by(Self::failure);
        panic::set_hook(hook);
        min
    }

    fn failure(&self) -> Option<Failure> {
        let mut world = self.world(false);
        let panic = panic::catch_unwind(AssertUnwindSafe(|| world.run_for(self.seconds * 1_000))).err()?;
        let words = panic.downcast_ref::<String>().map(String::as_str).or(panic.downcast_ref::<&str>().copied());
        let words = words.unwrap_or_default();
        let kind = match words.split_once(" is broken") {
            Some((invariant, _)) => invariant.to_owned(),
            None => words.chars().filter(|sign| !sign.is_ascii_digit()).take(60).collect(),
        };
        Some(Failure { kind, seconds: world.schedule.now_us() / 1_000_000 + 1, faults_due: world.faults_due })
    }

    fn shrink_by(&self, run: impl Fn(&Self) -> Option<Failure>) -> Self {
        let Some(first) = run(self) else { return self.clone() };
        let (mut min, mut runs) = (self.clone().up_to(&first), 0..MAX_RUNS);
        let mut fails = |case: Self| {
            let failure = runs.next().and_then(|_| run(&case)).filter(|failure| failure.kind == first.kind)?;
            Some(case.up_to(&failure))
        };
        loop {
            let before = min.clone();
            let mut chunk = min.faults().len();
            while chunk > 0 {
                // Start from the end, because the run is unchanged up to the first omitted fault.
                for gone in min.faults().to_vec().rchunks(chunk) {
                    let only = min.faults().iter().copied().filter(|number| !gone.contains(number)).collect();
                    min = fails(Self { only: Some(only), ..min.clone() }).unwrap_or(min);
                }
                chunk = chunk.min(min.faults().len()) / 2;
            }
            for name in BACKGROUND.map(str::to_owned).into_iter().filter(|name| !before.without.contains(name)) {
                let without = [min.without.clone(), vec![name]].concat();
                min = fails(Self { without, ..min.clone() }).unwrap_or(min);
            }
            if min == before {
                return min;
            }
        }
    }

    fn faults(&self) -> &[u64] {
        self.only.as_deref().unwrap_or_default()
    }

    /// Drops everything after the failure.
    fn up_to(self, failure: &Failure) -> Self {
        let happens = |number: &u64| self.only.as_ref().is_none_or(|only| only.contains(number));
        let only = Some((1..=failure.faults_due).filter(happens).collect());
        Self { only, seconds: self.seconds.min(failure.seconds), ..self }
    }
}

impl fmt::Display for Case {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "--seed {} --seconds {}", self.seed, self.seconds)?;
        self.members.iter().try_for_each(|members| write!(f, " --members {members}"))?;
        if let Some(only) = &self.only {
            write!(f, " --only {}", only.iter().map(u64::to_string).collect::<Vec<_>>().join(","))?;
        }
        if self.without.is_empty() { Ok(()) } else { write!(f, " --without {}", self.without.join(",")) }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn shrinking_keeps_only_the_causes_of_the_same_failure() {
        let run = |case: &Case| {
            let has = |number| case.only.as_ref().is_none_or(|only| only.contains(&number));
            let kind = if has(17) { "R1" } else { "K2" }.to_owned();
            let fails = has(90) && !case.without.iter().any(|name| name == "loss");
            fails.then_some(Failure { kind, seconds: 200, faults_due: 100 })
        };
        let min = Case { seed: 5, seconds: 600, ..Case::default() }.shrink_by(run);
        assert!(min.to_string().starts_with("--seed 5 --seconds 200 --only 17,90 --without "), "{min}");
        assert_eq!(min.without.len(), BACKGROUND.len() - 1);
    }

    #[test]
    fn excluded_faults_are_not_injected() {
        let whole = Case { seed: 1, members: Some(3), seconds: 30, ..Case::default() };
        let run = |only| Case { only, ..whole.clone() }.world(false).run(30_000);
        let struck = |(counts, _): (crate::Counts, u32)| counts.crashes + counts.pauses + counts.partitions;
        assert_eq!(run(Some((1..1_000).collect())), run(None));
        assert!(struck(run(None)) > 0 && struck(run(Some(Vec::new()))) == 0);
    }
}
