//! Decides when a NOSPACE alarm for the quota has outlasted its cause (`--auto-disarm-nospace`).
//!
//! Stores differ in size, and an alarm names the voter whose store was full. So each voter clears its own alarm. The
//! leader stands in for a voter that it cannot reach, and judges by its own store.
//!
//! # Invariants
//!
//! - *It does not flap.* The store must be well below the quota, and refuse nothing, for [`HOLD_MS`] in a row.
//! - *An administrator's alarm stays.* The alarm table does not say who raised an alarm. So this member clears one only
//!   if it has seen its own store short of room meanwhile. The exception is an alarm from before the member's start,
//!   because a restart with a larger quota must end it. An alarm that names no member is never cleared.

use std::collections::BTreeMap;

use conclave_replica::housekeeping::quota::Quota;
use conclave_storage::types::MemberId;

/// Several measurements of the store's size, which is updated once a second.
const HOLD_MS: u64 = 5_000;

/// An alarm that appears this soon after a refusal is due to it. It exceeds the default timeout of a proposal.
const RAISE_MS: u64 = 10_000;

/// An active NOSPACE alarm that names a member.
#[derive(Clone, Copy, Debug)]
pub(super) struct ActiveAlarm {
    pub(super) member: MemberId,
    /// It names this member, or this member leads and cannot reach the named one.
    pub(super) may_clear: bool,
}

/// What this member has seen since an alarm appeared.
#[derive(Debug, Default)]
struct Observed {
    /// False if an administrator seems to have raised the alarm.
    is_for_quota: bool,
    /// The largest cost of a request that the quota has refused.
    refused_cost: u64,
    /// Since when nothing has spoken against clearing the alarm.
    clearable_since_ms: Option<u64>,
}

/// Follows the active NOSPACE alarms. The alarm table bounds their number.
#[derive(Debug, Default)]
pub(crate) struct QuotaAlarms {
    observed: BTreeMap<MemberId, Observed>,
    /// The time and cost of the latest refusal.
    last_refusal: Option<(u64, u64)>,
    /// Whether an earlier poll has seen all alarms from before this member's start.
    pub(crate) knows_earlier_alarms: bool,
}

