//! Keeps the keys of the trusted OpenID Connect issuers current. `conclave_api::Oidc` verifies tokens with them.
//!
//! Each [`Source`] has a thread of its own, so a silent issuer or a slow disk delays no other refresh. [`trust`]
//! combines their keys, and [`names`] settles conflicts between them.
//!
//! # Invariants
//!
//! - A source that fails keeps its last good keys, also across a restart.
//! - Tokens cannot make a member ask an issuer more often than once in [`MIN_FETCH_INTERVAL`].

mod names;
mod remote;
mod source;
mod trust;

use std::{
    fs, io,
    path::{Path, PathBuf},
    sync::{Arc, mpsc},
    thread,
    time::{Duration, Instant},
};

use conclave_api::RefreshSchedule;
use conclave_net::atomic_file;

use self::{names::Claim, source::IssuerList};
pub use self::{
    remote::Remote,
    source::{DEFAULT_MAX_LIFETIME, KeyLocation, Source},
    trust::TrustedIssuers,
};

/// How often a file is read.
const MAX_READ_INTERVAL: Duration = Duration::from_secs(1);
/// Applies to a file after a token with an unknown key.
const MIN_READ_INTERVAL: Duration = Duration::from_millis(50);
/// Applies after a failure, or a token with an unknown key.
const MIN_FETCH_INTERVAL: Duration = Duration::from_secs(5);
/// The longest time for which a member accepts a key that a reachable issuer has withdrawn.
const MAX_FETCH_INTERVAL: Duration = Duration::from_secs(300);
/// An issuers file that is missing for less than this is being replaced. A withdrawal ends streams, and cannot be undone.
const MAX_REPLACEMENT_TIME: Duration = Duration::from_secs(2);
/// How long a member without saved keys waits for them before it serves clients.
const FIRST_FETCH_WAIT: Duration = Duration::from_secs(2);

/// Loads the sources, and follows them until the process ends.
pub(crate) fn start(sources: &[Source], data_dir: &Path) -> Result<Arc<TrustedIssuers>, String> {
    let trusted = Arc::new(TrustedIssuers::new(sources));
    // Nothing is sent. The channel closes when each thread has dropped its sender.
    let (fetching, all_fetched) = mpsc::channel::<()>();
    for (number, source) in sources.iter().enumerate() {
        let mut follower = Follower {
            trusted: Arc::clone(&trusted),
            number,
            source: source.clone(),
            saved_at: data_dir.join("oidc").join(source.file_name()),
            list: IssuerList::default(),
            schedule: Arc::default(),
            presence: Presence::NeverSeen,
            is_saved: true,
            error: None,
        };
        let has_saved_keys = follower.restore();
        if source.is_absent() {
            // This is no warning, because the operator's members have no such file until a user needs one.
            tracing::info!(%source, "--oidc-issuers-file does not exist; it lists no issuers until it appears");
        }

        // An unusable file is most likely a mistake in the flags, unless it has worked before.
        let checked = source.remote().map_or_else(|| follower.update(), Remote::check_files);
        if !has_saved_keys {
            checked.map_err(|reason| format!("{}: {reason}", source.flag()))?;
        }

        let fetching = (!has_saved_keys).then(|| fetching.clone());
        let follow = move || {
            follower.refresh();
            drop(fetching);
            loop {
                follower.wait_until_due();
                follower.refresh();
            }
        };
        let spawned = thread::Builder::new().name("oidc".to_owned()).spawn(follow);
        spawned.map_err(|error| format!("cannot start a thread: {error}"))?;
    }

    drop(fetching);
    let _ = all_fetched.recv_timeout(FIRST_FETCH_WAIT);
    trusted.finish_start();
    Ok(trusted)
}

/// Whether a source exists. Only the issuers file can be missing.
#[derive(Clone, Copy)]
enum Presence {
    /// The file was missing when the member started, so its saved keys get no time.
    NeverSeen,
    Present,
    MissingSince(Instant),
}

