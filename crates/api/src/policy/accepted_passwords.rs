//! Remembers each user's last accepted password, so that many logins cost one bcrypt check.
//!
//! Only a [`Fingerprint`] is kept, and only in memory. It covers the stored hash, so it matches nothing once the
//! password has changed or the user is deleted.
//!
//! A caller can tell that a guess is wrong from the lack of a quick answer, and hang up before bcrypt runs. So after one
//! wrong guess, a user's logins get no answer ahead of the queue until bcrypt has run for that user again.
//! Repeating the password that bcrypt last refused is no new guess. Clients do that after every change of password.

use std::{
    collections::HashMap,
    sync::{Arc, Mutex, OnceLock},
};

use conclave_storage::sync::lock;
use ring::hmac;

/// Beyond this many users, an arbitrary one is forgotten.
const MAX_USERS: usize = 16_384;

/// A digest of credentials, keyed with a secret of this process. Callers cannot predict it, so the time that a
/// comparison takes reveals nothing.
#[derive(Clone, PartialEq, Eq, Hash)]
pub(crate) struct Fingerprint(Vec<u8>);

struct Accepted {
    fingerprint: Fingerprint,
    has_unchecked_guess: bool,
    last_refused: Option<Fingerprint>,
}

#[derive(Default)]
struct State {
    by_user: HashMap<String, Accepted>,
    /// The results of the checks in progress, of which each thread has at most one.
    running: HashMap<Fingerprint, Arc<OnceLock<bool>>>,
}

pub(super) struct AcceptedPasswords {
    key: hmac::Key,
    state: Mutex<State>,
}

impl AcceptedPasswords {
    pub(super) fn new() -> Self {
        Self { key: hmac::Key::new(hmac::HMAC_SHA256, &rand::random::<[u8; 32]>()), state: Mutex::default() }
    }

    pub(super) fn fingerprint(&self, parts: &[&[u8]]) -> Fingerprint {
        let mut context = hmac::Context::with_key(&self.key);
        for part in parts {
            context.update(&part.len().to_le_bytes());
            context.update(part);
        }
        Fingerprint(context.sign().as_ref().to_vec())
    }

    /// Returns whether the login is accepted without waiting for a thread.
    pub(super) fn accepts_at_once(&self, user: &str, fingerprint: &Fingerprint) -> bool {
        let mut state = lock(&self.state);
        let Some(accepted) = state.by_user.get_mut(user) else { return false };
        if accepted.fingerprint == *fingerprint {
            return !accepted.has_unchecked_guess;
        }

        accepted.has_unchecked_guess |= accepted.last_refused.as_ref() != Some(fingerprint);
        false
    }

    /// Returns whether the login is correct. Runs `slow_check`, unless the same login was accepted before or another
    /// thread is checking it. In the second case, this blocks until that thread has the result.
    pub(super) fn check(&self, user: &str, fingerprint: &Fingerprint, slow_check: impl FnOnce() -> bool) -> bool {
        let mut state = lock(&self.state);
        if state.by_user.get(user).is_some_and(|accepted| accepted.fingerprint == *fingerprint) {
            return true;
        }
        let result = Arc::clone(state.running.entry(fingerprint.clone()).or_default());
        drop(state);

        *result.get_or_init(|| {
            let is_correct = slow_check();
            lock(&self.state).finish_check(user, fingerprint, is_correct);
            is_correct
        })
    }
}

impl State {
    fn finish_check(&mut self, user: &str, fingerprint: &Fingerprint, is_correct: bool) {
        self.running.remove(fingerprint);
        if !is_correct {
            if let Some(accepted) = self.by_user.get_mut(user) {
                accepted.has_unchecked_guess = false;
                accepted.last_refused = Some(fingerprint.clone());
            }
            return;
        }

        if self.by_user.len() >= MAX_USERS
            && let Some(evicted) = self.by_user.keys().next().cloned()
        {
            self.by_user.remove(&evicted);
        }
        let accepted = Accepted { fingerprint: fingerprint.clone(), has_unchecked_guess: false, last_refused: None };
        self.by_user.insert(user.to_owned(), accepted);
    }
}

#[cfg(test)]
mod tests {
    use std::{
        sync::atomic::{AtomicUsize, Ordering::Relaxed},
        thread,
        time::Duration,
    };

    use super::*;

    #[test]
    fn a_crowd_on_many_threads_costs_one_check() {
        let accepted = AcceptedPasswords::new();
        let right = accepted.fingerprint(&[b"right"]);
        let checks = AtomicUsize::new(0);
        let slow_check = || {
            checks.fetch_add(1, Relaxed);
            thread::sleep(Duration::from_millis(20));
            true
        };

        thread::scope(|scope| {
            for _ in 0..8 {
                scope.spawn(|| assert!(accepted.check("app", &right, slow_check)));
            }
        });
        assert_eq!(checks.load(Relaxed), 1);
    }

    #[test]
    fn each_wrong_guess_costs_a_check() {
        let accepted = AcceptedPasswords::new();
        let right = accepted.fingerprint(&[b"right"]);
        assert!(accepted.check("app", &right, || true));

        let mut checks = 0;
        for guess in 0..3 {
            let wrong = accepted.fingerprint(&[&[guess]]);
            assert!(accepted.accepts_at_once("app", &right));
            assert!(!accepted.accepts_at_once("app", &wrong));
            assert!(accepted.check("app", &right, || unreachable!("the password is still known")));
            assert!(!accepted.accepts_at_once("app", &right), "a second guess gets no quick answer");
            assert!(!accepted.check("app", &wrong, || {
                checks += 1;
                false
            }));
        }
        assert_eq!(checks, 3);
    }

    #[test]
    fn an_outdated_password_stays_slow_but_delays_no_correct_login() {
        let accepted = AcceptedPasswords::new();
        let current = accepted.fingerprint(&[b"current"]);
        let outdated = accepted.fingerprint(&[b"outdated"]);
        assert!(accepted.check("app", &current, || true));

        let mut checks = 0;
        for _ in 0..3 {
            assert!(!accepted.check("app", &outdated, || {
                checks += 1;
                false
            }));
            assert!(!accepted.accepts_at_once("app", &outdated));
            assert!(accepted.accepts_at_once("app", &current));
        }
        assert_eq!(checks, 3);
    }

    #[test]
    fn the_number_of_users_is_bounded() {
        let accepted = AcceptedPasswords::new();
        let right = accepted.fingerprint(&[b"right"]);
        for user in 0..MAX_USERS + 10 {
            assert!(accepted.check(&user.to_string(), &right, || true));
        }
        assert_eq!(lock(&accepted.state).by_user.len(), MAX_USERS);
    }
}
