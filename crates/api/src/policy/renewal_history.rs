//! Tells a connection's routine renewals, which can wait for others, from those that hold up their caller.
//!
//! Only the leader knows how much time a lease has left, so the member goes by the connection's earlier renewals.
//! A renewal that arrives just after a response is a *follow-up*. Its caller probably renews many leases in turn, and
//! every wait would delay all the later ones.

use std::{
    cell::RefCell,
    collections::HashMap,
    time::{Duration, Instant},
};

use conclave_state::lease::Pace;
use conclave_storage::types::LeaseId;

/// etcd's Go client sends its due renewals every 500 ms, and they must not count as follow-ups.
const FOLLOW_UP: Duration = Duration::from_millis(250);
/// A connection with more leases forms batches by itself.
const MAX_LEASES: usize = 128;
/// Client libraries renew after a quarter or a third of the TTL. An earlier renewal is a caller's own request.
const MAX_ROUTINE_RENEWALS_PER_TTL: u64 = 6;

/// The recent renewals of one connection.
#[derive(Debug, Default)]
pub struct RenewalHistory(RefCell<History>);

#[derive(Debug, Default)]
struct History {
    /// When each lease's last renewal arrived, and its TTL in milliseconds.
    renewed: HashMap<LeaseId, (Instant, u64)>,
    last_response: Option<Instant>,
    last_follow_up: Option<Instant>,
}

impl RenewalHistory {
    /// Records the arrival of a renewal, and returns its pace.
    pub fn begin(&self, id: LeaseId, now: Instant) -> Pace {
        let mut history = self.0.borrow_mut();
        if history.last_response.is_some_and(|responded| now < responded + FOLLOW_UP) {
            history.last_follow_up = Some(now);
        }

        let Some(&(previous, ttl_ms)) = history.renewed.get(&id) else { return Pace::Urgent };
        let elapsed_ms = now.saturating_duration_since(previous).as_millis() as u64;
        let renews_in_turn = history.last_follow_up.is_some_and(|follow_up| follow_up >= previous);
        if renews_in_turn || elapsed_ms < ttl_ms / MAX_ROUTINE_RENEWALS_PER_TTL {
            return Pace::Urgent;
        }
        Pace::after(elapsed_ms, ttl_ms)
    }

    /// Records the response to a renewal. `ttl_ms` is `None` if the lease does not exist.
    pub fn finish(&self, id: LeaseId, arrived: Instant, now: Instant, ttl_ms: Option<i64>) {
        let mut history = self.0.borrow_mut();
        history.last_response = Some(now);
        if history.renewed.len() > MAX_LEASES {
            history.renewed.clear();
        }

        match ttl_ms {
            Some(ttl_ms) => history.renewed.insert(id, (arrived, ttl_ms.unsigned_abs())),
            None => history.renewed.remove(&id),
        };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Renews groups of leases at the given times in milliseconds. Returns the time of each renewal that waited.
    fn waits(groups: &[(u64, &[i64])]) -> Vec<u64> {
        let history = RenewalHistory::default();
        let origin = Instant::now();
        let mut waits = Vec::new();
        for &(at_ms, leases) in groups {
            let now = origin + Duration::from_millis(at_ms);
            waits.extend(leases.iter().filter(|id| history.begin(LeaseId(**id), now) == Pace::Shared).map(|_| at_ms));
            for id in leases {
                history.finish(LeaseId(*id), now, now + Duration::from_millis(1), Some(10_000));
            }
        }
        waits
    }

    #[test]
    fn routine_renewals_wait() {
        assert_eq!(waits(&[(0, &[1, 2]), (500, &[3]), (3_500, &[1, 2]), (4_000, &[3])]), [3_500, 3_500, 4_000]);
    }

    #[test]
    fn first_early_and_late_renewals_do_not_wait() {
        assert!(waits(&[(0, &[1]), (1_000, &[1]), (7_000, &[1])]).is_empty());
    }

    #[test]
    fn no_renewal_waits_while_the_caller_renews_in_turn() {
        assert_eq!(waits(&[(0, &[1]), (2, &[2]), (3_000, &[1]), (3_002, &[2]), (6_000, &[1]), (9_000, &[1])]), [9_000]);
    }
}
