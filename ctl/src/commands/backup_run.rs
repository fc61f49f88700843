//! `backup run`: backups on a schedule, in one process that a supervisor watches.
//!
//! What it says for people goes to the standard error, a line each with the time in front; the lines of backups that are
//! there go to the standard output. What it says for machines is its exit code and `--status-file`.

use std::{cell::RefCell, fs, ops::RangeInclusive, path::Path, time::Duration};

use chrono::{DateTime, SecondsFormat, Utc};
use tokio::sync::watch;

use super::{
    Session,
    backup::{Made, Stop, carry_out, create, decide},
    backup_restore::rehearse,
    backup_ship::Shipper,
    serializable,
};
use crate::{
    backup::{Chains, Manifest, Place, Pulse, Rules, due, newest, pause},
    cli::{Schedule, Taken},
    failure::{Failure, code},
    print::emit,
};

/// A sleep is no longer than this, so that a clock that was set, or a machine that slept, is noticed.
const NAP: Duration = Duration::from_secs(30);
/// More often than this a backup would begin before the one before it can be told from it.
const SHORTEST: Duration = Duration::from_secs(1);
const INCREMENTS: RangeInclusive<Duration> = SHORTEST..=Duration::from_secs(300);

fn log(text: &str) {
    eprintln!("{} {text}", Utc::now().to_rfc3339_opts(SecondsFormat::Secs, true));
}

/// On one line.
fn line(failure: &Failure) -> String {
    failure.to_string().trim_end().replace('\n', "  ")
}

/// What backups and increments share, which go on beside each other.
struct Run<'r> {
    session: &'r Session,
    place: &'r Place,
    taken: &'r Taken,
    schedule: &'r Schedule,
    rules: Option<Rules>,
    pulse: RefCell<Pulse>,
    /// The one that is being written.
    chain: watch::Sender<Option<String>>,
}

fn check(taken: &Taken, schedule: &Schedule) -> Result<(), Failure> {
    let wrong = match schedule {
        Schedule { retries: ..0, .. } => "--retries is a number from 0 on",
        Schedule { max_missed: ..0, .. } => "--max-missed is a number from 0 on",
        _ if schedule.every < SHORTEST => "--every is a second at least, like 15m or 24h",
        Schedule { increments_every: Some(every), .. } if !INCREMENTS.contains(every) => {
            "--increments-every is from 1s to 5m: members do not keep their log for longer"
        }
        _ if serializable(&taken.consistency)? && schedule.increments_every.is_some() => {
            "--increments-every needs a majority, and does not go with --consistency=s"
        }
        Schedule { trial_in: Some(folder), .. } if !folder.is_dir() => "--trial-in names no folder",
        _ => return Ok(()),
    };
    Err(Failure::bad_args(wrong))
}

pub(super) async fn run(
    session: &Session,
    place: &Place,
    taken: &Taken,
    schedule: &Schedule,
    rules: Option<Rules>,
) -> Result<(), Failure> {
    check(taken, schedule)?;
    let mut stop = Stop::new()?;
    // Who may only write cannot look, and begins at once.
    let found = newest(place).await.inspect_err(|why| log(&format!("cannot see what is there: {}", line(why))));
    let found = found.ok().flatten().filter(|backup| place.may_read(backup).is_ok());
    log(&match &found {
        Some(backup) => format!("the newest backup in {} was begun at {}", place.shown(), shown(backup.created)),
        None => format!("there is no backup in {} yet", place.shown()),
    });
    let run =
        Run { session, place, taken, schedule, rules, pulse: RefCell::default(), chain: watch::Sender::new(None) };
    found.iter().for_each(|backup| run.has(backup, Duration::ZERO));
    let Some(every) = schedule.increments_every else { return run.backups(found, &mut stop).await };
    let end = match &found {
        Some(backup) => Chains::list(place).await?.of(backup).last().copied(),
        None => None,
    };
    run.chain.send_replace(end.map(|end| end.chain()));
    let mut shipper = Shipper::new(session, place, end);
    run.ship(&mut shipper).await?;
    let increments = async {
        loop {
            tokio::time::sleep(every).await;
            if let Err(failure) = run.ship(&mut shipper).await {
                log(&format!("no increment: {}", line(&failure)));
            }
        }
    };
    let ended = tokio::select! {
        ended = run.backups(found, &mut stop) => ended,
        ended = increments => ended,
    };
    // What happened up to the end is stored too.
    ended.and(run.ship(&mut shipper).await)
}

fn shown(time: DateTime<Utc>) -> String {
    time.to_rfc3339_opts(SecondsFormat::Secs, true)
}

