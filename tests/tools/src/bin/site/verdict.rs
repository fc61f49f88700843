//! Prints what the applications lost in a round, and compares it with the guarantee.

use std::{collections::BTreeMap, time::Duration};

use anyhow::{Result, ensure};

use crate::{
    applications::{Application, Library},
    events::Event,
    name,
    routes::Route,
};

pub(crate) const COLUMNS: &str = "applications  locks lost  two holders  registrations lost  watcher lag";
const MAX_WATCHER_LAG: Duration = Duration::from_secs(10);
/// etcd's client looks for expired leases only once a second, so it is that late on any server.
const ETCD_CLIENT_OVERLAP: Duration = Duration::from_secs(1);

/// What happened to one application.
pub(crate) struct Outcome<'a> {
    pub application: &'a Application,
    /// Measured from the start of the event.
    pub lost_lock_after: Option<Duration>,
    /// Whether the cluster removed the key of the lock's holder or of its standby.
    pub lost_lock_key: bool,
    pub lost_registration: bool,
    /// How long the lock had two holders.
    pub overlap: Duration,
    /// `None` if the application has no watcher.
    pub watcher_lag: Option<Duration>,
}

impl Outcome<'_> {
    fn violations(&self, event: Option<Event>) -> Vec<String> {
        let library = self.application.library;
        let mut found = Vec::new();
        let allowed_overlap = if library == Library::EtcdGo { ETCD_CLIENT_OVERLAP } else { Duration::ZERO };
        if self.overlap > allowed_overlap {
            found.push(format!("its lock had two holders for {:.1?}", self.overlap));
        }
        if event.is_some_and(|event| loses_on_its_own_system(library, self.application.route, event)) {
            return found;
        }

        if let Some(time) = self.lost_lock_after {
            found.push(format!("lost its lock after {time:.1?}"));
        } else if self.lost_lock_key {
            found.push("its lock lost the key of the holder or standby".to_owned());
        }
        if self.lost_registration {
            found.push("lost its registration".to_owned());
        }
        if let Some(lag) = self.watcher_lag.filter(|lag| *lag > MAX_WATCHER_LAG) {
            found.push(format!("its watcher was {lag:.1?} behind"));
        }
        found
    }
}

/// Returns whether runs with `--system` show that this event costs the library locks on its own servers too.
fn loses_on_its_own_system(library: Library, route: Route, event: Event) -> bool {
    // No server can help a client that talks directly to a silent machine, and takes too long to notice.
    matches!(library, Library::EtcdGo | Library::Kazoo)
        && matches!(route, Route::List | Route::Service | Route::Name)
        && matches!(event, Event::PowerLoss | Event::CutFromClients)
}

/// Without an event, as in planned work, no client may lose anything.
pub(crate) fn check(event: Option<Event>, outcomes: &[Outcome]) -> Result<()> {
    let mut lines = Vec::new();
    for outcome in outcomes {
        let violations = outcome.violations(event);
        if !violations.is_empty() {
            lines.push(format!("\n    {}: {}", outcome.application.name, violations.join("; ")));
        }
    }
    ensure!(lines.is_empty(), "the guarantee did not hold{}", lines.concat());
    Ok(())
}

/// Prints a row for each route and system of clients.
pub(crate) fn print(outcomes: &[Outcome]) {
    let mut rows = BTreeMap::<_, Vec<_>>::new();
    for outcome in outcomes {
        let Application { library, route, .. } = outcome.application;
        rows.entry((name(library.system()), *route)).or_default().push(outcome);
    }

    println!("  clients of  route    {COLUMNS}");
    for ((system, route), row) in rows {
        println!("  {system:<12}{:<9}{}", name(route), columns(&row));
    }
}

/// Formats the sums that belong under [`COLUMNS`].
pub(crate) fn columns(outcomes: &[&Outcome]) -> String {
    let locks = outcomes.iter().filter(|outcome| outcome.lost_lock_after.is_some() || outcome.lost_lock_key).count();
    let overlaps = outcomes.iter().filter(|outcome| !outcome.overlap.is_zero()).count();
    let mut text = format!("{:>12}{locks:>12}{overlaps:>13}", outcomes.len());
    if outcomes.iter().any(|outcome| outcome.application.registers()) {
        text += &format!("{:>20}", outcomes.iter().filter(|outcome| outcome.lost_registration).count());
    }
    if let Some(lag) = outcomes.iter().filter_map(|outcome| outcome.watcher_lag).max() {
        text += &format!("{:>11.1} s", lag.as_secs_f64());
    }
    text
}
