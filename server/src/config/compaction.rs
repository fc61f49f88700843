//! Settings for automatic compaction and the rate at which space is reclaimed.

use std::time::Duration;

use conclave_net::value;

use super::{DeferredLog, Values};

/// etcd's `defaultCompactionBatchLimit` and `minimumBatchInterval`, also used when a flag is 0.
const DEFAULT_BATCH: u64 = 1_000;
const DEFAULT_PAUSE: Duration = Duration::from_millis(10);

/// Compaction settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Compaction {
    pub automatic: Option<AutoCompaction>,
    /// The number of revisions to reclaim before pausing for `pause`.
    pub batch: u64,
    pub pause: Duration,
}

/// How much history automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    Periodic(Duration),
    Revisions(i64),
}

pub(super) fn check(values: &Values<'_>, messages: &mut Vec<DeferredLog>) -> Result<Compaction, String> {
    let batch = Some(values.number("compaction-batch-limit")).filter(|batch| *batch != 0);
    let pause = Some(values.duration("compaction-sleep-interval")).filter(|pause| !pause.is_zero());
    Ok(Compaction {
        automatic: auto_compaction(values, messages)?,
        batch: batch.unwrap_or(DEFAULT_BATCH),
        pause: pause.unwrap_or(DEFAULT_PAUSE),
    })
}

/// A plain number is hours, or revisions; as etcd reads it, 0 is off.
fn auto_compaction(values: &Values<'_>, messages: &mut Vec<DeferredLog>) -> Result<Option<AutoCompaction>, String> {
    const HOUR: Duration = Duration::from_secs(3_600);
    let mode = values.text("auto-compaction-mode");
    let text = values.text("auto-compaction-retention");
    let invalid = |wanted| Err(format!("--auto-compaction-retention={text}: mode {mode} requires {wanted}"));
    let number = text.parse::<i64>().ok().filter(|number| *number >= 0);
    if !matches!(mode.as_str(), "periodic" | "revision") {
        return Err(format!("unknown auto-compaction-mode {mode:?}"));
    }

    match (mode.as_str(), number, value::duration(&text)) {
        (_, Some(0), _) => Ok(None),
        ("revision", Some(number), _) => Ok(Some(AutoCompaction::Revisions(number))),
        (_, None, Some(time)) if time.is_zero() => Ok(None),
        ("revision", None, Some(time)) => {
            let message = "the retention is a duration but the mode is revision; keeping one revision per nanosecond, as etcd does";
            messages.push(DeferredLog::warning(message, "auto-compaction-retention", text.clone()));
            Ok(Some(AutoCompaction::Revisions(i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))))
        }
        ("revision", None, None) => invalid("a number of revisions, such as 1000"),
        (_, Some(hours), _) => Ok(Some(AutoCompaction::Periodic(HOUR * u32::try_from(hours).unwrap_or(u32::MAX)))),
        (_, None, Some(time)) => Ok(Some(AutoCompaction::Periodic(time))),
        (_, None, None) => invalid("a duration, such as 30m, or a number of hours"),
    }
}
