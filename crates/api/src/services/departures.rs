//! Lets a stopping member send its sessions away one user at a time.
//!
//! At the end of a rolling restart, the other members know neither the tokens nor the passwords of these clients. If all
//! users arrived together, the last would wait for every password check, which can outlast the protection of its locks.
//! A session that waits for its turn here stays protected.

use std::{collections::BTreeMap, sync::Mutex, time::Duration};

use conclave_storage::sync::lock;
use tokio::sync::watch;

/// Enough for a password check and some handshakes on a quarter of a core.
const TURN: Duration = Duration::from_millis(700);
/// Docker kills a process 10 seconds after it has asked it to stop.
const ALL_TURNS: Duration = Duration::from_secs(6);

/// The users whose sessions may have to log in again at another member.
#[derive(Default)]
pub struct Departures {
    /// Dropping a sender starts its user's turn.
    by_user: Mutex<BTreeMap<String, watch::Sender<()>>>,
}

/// A session's place among the departures.
pub(crate) struct Turn(watch::Receiver<()>);

impl Turn {
    /// Completes when the session must move. It is safe to cancel.
    pub(crate) async fn begins(&mut self) {
        // Nothing is ever sent, so this ends only with the sender.
        let _ = self.0.changed().await;
    }
}

impl Departures {
    pub(crate) fn join(&self, user: &str) -> Turn {
        let mut by_user = lock(&self.by_user);
        if let Some(sender) = by_user.get(user) {
            return Turn(sender.subscribe());
        }

        by_user.retain(|_, sender| !sender.is_closed());
        let (sender, receiver) = watch::channel(());
        by_user.insert(user.to_owned(), sender);
        Turn(receiver)
    }

    /// Ends the session streams of each user in turn, and calls `pause` between two users.
    pub fn send_away(&self, mut pause: impl FnMut(Duration)) {
        let mut by_user = std::mem::take(&mut *lock(&self.by_user));
        by_user.retain(|_, sender| !sender.is_closed());

        let users = u32::try_from(by_user.len()).unwrap_or(u32::MAX);
        for (position, sender) in by_user.into_values().enumerate() {
            if position > 0 && !sender.is_closed() {
                pause(TURN.min(ALL_TURNS / users));
            }
            drop(sender);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn users_with_sessions_leave_one_at_a_time() {
        let departures = Departures::default();
        let turns = ["a", "a", "b", "c"].map(|user| departures.join(user));
        drop(departures.join("gone"));
        let count_departed = || turns.iter().filter(|turn| turn.0.has_changed().is_err()).count();

        let mut departed = Vec::new();
        departures.send_away(|_| departed.push(count_departed()));
        assert_eq!(departed, [2, 3]);
        assert_eq!(count_departed(), 4);
    }

    #[test]
    fn one_user_does_not_delay_a_stop_and_many_share_the_limit() {
        for (users, limit) in [(0, Duration::ZERO), (1, Duration::ZERO), (1_000, ALL_TURNS)] {
            let departures = Departures::default();
            let _turns: Vec<_> = (0..users).map(|user: u32| departures.join(&user.to_string())).collect();

            let mut total = Duration::ZERO;
            departures.send_away(|pause| total += pause);
            assert!(total <= limit, "{users} users took {total:?}");
        }
    }
}