impl Run<'_> {
    fn note(&self, change: impl FnOnce(&mut Pulse)) {
        change(&mut self.pulse.borrow_mut());
        note(&self.schedule.status_file, &self.pulse.borrow());
    }

    fn has(&self, backup: &Manifest, took: Duration) {
        let (last_success, revision, bytes) = (Some(backup.created), backup.revision, backup.archive.bytes);
        self.note(|pulse| *pulse = Pulse { last_success, revision, bytes, took, missed: 0, ..*pulse });
    }

    async fn ship(&self, shipper: &mut Shipper<'_>) -> Result<(), Failure> {
        shipper.ship().await?;
        let chain = shipper.end.map(|end| end.chain());
        if self.chain.send_replace(chain.clone()).is_some_and(|before| Some(before) != chain) {
            log("no member's log goes on from the last increment: they begin anew, with a backup");
        }
        self.note(|pulse| pulse.shipped = shipper.end.map(|end| end.time));
        Ok(())
    }

    async fn backups(&self, mut newest: Option<Manifest>, stop: &mut Stop) -> Result<(), Failure> {
        // Of the last one that was begun, whether it came about or not.
        let mut begun = newest.as_ref().map(|backup| backup.created);
        let mut chain = newest.as_ref().and_then(|backup| backup.chain.clone());
        let mut proven = false;
        while self.wait(begun, &chain, stop).await {
            (begun, chain) = (Some(Utc::now()), self.chain.borrow().clone());
            match self.attempts(stop).await {
                Ok(made) => {
                    proven = true;
                    self.has(&made.manifest, made.took);
                    emit(made.text(self.place).as_bytes())?;
                    // The one before has increments behind it, which are tried with it.
                    let before =
                        newest.replace(made.manifest.clone()).filter(|before| chain.is_some() && before.chain == chain);
                    self.clear(&before.unwrap_or(made.manifest)).await;
                }
                Err(failure) if failure.code == code::INTERRUPTED && stop.was_called() => {
                    log(&line(&failure));
                    return Err(Failure::silent(code::INTERRUPTED));
                }
                Err(failure) => {
                    log(&format!("no backup: {}", line(&failure)));
                    self.note(|pulse| pulse.missed += 1);
                    if !proven || i64::from(self.pulse.borrow().missed) == self.schedule.max_missed {
                        // Whatever it was: 5 is for those who were told to stop.
                        return Err(failure.within(code::ERROR, |text| text));
                    }
                }
            }
        }
        log("stopped");
        Ok(())
    }

    /// Until it is time, or another chain needs a backup to begin with. False: it was told to stop.
    async fn wait(&self, last: Option<DateTime<Utc>>, chain: &Option<String>, stop: &mut Stop) -> bool {
        let mut chains = self.chain.subscribe();
        while !stop.was_called() {
            let left = due(last, self.schedule.every, Utc::now());
            if left.is_zero() {
                return true;
            }
            tokio::select! {
                () = tokio::time::sleep(left.min(NAP)) => {}
                _ = chains.wait_for(|now| now.is_some() && now != chain) => return true,
                () = stop.called() => {}
            }
        }
        false
    }

    async fn attempts(&self, stop: &mut Stop) -> Result<Made, Failure> {
        let mut failed = 0;
        loop {
            let chain = self.chain.borrow().clone();
            let failure = match create(self.session, self.place, self.taken, chain, stop).await {
                Ok(made) => return Ok(made),
                Err(failure) => failure,
            };
            failed += 1;
            if i64::from(failed) > self.schedule.retries || stop.was_called() {
                return Err(failure);
            }
            let pause = pause(failed);
            log(&format!("attempt {failed} failed, the next in {} s: {}", pause.as_secs(), line(&failure)));
            tokio::select! {
                () = tokio::time::sleep(pause) => {}
                () = stop.called() => return Err(failure),
            }
        }
    }

    /// Tries a backup if that is due, and then lets old ones go. What fails is done the next time: the backup is there, and that counts.
    async fn clear(&self, backup: &Manifest) {
        let is_due = due(self.pulse.borrow().rehearsed, self.schedule.trial_every, Utc::now()).is_zero();
        if let Some(folder) = self.schedule.trial_in.as_ref().filter(|_| is_due) {
            match rehearse(self.place, backup, folder).await {
                Ok(text) => log(&text),
                Err(failure) => {
                    return log(&format!("a restore on trial FAILED, and old backups stay: {}", line(&failure)));
                }
            }
            self.note(|pulse| pulse.rehearsed = Some(Utc::now()));
        }
        let Some(rules) = self.rules else { return };
        let gone = |what| {
            log(&format!("deleted {what}"));
            Ok(())
        };
        let cleared = async { carry_out(self.place, &decide(self.place, rules, self.taken.verify).await?, gone).await };
        if let Err(failure) = cleared.await {
            log(&format!("old backups stay: {}", line(&failure)));
        }
    }
}

/// Readers never see half of it.
fn note(file: &str, pulse: &Pulse) {
    if file.is_empty() {
        return;
    }
    let part = format!("{file}.part");
    let written = fs::write(&part, pulse.text()).and_then(|()| {
        // Another user reads it, whatever the mask for backups is.
        fs::set_permissions(&part, std::os::unix::fs::PermissionsExt::from_mode(0o644))?;
        fs::rename(&part, Path::new(file))
    });
    if let Err(error) = written {
        log(&format!("cannot write {file}: {error}"));
    }
}