impl Presence {
    fn after(self, is_absent: bool, now: Instant) -> Self {
        match self {
            _ if !is_absent => Self::Present,
            Self::Present => Self::MissingSince(now),
            Self::NeverSeen | Self::MissingSince(_) => self,
        }
    }
}

struct Follower {
    trusted: Arc<TrustedIssuers>,
    number: usize,
    source: Source,
    saved_at: PathBuf,
    /// The last good content of the source.
    list: IssuerList,
    schedule: Arc<RefreshSchedule>,
    presence: Presence,
    is_saved: bool,
    /// Why the last refresh failed.
    error: Option<String>,
}

impl Follower {
    /// Trusts the saved keys, and returns whether there were any.
    fn restore(&mut self) -> bool {
        if !self.saved_at.exists() {
            return false;
        }
        let restored =
            source::read_json(&self.saved_at).and_then(|list| self.replace(list)).map(|claims| self.publish(claims));
        restored.inspect_err(|reason| tracing::warn!(reason, "ignoring the saved keys of a token issuer")).is_ok()
    }

    /// Adopts a list if it is valid, and returns its claims.
    fn replace(&mut self, list: IssuerList) -> Result<Vec<Claim>, String> {
        let claims = self.source.claims(&list)?;
        self.list = list;
        Ok(claims)
    }

    fn publish(&self, mut claims: Vec<Claim>) {
        for issuer in claims.iter_mut().flat_map(|claim| &mut claim.issuer) {
            issuer.schedule = Some(Arc::clone(&self.schedule));
        }
        self.trusted.set(self.number, claims);
        tracing::info!(source = %self.source, issuers = self.list.summary(), "loaded the keys of token issuers");
    }

    fn update(&mut self) -> Result<(), String> {
        self.presence = self.presence.after(self.source.is_absent(), Instant::now());
        let list = match self.presence {
            Presence::Present => self.source.read()?,
            Presence::MissingSince(since) if since.elapsed() < MAX_REPLACEMENT_TIME => return Ok(()),
            // The names stay taken. Otherwise another source of the same name would inherit their bindings.
            Presence::NeverSeen | Presence::MissingSince(_) => self.list.without_keys(),
        };
        if list == self.list {
            return Ok(());
        }
        let claims = self.replace(list)?;

        // Save first, so that a restart undoes no change that clients have seen. A full disk must not keep the change
        // from them, so `refresh` reports a failure and tries again.
        self.is_saved = false;
        let _ = self.save();
        self.publish(claims);
        Ok(())
    }

    fn refresh(&mut self) {
        let updated = self.update();
        self.trusted.record_refresh(self.number, updated.is_ok());
        let saved = self.save().map_err(|error| format!("cannot write {}: {error}", self.saved_at.display()));

        let error = updated.and(saved).err();
        let source = &self.source;
        match &error {
            _ if error == self.error => {}
            Some(reason) => {
                tracing::warn!(%source, reason, "cannot refresh token keys; the last good ones stay in use")
            }
            None => tracing::info!(%source, "token keys can be refreshed again"),
        }
        self.error = error;
    }

    fn save(&mut self) -> io::Result<()> {
        if self.is_saved {
            return Ok(());
        }
        let dir = self.saved_at.parent().expect("the file is in the data directory");
        fs::create_dir_all(dir)?;

        atomic_file::replace(&self.saved_at, &serde_json::to_vec(&self.list)?)?;
        // The directory itself may be new.
        fs::File::open(dir.join(".."))?.sync_all()?;
        self.is_saved = true;
        Ok(())
    }

    fn wait_until_due(&self) {
        let (min_interval, max_interval) = match self.source.remote() {
            None => (MIN_READ_INTERVAL, MAX_READ_INTERVAL),
            Some(_) if self.error.is_some() => (MIN_FETCH_INTERVAL, MIN_FETCH_INTERVAL),
            Some(_) => (MIN_FETCH_INTERVAL, MAX_FETCH_INTERVAL),
        };
        self.schedule.wait_until_due(min_interval, max_interval);
    }
}
