//! The scenarios, the promises that each checks, and the situations that each applies to.
//!
//! Two combinations cannot exist. A certificate identifies no user through a proxy, and a replica of a restored,
//! converted or recovered cluster always starts from a snapshot. ZooKeeper clients take no route, and service
//! registrations bypass the proxy. Scenarios for keys, locks and recipes add their keys to the situation's data.

use std::pin::Pin;

use anyhow::{Error, Result, ensure};
use conclave_sim::situation::{Access, Condition, Origin, Role, Situation};
use conclave_tests::cluster::Cluster;

use crate::{backups, consul, disks, keys, locks, members, recipes, runner::Job};

type Run = for<'a> fn(&'a mut Cluster) -> Pin<Box<dyn Future<Output = Result<()>> + 'a>>;

pub(crate) struct Scenario {
    pub(crate) name: &'static str,
    pub(crate) run: Run,
    scope: Scope,
    /// The first words of rows in `docs/guarantees.md`.
    promises: &'static [&'static str],
}

/// The situations that a scenario applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Scope {
    Always,
    WithQuorum,
    /// The member under test has applied its log.
    Applied,
    /// The member under test can forward a write, and answer it.
    Forwarding,
    /// The application keeps its role, and with that its watches.
    Permitted,
    Authenticated,
    Upgraded,
}

impl Scope {
    fn includes(self, situation: &Situation) -> bool {
        match self {
            Self::Always => true,
            Self::WithQuorum => situation.condition != Condition::NoQuorum,
            Self::Applied => situation.condition != Condition::ApplyBehind,
            Self::Forwarding => {
                Self::WithQuorum.includes(situation)
                    && Self::Applied.includes(situation)
                    && situation.role != Role::Leader
                    && Self::Permitted.includes(situation)
            }
            Self::Permitted => situation.access != Access::Revoked,
            Self::Authenticated => situation.access != Access::Open,
            Self::Upgraded => situation.origin == Origin::Upgraded,
        }
    }
}

macro_rules! scenarios {
    ($($module:ident::$name:ident, $scope:ident: $($promise:literal),+;)*) => {
        &[$(Scenario {
            name: stringify!($name),
            run: |cluster| Box::pin($module::$name(cluster)),
            scope: Scope::$scope,
                    promises: &[$($promise),+],
        }),*]
    };
}

/// These write only the situation's kinds of data. The last one replaces a store.
const ON_ANY_DATA: &[Scenario] = scenarios! {
    members::crash_of_all, Always: "An acknowledged write survives";
    members::stopping_leader, WithQuorum: "A stopping leader transfers";
    members::restart, Always: "A restarted member does not serve older";
    members::clean_stop, Applied: "A member that had applied its whole log";
    members::diagnostics, Always: "A member that cannot catch up";
    members::lost_leader, Permitted: "A member that has not heard";
    members::emptied_members, Always: "A member whose data directory was emptied";
    members::needless_recovery, WithQuorum: "Forced recovery is refused";
    members::rolling_upgrade, Upgraded: "A rolling upgrade loses", "Every release's data", "The previous release's";
    disks::full_disks, WithQuorum: "A minority of full disks";
    disks::failing_disk, WithQuorum: "A failed write or sync";
    backups::restore, Always: "A restored cluster has", "Tokens also rise";
    backups::interruptions, Always: "An interrupted restore or recovery", "An upload that is interrupted";
    backups::increments, Always: "A restore without a name", "Pruning never lowers";
    backups::damaged_backup, Always: "If newer data is stored but unusable";
    backups::histories, Always: "Backups of a cluster that started again", "Pruning deletes the backups of";
    disks::wrong_checksums, Always: "Data with a wrong checksum";
};

/// This changes the member's identity and may change its kind of store, so it needs a cluster of its own.
const ON_MEMBERSHIP: &[Scenario] = scenarios! {
    members::replacement, Always: "Membership changes lose", "A removed member cannot", "A new member serves no state";
};

/// This restarts members with another port, so it needs a cluster of its own.
const ON_CONSUL: &[Scenario] = scenarios! {
    consul::consul_lock, Always: "A Consul lock has one holder", "A Consul session can be renewed";
};

/// These add keys to the situation's data. The last one replaces stores.
const ON_KEYS: &[Scenario] = scenarios! {
    keys::history, Always: "Requests are strictly serializable", "An unanswered write takes effect";
    keys::lost_write, Forwarding: "A write that was lost with a leader";
    keys::ended_call, Always: "Nothing new enters the log";
    keys::watch, Always: "Every change from the start revision", "A watch can resume";
    keys::lease, Always: "A lease lasts for its TTL", "Expiry deletes all attached keys";
    keys::renewals, WithQuorum: "No renewal is acknowledged if", "A renewal does not wait";
    keys::permissions, Authenticated: "Every key that a call reads or writes";
    keys::secrets, Authenticated: "Passwords and tokens appear";
    backups::point_in_time, Always: "A restore to a revision";
    locks::lock, Always: "An exclusive lock or an election", "A later holder has a higher";
    locks::election, Always: "An exclusive lock or an election", "Unless a lock is released by force";
    locks::handover, Permitted: "In a handover, the holder releases";
    locks::cancelled_attempts, Always: "A cancelled or delayed attempt";
    recipes::queue, Always: "No job is lost";
    recipes::consumer_group, Always: "A consumer group handles";
    recipes::shards, Always: "A shard never has two";
    recipes::two_phase_commit, Always: "All participants of a two-phase commit";
    recipes::saga, Always: "A saga is completed";
    recipes::lost_messages, Always: "A recipe keeps its guarantees";
    disks::divergence, Always: "A member that is found to differ";
};