impl QuotaAlarms {
    /// Returns the member whose alarm to clear now. If that has no effect, returns it again after another hold.
    /// `has_caught_up` says that `active` is at least as new as this member's start.
    pub(super) fn poll(
        &mut self,
        now_ms: u64,
        quota: &Quota,
        active: &[ActiveAlarm],
        has_caught_up: bool,
    ) -> Option<MemberId> {
        let new_refusal = quota.take_refused_cost();
        if let Some(cost) = new_refusal {
            self.last_refusal = Some((now_ms, cost));
        }
        let recent_refusal = self.last_refusal.filter(|(at_ms, _)| now_ms < at_ms + RAISE_MS).map(|(_, cost)| cost);
        self.observed.retain(|member, _| active.iter().any(|alarm| alarm.member == *member));

        for alarm in active {
            let observed = self.observed.entry(alarm.member).or_default();
            observed.refused_cost = observed.refused_cost.max(recent_refusal.unwrap_or(0));
            let has_room = quota.has_room_to_resume(observed.refused_cost);
            let was_found_short = !has_room && quota.measured().is_some();
            observed.is_for_quota |= was_found_short || recent_refusal.is_some() || !self.knows_earlier_alarms;

            let is_clearable = has_caught_up && alarm.may_clear && observed.is_for_quota && has_room;
            let since_ms = observed.clearable_since_ms.filter(|_| new_refusal.is_none()).unwrap_or(now_ms);
            observed.clearable_since_ms = is_clearable.then_some(since_ms);
        }
        self.knows_earlier_alarms |= has_caught_up;

        let is_due = |observed: &Observed| observed.clearable_since_ms.is_some_and(|since| now_ms >= since + HOLD_MS);
        let (member, observed) = self.observed.iter_mut().find(|(_, observed)| is_due(observed))?;
        observed.clearable_since_ms = None;
        Some(*member)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const OWN: ActiveAlarm = ActiveAlarm { member: MemberId(1), may_clear: true };

    /// A member with a quota of 800 bytes.
    struct Member {
        alarms: QuotaAlarms,
        quota: Quota,
        now_ms: u64,
    }

    impl Member {
        fn started() -> Self {
            Self { alarms: QuotaAlarms::default(), quota: Quota::new(Some(800)), now_ms: 0 }
        }

        fn running() -> Self {
            let mut member = Self::started();
            member.clears_within(1, 0, &[]);
            member
        }

        /// Polls once a second, with a store of `size` bytes. Returns whether an alarm is cleared.
        fn clears_within(&mut self, seconds: u64, size: u64, active: &[ActiveAlarm]) -> bool {
            self.quota.set_measured(size);
            (0..seconds).any(|_| {
                self.now_ms += 1_000;
                self.alarms.poll(self.now_ms, &self.quota, active, true).is_some()
            })
        }
    }

    #[test]
    fn an_alarm_ends_after_a_hold_well_below_the_quota() {
        let mut member = Member::running();
        assert!(!member.clears_within(60, 800, &[OWN]));
        assert!(!member.clears_within(60, 700, &[OWN]), "the next writes would raise it again");
        assert!(!member.clears_within(5, 699, &[OWN]));
        assert!(!member.clears_within(1, 700, &[OWN]));
        assert!(!member.clears_within(5, 699, &[OWN]), "the hold begins again");
        assert!(member.clears_within(1, 699, &[OWN]));
        assert!(!member.clears_within(5, 699, &[OWN]));
        assert!(member.clears_within(1, 699, &[OWN]), "a lost proposal is repeated");
    }

    #[test]
    fn an_alarm_stays_while_the_refused_request_does_not_fit() {
        let mut member = Member::running();
        member.quota.record_refusal(300);
        assert!(!member.clears_within(1, 600, &[]));
        assert!(!member.clears_within(60, 600, &[OWN]));
        assert!(member.clears_within(6, 499, &[OWN]));
    }

    #[test]
    fn a_request_above_the_whole_quota_holds_an_alarm_only_while_it_is_repeated() {
        let mut member = Member::running();
        for _ in 0..10 {
            member.quota.record_refusal(900);
            assert!(!member.clears_within(4, 0, &[OWN]));
        }
        assert!(member.clears_within(2, 0, &[OWN]));
    }

    #[test]
    fn an_administrators_alarm_stays() {
        let mut member = Member::running();
        member.quota.record_refusal(1);
        assert!(!member.clears_within(1, 800, &[OWN]));
        assert!(!member.clears_within(10, 0, &[]));
        assert!(!member.clears_within(60, 0, &[OWN]));
    }

    #[test]
    fn an_alarm_from_before_a_restart_ends_once_the_member_has_caught_up() {
        let mut member = Member::started();
        member.quota.set_measured(0);
        assert_eq!(member.alarms.poll(0, &member.quota, &[], false), None);
        for now_ms in [0, HOLD_MS] {
            assert_eq!(member.alarms.poll(now_ms, &member.quota, &[OWN], false), None);
        }
        member.now_ms = HOLD_MS;
        assert!(member.clears_within(6, 0, &[OWN]));
    }

    #[test]
    fn an_administrators_alarm_stays_if_it_precedes_the_first_measurement() {
        let mut member = Member::started();
        assert_eq!(member.alarms.poll(0, &member.quota, &[], true), None);
        assert_eq!(member.alarms.poll(0, &member.quota, &[OWN], true), None);
        assert!(!member.clears_within(60, 0, &[OWN]));
    }

    #[test]
    fn another_members_alarm_ends_only_once_that_member_is_out_of_reach() {
        let other = |may_clear| [ActiveAlarm { member: MemberId(2), may_clear }];
        let mut member = Member::running();
        assert!(!member.clears_within(1, 790, &other(false)));
        assert!(!member.clears_within(60, 0, &other(false)));
        assert!(!member.clears_within(5, 0, &other(true)));
        assert!(member.clears_within(1, 0, &other(true)));
    }
}
