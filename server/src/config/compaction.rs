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
    /// Whether the NOSPACE alarm ends once enough space is reclaimed.
    pub auto_disarm_nospace: bool,
}

impl Compaction {
    /// Whether history is ever compacted without a request. A negative quota is unlimited, so no store comes near it.
    pub(crate) fn is_automatic(&self, quota_bytes: i64) -> bool {
        self.automatic.is_some_and(|mode| mode != AutoCompaction::NearQuota || quota_bytes >= 0)
    }
}

/// How much history automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// As much as fits below the quota.
    NearQuota,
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
        auto_disarm_nospace: values.boolean("auto-disarm-nospace"),
    })
}

/// Reads the retention, which is a plain number or a duration. In periodic mode a plain number counts hours, and in
/// revision mode it counts revisions. As in etcd, zero in either form turns automatic compaction off.
fn auto_compaction(values: &Values<'_>, messages: &mut Vec<DeferredLog>) -> Result<Option<AutoCompaction>, String> {
    const HOUR: Duration = Duration::from_secs(3_600);
    let mode = values.text("auto-compaction-mode");
    let text = values.text("auto-compaction-retention");
    let number = text.parse::<i64>().ok().filter(|number| *number >= 0);
    if !matches!(mode.as_str(), "periodic" | "revision") {
        return Err(format!("unknown auto-compaction-mode {mode:?}"));
    }

    if text.is_empty() {
        return Ok(Some(AutoCompaction::NearQuota));
    }

    let is_periodic = mode == "periodic";
    if let Some(number) = number {
        return Ok(match number {
            0 => None,
            hours if is_periodic => Some(AutoCompaction::Periodic(HOUR * u32::try_from(hours).unwrap_or(u32::MAX))),
            revisions => Some(AutoCompaction::Revisions(revisions)),
        });
    }

    let Some(time) = value::duration(&text) else {
        let wanted = if is_periodic {
            "a duration, such as 30m, or a number of hours"
        } else {
            "a number of revisions, such as 1000"
        };
        return Err(format!("--auto-compaction-retention={text}: mode {mode} requires {wanted}"));
    };
    if time.is_zero() {
        return Ok(None);
    }
    if is_periodic {
        return Ok(Some(AutoCompaction::Periodic(time)));
    }

    let message =
        "the retention is a duration but the mode is revision; keeping one revision per nanosecond, as etcd does";
    messages.push(DeferredLog::warning(message, "auto-compaction-retention", text));
    Ok(Some(AutoCompaction::Revisions(i64::try_from(time.as_nanos()).unwrap_or(i64::MAX))))
}
