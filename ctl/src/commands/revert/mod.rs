//! `revert`: returns a key or a prefix to an earlier state, with ordinary writes.
//!
//! It compares two fixed states (`state`): the *target*, from the history or a backup, and the cluster at the revision
//! at which the revert *began*. `plan` turns each difference into a step, or into a reason to leave the key. `saved`
//! keeps these in a file. `writer` applies that file's steps in transactions, and `report` prints the outcome.
//!
//! To undo the revisions `FIRST..LAST`, the target is the revision before `FIRST`, and the revert counts as begun at `LAST`.
//!
//! *Invariants*
//!
//! - A key that changed after the revert began keeps that change (`writer`, `deletions`).
//! - A backup or snapshot file is used only if it holds the keys that the connection sees (`origin`).
//! - The whole plan is saved before the first write. So a missing permission changes nothing, and a compaction during or
//!   after the run loses nothing.
//! - A saved plan is applied only to the keys that it was made for (`identity`).
//! - Memory does not grow with the number of keys.

mod backups;
mod commands;
mod deletions;
mod identity;
mod origin;
mod permissions;
mod plan;
mod recipes;
mod report;
mod saved;
mod spool;
mod state;
mod writer;

use std::{path::Path, time::Duration};

use bytes::Bytes;
use conclave_client::Keys;
use conclave_supervisor::Stop;
use conclave_wire::etcdserverpb::{RangeRequest, ResponseHeader, kv_client::KvClient};
use tokio::{sync::Mutex, task::coop, time::timeout};