/// Situations and scenarios for `make verify`. They need neither root nor a released binary.
const SAMPLE: [(&str, &[&str]); 4] = [
    ("restored,follower,znodes,certificates,gateway,nospace", &["crash_of_all", "emptied_members", "restore"]),
    ("fresh,replica,snapshot,all-data,no-quorum", &["lost_leader", "divergence"]),
    ("converted,leader,snapshot,changed,proxy", &["history", "watch", "permissions", "lock", "queue"]),
    ("recovered,follower,services,revoked", &["restart", "increments", "replacement"]),
];

pub(crate) fn all() -> impl Iterator<Item = &'static Scenario> {
    ON_ANY_DATA.iter().chain(ON_MEMBERSHIP).chain(ON_CONSUL).chain(ON_KEYS)
}

/// Returns the jobs that run the wanted scenarios in those of the situations that they apply to.
pub(crate) fn jobs(situations: &[Situation], is_wanted: impl Fn(&str) -> bool) -> Vec<Job> {
    let mut jobs = Vec::new();
    for situation in situations {
        for group in [ON_ANY_DATA, ON_MEMBERSHIP, ON_CONSUL, ON_KEYS] {
            let scenarios = group.iter().filter(|one| is_wanted(one.name) && one.scope.includes(situation)).collect();
            jobs.push(Job { situation: *situation, scenarios, mutant: None });
        }
    }
    jobs.retain(|job| !job.scenarios.is_empty());
    jobs
}

/// Returns jobs in which each wanted scenario meets every pair of values in its scope.
pub(crate) fn pairwise(is_wanted: impl Fn(&str) -> bool) -> Vec<Job> {
    let mut common = Vec::new();
    Situation::cover_pairs(&mut common, |_| true);
    let mut all_jobs = jobs(&common, &is_wanted);

    // A narrower scope misses the pairs that occur only in the common situations outside it.
    let mut covered = vec![Scope::Always];
    for scope in all().filter(|one| is_wanted(one.name)).map(|one| one.scope) {
        if !covered.contains(&scope) {
            covered.push(scope);
            let mut extended = common.clone();
            Situation::cover_pairs(&mut extended, |situation| scope.includes(situation));
            let has_scope = |name: &str| all().any(|one| one.name == name && one.scope == scope);
            all_jobs.extend(jobs(&extended[common.len()..], |name| is_wanted(name) && has_scope(name)));
        }
    }
    all_jobs
}

pub(crate) fn sample() -> Result<Vec<Job>> {
    let job = |(situation, names): (&str, &[&str])| {
        let situation = situation.parse().map_err(Error::msg)?;
        let scenarios: Vec<_> =
            all().filter(|one| names.contains(&one.name) && one.scope.includes(&situation)).collect();
        ensure!(scenarios.len() == names.len(), "not all of {names:?} apply to {situation}");
        Ok(Job { situation, scenarios, mutant: None })
    };
    SAMPLE.into_iter().map(job).collect()
}

/// Checks that the scenarios and the rows of `docs/guarantees.md` correspond.
pub(crate) fn check_promises() -> Result<()> {
    let page = std::fs::read_to_string(conclave_tests::process::root().join("docs/guarantees.md"))?;
    let rows = page.lines().filter_map(|line| line.strip_prefix("| "));
    let promises: Vec<_> = rows.filter(|row| !row.starts_with("Promise |")).collect();
    let claimed: Vec<_> = all().flat_map(|scenario| scenario.promises.iter().copied()).collect();

    let unchecked: Vec<_> = promises.iter().filter(|row| !claimed.iter().any(|start| row.starts_with(start))).collect();
    ensure!(unchecked.is_empty(), "promises without a scenario in {}: {unchecked:#?}", file!());
    for start in claimed {
        let matches = promises.iter().filter(|row| row.starts_with(start)).count();
        ensure!(matches == 1, "{matches} promises start with {start:?}");
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use conclave_tests::mutants;

    use super::*;

    #[test]
    fn every_promise_has_a_scenario() -> Result<()> {
        check_promises()
    }

    #[test]
    fn the_scenario_of_each_mutant_exists() -> Result<()> {
        let mutants = mutants::found_by_scenarios()?;
        assert!(!mutants.is_empty());

        for (mutant, scenario) in mutants {
            assert!(all().any(|one| one.name == scenario), "{mutant} names the unknown scenario {scenario}");
        }
        Ok(())
    }
}
