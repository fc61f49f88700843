//! Decides when a changed password takes effect.
//!
//! A new password ends the sessions of clients that cannot log in with it, and kubelets update a mounted Secret up to
//! two minutes late. So the operator waits for them. The cluster's status records each due time, so that a restart of
//! the operator neither skips nor prolongs the wait.

use std::collections::BTreeMap;

use crate::resource::{PendingPassword, seconds, time};

/// Annotation of a Secret: with the value `true`, its passwords take effect without the delay.
pub(crate) const APPLY_AT_ONCE: &str = "conclave.dev/apply-at-once";
const DELAY_S: u64 = 150;

/// The changes that wait, by user. The type has no `Debug`, so that it is never printed.
#[derive(Clone, Default)]
pub struct PasswordChanges(BTreeMap<String, Waiting>);

#[derive(Clone)]
struct Waiting {
    due_s: u64,
    /// `None` after a restart. Even a hash in the status would let its readers guess the password.
    password: Option<String>,
}

impl PasswordChanges {
    #[must_use]
    pub fn from_status(recorded: &[PendingPassword]) -> Self {
        let waiting = |pending: &PendingPassword| Waiting { due_s: seconds(&pending.due_at), password: None };
        Self(recorded.iter().map(|pending| (pending.user.clone(), waiting(pending))).collect())
    }

    #[must_use]
    pub fn to_status(&self) -> Vec<PendingPassword> {
        let changes = self.0.iter();
        changes
            .filter_map(|(user, waiting)| Some(PendingPassword { user: user.clone(), due_at: time(waiting.due_s)? }))
            .collect()
    }

    /// Records that the user's Secret differs from its password, and returns whether the change is due. A further
    /// change starts the wait again, because the kubelets must follow that one too.
    pub fn schedule(&mut self, user: &str, password: &str, now_s: u64) -> bool {
        let same = self.0.get(user).filter(|waiting| waiting.password.as_ref().is_none_or(|known| known == password));
        let due_s = same.map_or(now_s + DELAY_S, |waiting| waiting.due_s);
        self.0.insert(user.to_owned(), Waiting { due_s, password: Some(password.to_owned()) });
        now_s >= due_s
    }

    pub(crate) fn is_scheduled(&self, user: &str, password: &str) -> bool {
        self.0.get(user).is_some_and(|waiting| waiting.password.as_deref() == Some(password))
    }

    pub(crate) fn retain(&mut self, is_waiting: impl Fn(&str) -> bool) {
        self.0.retain(|user, _| is_waiting(user));
    }
}