pub(super) use self::commands::Commands;
use self::{
    identity::Identity,
    permissions::PermissionCheck,
    plan::{Decision, Plan},
    recipes::Recipes,
    report::Report,
    saved::{Draft, Header, SavedPlan, Totals},
    state::State,
    writer::Writer,
};
use super::history::replay;
use crate::{
    arguments::{Span, bytes},
    cli::{Globals, Revert},
    client::{Client, Fault, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    moments::{Disagreement, revision_at},
    pages::allow_long_reads,
    print::{Progress, quote, warn},
    server_error::{Kind, ServerError},
    znodes,
};

/// Follows each hint that replaces the user's revision, because `--yes` would then destroy more than they asked for.
const PREVIEW_FIRST: &str = "That also undoes the later writes, so run it without --yes first, and check the preview.";

/// Follows even a revert that changed keys, because its user may believe that all data at the path is back.
const ZNODES_ARE_LEFT: &str =
    "ZooKeeper's znodes are not keys, so they are not reverted. Only the restore of a whole backup brings them back.";

/// How long a signal waits for the outcome of writes that are already sent.
const LAST_WRITES_WAIT: Duration = Duration::from_secs(2);

/// The keys to revert.
#[derive(Clone)]
pub(super) enum Scope {
    Key(Bytes),
    Prefix(Bytes),
}

impl Scope {
    fn of(args: &Revert) -> Result<Self, Failure> {
        match (args.args.as_slice(), &args.prefix) {
            ([key], None) if !key.is_empty() => Ok(Self::Key(bytes(key.clone()))),
            ([], None) if args.all => Ok(Self::Prefix(Bytes::new())),
            ([prefix], Some(None)) | ([], Some(Some(prefix))) if prefix.is_empty() => {
                Err(Failure::bad_args("the prefix is empty, so this would revert every key")
                    .hint("Check for an unset variable. If you mean every key, use --all instead."))
            }
            ([prefix], Some(None)) | ([], Some(Some(prefix))) => Ok(Self::Prefix(bytes(prefix.clone()))),
            _ => Err(Failure::bad_args("revert takes either one key or --prefix=PREFIX")),
        }
    }

    fn name(&self) -> &Bytes {
        let (Self::Key(name) | Self::Prefix(name)) = self;
        name
    }

    fn is_prefix(&self) -> bool {
        matches!(self, Self::Prefix(_))
    }

    /// The same kind of scope for another name.
    fn renamed(&self, name: Bytes) -> Self {
        match self {
            Self::Key(_) => Self::Key(name),
            Self::Prefix(_) => Self::Prefix(name),
        }
    }

    /// The first key and the range's end, as in a request.
    fn range(&self) -> (Bytes, Bytes) {
        match self {
            Self::Key(key) => (key.clone(), Bytes::new()),
            Self::Prefix(prefix) => Span::prefix_range(prefix.clone()),
        }
    }

    fn keys(&self) -> Keys {
        match self {
            Self::Key(key) => Keys::one(key.clone()),
            Self::Prefix(prefix) => Keys::prefix(prefix.clone()),
        }
    }
}

/// One run of the command.
struct Job {
    args: Revert,
    scope: Scope,
    client: Client,
    commands: Commands,
    /// The revision at which the revert began, in this run or in the one that it resumes.
    began: i64,
    /// The revert has written nothing up to this revision.
    unwritten_until: i64,
    /// Held from the sending of writes until the report has them.
    writing: Mutex<()>,
}

pub(super) async fn run(globals: &Globals, mut args: Revert) -> Result<(), Failure> {
    let scope = Scope::of(&args)?;
    let commands = Commands::new(globals, scope.clone());
    if let Some((first, _)) = args.undo {
        // Revision 1 is the empty store.
        args.rev = Some((first - 1).max(1));
    }
    state::check_source(&args, &commands)?;
    let invocation = Invocation::new(globals)?;
    let mut report = Report::new(&invocation, &args, commands.clone())?;

    let resumed = args.resume.as_deref().map(SavedPlan::open).transpose()?;

    let client = invocation.client();
    let mut job = Job { args, scope, client, commands, began: 0, unwritten_until: 0, writing: Mutex::new(()) };
    if let Err(failure) = job.begin(globals, resumed.as_ref()).await {
        return Err(job.with_advice(failure, &report).await);
    }
    report.begin(job.began, job.unwritten_until)?;

    // A signal drops the work, which removes its temporary directory and an incomplete file.
    let mut stop = Stop::new()?;
    let stopped = async {
        let signal = stop.next_request().await;
        (signal, timeout(LAST_WRITES_WAIT, job.writing.lock()).await)
    };
    let outcome = tokio::select! {
        outcome = job.revert(resumed, &mut report) => outcome,
        (signal, _) = stopped => Err(Failure::signalled(signal.as_raw())),
    };
    let printed = report.end(outcome.is_ok());
    if outcome.is_ok() && znodes::could_be_meant_by(job.scope.name()) {
        znodes::note_if_present(&job.client, ZNODES_ARE_LEFT).await;
    }
    match outcome {
        Ok(()) => printed.and_then(|()| report.check_undone(&job.args)),
        Err(failure) => Err(job.with_advice(failure, &report).await),
    }
}

impl Job {
    /// Checks that the cluster has `revision`, where 0 means now. Returns the response's header.
    async fn try_read_at(&self, revision: i64) -> Result<ResponseHeader, Fault> {
        // A read of the whole range would count all its keys.
        let (key, _) = self.scope.range();
        let request = RangeRequest { key, revision, keys_only: true, ..Default::default() };
        let response = rpc!(self.client.clone(), Repeat::Yes, KvClient.range, request)?;
        Ok(response.header.unwrap_or_default())
    }

    /// Connects, and sets the revisions at which the revert begins.
    async fn begin(&mut self, globals: &Globals, resumed: Option<&SavedPlan>) -> Result<(), Failure> {
        // All later requests use copies of the client, which then share one connection and login.
        let deadline = self.client.deadline();
        self.client.connected(deadline).await?;

        if let Some(time) = self.args.point.to_time.filter(|_| !state::is_stored(&self.args)) {
            self.args.rev = Some(revision_at(&mut self.client, time, Disagreement::Refuse).await?);
        }
        let current = self.try_read_at(/* revision */ 0).await?.revision;
        allow_long_reads(globals, &mut self.client);

        if let Some(SavedPlan { header, path: Some(path), .. }) = resumed {
            (self.began, self.unwritten_until) = (header.began, header.unwritten_until);
            return self.check_resumed(header, path).await;
        }

        let last_undone = self.args.undo.map(|(_, last)| last);
        self.began = last_undone.or(self.args.began_at).unwrap_or(current);
        self.unwritten_until = self.args.began_at.unwrap_or(current);
        let text = match (last_undone, self.args.rev) {
            (Some(last), _) if last > current => format!("cannot undo revision {last}: the newest one is {current}"),
            (_, Some(revision)) if revision > self.began && !state::is_stored(&self.args) => {
                format!("--rev={revision} is after revision {}, at which the revert begins", self.began)
            }
            _ => return Ok(self.try_read_at(self.began).await.map(drop)?),
        };
        Err(Failure::new(code::ERROR, text).hint(self.commands.history_hint()))
    }

    /// Fails unless the file of an earlier run is for this scope and connection.
    async fn check_resumed(&self, header: &Header, path: &Path) -> Result<(), Failure> {
        let difference = if header.name != self.scope.name() || header.is_prefix != self.scope.is_prefix() {
            let kind = if header.is_prefix { "prefix" } else { "key" };
            Some(format!("it is for the {kind} {}", quote(&header.name)))
        } else {
            header.identity.difference(&Identity::of(self).await?)
        };
        difference.map_or(Ok(()), |difference| Err(saved::refusal(path, difference)))
    }

    async fn revert(&self, resumed: Option<SavedPlan>, report: &mut Report) -> Result<(), Failure> {
        let mut plan = match resumed {
            Some(plan) => plan,
            None => self.save_plan(report).await?,
        };
        match &plan.path {
            Some(path) => report.name_file(path, plan.outlasts_process()),
            None if self.args.yes && plan.totals.steps > 0 => warn(
                "no directory can hold the values that the revert needs, so they are only in memory; do not interrupt it",
            ),
            None => {}
        }
        report.expect(plan.totals.steps);

        let mut writer = Writer::connect(self, &plan).await?;
        while let Some(decision) = plan.next()? {
            writer.carry_out(decision, report).await?;
            // Signals and the connections share this thread.
            coop::consume_budget().await;
        }
        writer.finish(report).await?;
        plan.remove();
        Ok(())
    }

    /// Reads both states, which nothing needs afterwards.
    async fn save_plan(&self, report: &mut Report) -> Result<SavedPlan, Failure> {
        let target = State::target(self).await?;
        if let Some(revision) = target.revision_to_pin(&self.args) {
            report.pin(revision);
        }
        let start = State::Cluster { client: self.client.clone(), revision: self.began };
        if state::is_stored(&self.args) {
            origin::refuse_to_empty(self, &start, &target).await?;
        }
        let states = [&start, &target];
        let mut recipes = Recipes::above(&self.scope, states).await?;
        if recipes.contain(self.scope.name()) {
            return Err(recipes::refusal(self.scope.name()));
        }

        let header = Header {
            identity: if self.args.yes { Identity::of(self).await? } else { Identity::default() },
            name: self.scope.name().clone(),
            is_prefix: self.scope.is_prefix(),
            began: self.began,
            unwritten_until: self.unwritten_until,
        };
        let mut draft = self.draft(&header, states, &mut recipes, PermissionCheck::default()).await?;
        let permissions = PermissionCheck::new(self).await?;
        // The first reading may have taken a recipe's keys for ordinary ones, before it reached the key that tells.
        if !recipes.is_empty() || permissions.is_needed() {
            drop(draft);
            draft = self.draft(&header, states, &mut recipes, permissions).await?;
        }
        self.check_effect(&draft.totals)?;
        draft.finish()
    }

    /// Reads the whole plan into a file, and writes no key.
    async fn draft(
        &self,
        header: &Header,
        states: [&State; 2],
        recipes: &mut Recipes,
        mut permissions: PermissionCheck,
    ) -> Result<Draft, Failure> {
        let mut draft = Draft::new(header, /* is_preview */ !self.args.yes)?;
        let mut progress = Progress::begin("comparing the keys");
        let mut plan = Plan::new(self, states, recipes).await?;
        while let Some(decision) = plan.next().await? {
            if let Decision::Revert(step) = &decision {
                permissions.add(step.change.key()).await?;
                progress.report(|| format!("found {} keys to revert", draft.totals.steps + 1));
            }
            draft.add(decision)?;
        }
        permissions.check_added().await?;
        Ok(draft)
    }

    /// Explains a plan without steps. It fails if only recipes differ, or if the revisions to undo changed nothing.
    fn check_effect(&self, totals: &Totals) -> Result<(), Failure> {
        match totals {
            Totals { steps: 0, first_recipe_key: Some(key), .. } => return Err(recipes::refusal(key)),
            Totals { steps: 0, left: 0, .. } => {}
            _ => return Ok(()),
        }

        let name = self.scope.name();
        let mut advice = self.commands.history_hint();
        if matches!(self.scope, Scope::Key(_)) {
            advice += " For the keys that begin with that name, add --prefix.";
        }
        if name.first().is_some_and(|first| *first != b'/') {
            advice += " Consul's keys are under /consul/kv/.";
        }
        let Some((first, last)) = self.args.undo else {
            eprintln!("There is nothing to revert. {advice}");
            return Ok(());
        };
        let revisions =
            if first == last { format!("revision {first}") } else { format!("revisions {first} to {last}") };
        let place = if matches!(self.scope, Scope::Key(_)) { "at" } else { "under" };
        let name = quote(name);
        let text = if self.args.only_deleted {
            format!("{revisions} deleted nothing {place} {name}")
        } else {
            advice += " The history also counts a write of an equal value as a change.";
            format!("{revisions} changed nothing {place} {name}: the values before and after are equal")
        };
        Err(Failure::new(code::ERROR, text).hint(advice))
    }

    /// Returns the remaining options once a revision that the revert needs is compacted.
    async fn advice_after_compaction(&self) -> String {
        let began = self.began;
        let compacted = replay(&mut self.client.clone(), self.scope.range(), 1..=began, |_, _| {}).await.ok().flatten();
        let remedy = match (compacted.is_some_and(|oldest| oldest > began), self.args.undo) {
            (true, Some((first, _))) => format!(
                "It no longer shows which keys changed after revision {began}. Replace --undo with --rev={}, and take \
                 that state from a backup (--from=LOCATION). {PREVIEW_FIRST}",
                (first - 1).max(1)
            ),
            (true, None) => format!(
                "It no longer shows which keys changed after revision {began}. Start again without --began-at, from a \
                 backup (--from=LOCATION). {PREVIEW_FIRST}"
            ),
            (false, _) => {
                "The state that you asked for is older. Take it from a backup with --from=LOCATION, or from a \
                 snapshot file with --snapshot=FILE."
                    .to_owned()
            }
        };
        let extent = compacted.map_or("is compacted".to_owned(), |oldest| format!("begins at revision {oldest}"));
        let hint = self.commands.history_hint();
        format!("The history {extent}. {remedy} {hint} If a revert was interrupted, run the command that it printed.")
    }

    /// Replaces the general hints, some of which would destroy the history that a revert needs.
    async fn with_advice(&self, failure: Failure, report: &Report) -> Failure {
        let began = self.began;
        let advice = if failure.is(Kind::Compacted) {
            self.advice_after_compaction().await
        } else if failure.is_quota_error() {
            let oldest_needed = self.args.rev.filter(|_| !state::is_stored(&self.args)).unwrap_or(began);
            let history = if report.has_lasting_file() {
                "The file has all that this revert needs, so you may also compact.".to_owned()
            } else {
                format!("Do not compact beyond revision {oldest_needed}, which this revert needs.")
            };
            format!(
                "Raise the quota with `conclavectl quota`, or delete other keys, and run `conclavectl alarm disarm` \
                 if there is an alarm. {history}"
            )
        } else {
            return failure;
        };
        failure.replace_hints(advice)
    }
}
