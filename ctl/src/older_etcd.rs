//! Tells the owner of an older etcd of the changes for its clients, because Conclave behaves as etcd 3.7 does.
//!
//! The data does not show which calls the clients make, so these are warnings and never blockers.

use conclave_state::etcd_file::EtcdSetup;

/// For the releases whose earlier patches served calls that etcd has since closed for security.
const AUTH_WARNINGS: [&str; 3] = [
    "authentication is on, and MemberList and Status will need a user. That locks out RabbitMQ, and Patroni before \
     4.1.1. For such clients, start every member with --allow-anonymous-status",
    "all lease calls and the list of alarms will need a user, even with that flag. Compacting, disarming an alarm and \
     moving the leader will need the role root. Permissions will apply to every part of a transaction",
    "renewing a lease will need a valid token. With --auth-token=jwt, first upgrade Patroni to 4.1.1 or later, or it \
     loses its leader key when its token expires",
];
const CHANGE_IN_3_6: &str = "the v2 API, and client calls on the peer port, will not be served";
const CHANGES_IN_3_5: [&str; 2] = [
    "the JSON API will report a failed precondition with the HTTP status 400 instead of 412",
    "/health will add the field \"reason\", logs will be JSON, and five etcd_debugging_mvcc_* metrics will exist only \
     as etcd_mvcc_*",
];

/// Returns the warnings that apply, each as one line.
pub(crate) fn warnings(setup: EtcdSetup) -> Vec<&'static str> {
    let is_before = |release| setup.release.is_some_and(|own| own < release);
    let mut warnings = Vec::new();
    if setup.is_auth_enabled && is_before((3, 7)) {
        warnings.extend(AUTH_WARNINGS);
    }
    warnings.extend(is_before((3, 6)).then_some(CHANGE_IN_3_6));
    if is_before((3, 5)) {
        warnings.extend(CHANGES_IN_3_5);
    }
    warnings
}
