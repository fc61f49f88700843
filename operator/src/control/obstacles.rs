//! Explains what keeps the applications of an existing user from logging in.

use std::collections::BTreeMap;

use k8s_openapi::apimachinery::pkg::apis::meta::v1::Time;
use kube::ResourceExt;

use super::{copies::Delivery, error::ReconcileError, passwords::Passwords};
use crate::{
    access::{APPLY_AT_ONCE, UserState},
    delivery::{self, Kind},
    manifest::{mounts_issuers, serial_of, setting_for_tokens},
    observe::Objects,
    resource::declared_users,
};

const LINE_END_NOTE: &str = "the Secret's password has a line end, which third-party clients \
                             may drop from a password file: for them, write it with `printf %s`";

/// The first obstacle of each user that has one, or else its first note.
pub(super) type Obstacles = BTreeMap<String, UserState>;

pub(super) fn obstacles(objects: &Objects, issuer_error: Option<&ReconcileError>, delivery: &Delivery) -> Obstacles {
    let mut obstacles = Obstacles::new();
    if let Some(message) = obstacle_to_tokens(objects, issuer_error) {
        for (name, user) in declared_users(&objects.users) {
            if !user.spec.service_accounts.is_empty() {
                obstacles.insert(name, UserState::Incomplete { reason: "TokensNotAccepted", message: message.clone() });
            }
        }
    }

    let passwords = Passwords::declared(objects);
    let mut notes: Vec<_> =
        passwords.users_with_line_end().map(|user| (user.clone(), LINE_END_NOTE.to_owned())).collect();
    for (destination, users) in delivery::requests(objects) {
        let Some(problem) = delivery.problems.get(&destination) else { continue };
        // Tokens work without the bundle, which applications can get in another way.
        let is_optional = destination.kind == Kind::ConfigMap && delivery.out_of_reach.contains(&destination);
        for user in users {
            if is_optional {
                notes.push((user, format!("Pods need their own copy of the CA; to get {destination}: {problem}")));
            } else {
                let message = format!("cannot deliver {destination}: {problem}");
                obstacles.entry(user).or_insert(UserState::Incomplete { reason: "NotDelivered", message });
            }
        }
    }

    for (user, note) in notes {
        obstacles.entry(user).or_insert(UserState::Noted(note));
    }
    obstacles
}

fn obstacle_to_tokens(objects: &Objects, issuer_error: Option<&ReconcileError>) -> Option<String> {
    let cluster = objects.cluster.name_any();
    if let Some(setting) = setting_for_tokens(&objects.cluster) {
        return Some(format!("ServiceAccounts can log in only if the cluster {cluster} has {setting}"));
    }
    if let Some(error) = issuer_error.filter(|error| !error.is_stale()) {
        return Some(error.to_string());
    }

    let pod = objects.pods.iter().find(|pod| serial_of(&pod.metadata).is_some() && !mounts_issuers(pod))?.name_any();
    Some(format!(
        "Pod {pod} was created without the keys for tokens; unless a rollout is about to replace it, run \
         `kubectl conclave restart {cluster}`"
    ))
}

pub(super) fn password_pending(Time(due_at): &Time, has_line_end: bool) -> UserState {
    let message = format!(
        "the old password works until {due_at}, so that Pods receive the new one first; to revoke it now, annotate \
         the Secret with {APPLY_AT_ONCE}=true"
    );
    let message = if has_line_end { format!("{message}; {LINE_END_NOTE}") } else { message };
    UserState::Incomplete { reason: "PasswordPending", message }
}
