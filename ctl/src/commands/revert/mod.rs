//! `revert`: returns a key or a prefix to an earlier state, with ordinary writes.
//!
//! It compares two fixed states (`state`): the *target*, from the history or a backup, and the cluster at the revision
//! at which the revert *began*. `plan` turns each difference into a step, or into a reason to leave the key. `writer`
//! applies the steps in transactions, and `report` prints the outcome.
//!
//! To undo the revisions `FIRST..LAST`, the target is the revision before `FIRST`, and the revert counts as begun at `LAST`.
//!
//! *Invariants*
//!
//! - A key that changed after the revert began keeps that change (`writer`, `deletions`).
//! - A backup or snapshot file is used only if it holds the keys that the connection sees (`origin`).
//! - The whole plan is read once before the first write, so a missing permission changes nothing.
//! - Memory does not grow with the number of keys.

mod backups;
mod commands;
mod deletions;
mod origin;
mod permissions;
mod plan;
mod recipes;
mod report;
mod state;
mod writer;

use std::time::Duration;

use bytes::Bytes;
use conclave_client::Keys;
use conclave_wire::etcdserverpb::{RangeRequest, ResponseHeader, kv_client::KvClient};
use tokio::{sync::Mutex, time::timeout};

pub(super) use self::commands::Commands;
use self::{
    permissions::PermissionCheck,
    plan::{Decision, Plan, Reason},
    recipes::Recipes,
    report::Report,
    state::State,
    writer::Writer,
};
use super::{Invocation, Span, bytes, history::replay, pages::allow_long_reads, rpc, session::Stop};
use crate::{
    cli::{Globals, Revert},
    client::{Client, Fault, Repeat},
    failure::{Failure, code},
    print::{Progress, quote},
    server_error::{Kind, ServerError},
};

/// Follows each hint that replaces the user's revision, because `--yes` would then destroy more than they asked for.
const PREVIEW_FIRST: &str = "That also undoes the later writes, so run it without --yes first, and check the preview.";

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
    /// Held from the sending of writes until the report has them.
    writing: Mutex<()>,
}

/// The size of a plan.
#[derive(Default)]
struct Totals {
    steps: u64,
    operations: usize,
    creates_keys: bool,
    left: u64,
    first_recipe_key: Option<Bytes>,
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

    let mut job = Job { args, scope, client: invocation.client(), commands, began: 0, writing: Mutex::new(()) };
    match job.begin(globals).await {
        Ok(current) => report.begin(job.began, current)?,
        Err(failure) => return Err(job.with_advice(failure).await),
    }

    // A signal drops the work, which removes its temporary directory.
    let mut stop = Stop::new()?;
    let stopped = async {
        let signal = stop.next_request().await;
        (signal, timeout(LAST_WRITES_WAIT, job.writing.lock()).await)
    };
    let outcome = tokio::select! {
        outcome = job.revert(&mut report) => outcome,
        (signal, _) = stopped => Err(Failure::signalled(signal.as_raw())),
    };
    let printed = report.end(outcome.is_ok());
    match outcome {
        Ok(()) => printed.and_then(|()| report.check_undone(&job.args)),
        Err(failure) => Err(job.with_advice(failure).await),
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

    /// Returns the current revision.
    async fn begin(&mut self, globals: &Globals) -> Result<i64, Failure> {
        // All later requests use copies of the client, which then share one connection and login.
        let deadline = self.client.deadline();
        self.client.connected(deadline).await?;

        let current = self.try_read_at(/* revision */ 0).await?.revision;
        allow_long_reads(globals, &mut self.client);

        let last_undone = self.args.undo.map(|(_, last)| last);
        self.began = last_undone.or(self.args.began_at).unwrap_or(current);
        let text = match (last_undone, self.args.rev) {
            (Some(last), _) if last > current => format!("cannot undo revision {last}: the newest one is {current}"),
            (_, Some(revision)) if revision > self.began && !state::is_stored(&self.args) => {
                format!("--rev={revision} is after revision {}, at which the revert begins", self.began)
            }
            _ => return Ok(self.try_read_at(self.began).await.map(|_| current)?),
        };
        Err(Failure::new(code::ERROR, text).hint(self.commands.history_hint()))
    }

    async fn revert(&self, report: &mut Report) -> Result<(), Failure> {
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

        let mut totals = self.try_plan(states, &mut recipes, PermissionCheck::default()).await?;
        let permissions = PermissionCheck::new(self).await?;
        // The first reading may have taken a recipe's keys for ordinary ones, before it reached the key that tells.
        if !recipes.is_empty() || permissions.is_needed() {
            totals = self.try_plan(states, &mut recipes, permissions).await?;
        }
        self.check_effect(&totals)?;
        report.expect(totals.steps);

        let mut writer = Writer::connect(self, &totals).await?;
        let mut plan = Plan::new(self, states, &mut recipes).await?;
        let mut decisions = plan.next_wave().await?;
        while !decisions.is_empty() {
            // The next keys are read while the members write. A preview may wait for a pager, and that read would time out.
            decisions = if self.args.yes {
                let (written, next) = tokio::join!(writer.carry_out(decisions, report), plan.next_wave());
                written.and(next)?
            } else {
                writer.carry_out(decisions, report).await?;
                plan.next_wave().await?
            };
        }
        writer.finish(report).await
    }

    /// Reads the whole plan, and writes nothing.
    async fn try_plan(
        &self,
        states: [&State; 2],
        recipes: &mut Recipes,
        mut permissions: PermissionCheck,
    ) -> Result<Totals, Failure> {
        let mut totals = Totals::default();
        let mut progress = Progress::begin("comparing the keys");
        let mut plan = Plan::new(self, states, recipes).await?;
        while let Some(decision) = plan.next().await? {
            match decision {
                Decision::Revert(step) => {
                    permissions.add(step.change.key()).await?;
                    totals.steps += 1;
                    progress.report(|| format!("found {} keys to revert", totals.steps));
                    totals.operations += step.operation_count();
                    totals.creates_keys |= step.creates();
                }
                Decision::Leave(key, Reason::Recipe) if totals.first_recipe_key.is_none() => {
                    totals.first_recipe_key = Some(key);
                }
                Decision::Leave(..) => totals.left += 1,
            }
        }
        permissions.check_added().await?;
        Ok(totals)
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
        format!("The history {extent}. {remedy} {}", self.commands.history_hint())
    }

    /// Replaces the general hints, some of which would destroy the history that a revert needs.
    async fn with_advice(&self, failure: Failure) -> Failure {
        let began = self.began;
        let advice = if failure.is(Kind::Compacted) {
            self.advice_after_compaction().await
        } else if failure.is_quota_error() {
            let oldest_needed = self.args.rev.filter(|_| !state::is_stored(&self.args)).unwrap_or(began);
            format!(
                "Raise the quota with `conclavectl quota`, or delete other keys, and run `conclavectl alarm disarm` \
                 if there is an alarm. Do not compact beyond revision {oldest_needed}, which this revert needs."
            )
        } else {
            return failure;
        };
        failure.replace_hints(advice)
    }
}
