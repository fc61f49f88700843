//! `revert`: returns a key or a prefix to an earlier state, with ordinary writes.
//!
//! It compares two fixed states (`state`): the *target*, from the history or a backup, and the cluster at the revision
//! at which the revert *began*. `plan` turns each difference into a step, or into a reason to leave the key. `writer`
//! applies the steps in transactions, and `report` prints the outcome.
//!
//! *Invariants*
//!
//! - A key that changed after the revert began keeps that change (`writer`, `deletions`).
//! - A backup or snapshot file is used only if it holds the keys that the connection sees (`origin`).
//! - The whole plan is read once before the first write, so a recipe or a missing read permission changes nothing.
//! - Memory does not grow with the number of keys.

mod deletions;
mod origin;
mod plan;
mod recipes;
mod report;
mod state;
mod writer;

use bytes::Bytes;
use conclave_client::Keys;
use conclave_wire::etcdserverpb::{RangeRequest, ResponseHeader, kv_client::KvClient};

use self::{
    plan::{Decision, Plan},
    report::Report,
    state::State,
    writer::Writer,
};
use super::{Invocation, Span, bytes, rpc, session::Stop};
use crate::{
    cli::{Globals, Revert},
    client::{Client, Fault, Repeat},
    failure::{Failure, code},
    server_error::{Kind, ServerError},
};

/// The keys to revert.
#[derive(Clone)]
enum Scope {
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
    /// The revision at which the revert began, in this run or in the one that it resumes.
    began: i64,
}

pub(super) async fn run(globals: &Globals, args: Revert) -> Result<(), Failure> {
    let scope = Scope::of(&args)?;
    state::check_source(&args)?;
    let invocation = Invocation::new(globals)?;
    let mut report = Report::new(globals, &invocation, &args, &scope)?;

    let mut job = Job { began: args.began_at.unwrap_or(0), args, scope, client: invocation.client() };
    if let Err(failure) = job.begin().await {
        return Err(job.with_advice(failure).await);
    }
    report.begin(job.began)?;

    // A signal drops the work, which removes its temporary directory.
    let mut stop = Stop::new()?;
    let outcome = tokio::select! {
        outcome = job.revert(&mut report) => outcome,
        signal = stop.next_request() => Err(Failure::signalled(signal.as_raw())),
    };
    let printed = report.end(outcome.is_ok());
    match outcome {
        Ok(()) => printed,
        Err(failure) => Err(job.with_advice(failure).await),
    }
}

impl Job {
    /// Checks that the keys can be read at `revision`, where 0 means now. Returns the response's header.
    async fn try_read_at(&self, revision: i64) -> Result<ResponseHeader, Fault> {
        let (key, range_end) = self.scope.range();
        let request = RangeRequest { key, range_end, revision, limit: 1, keys_only: true, ..Default::default() };
        let response = rpc!(self.client.clone(), Repeat::Yes, KvClient.range, request)?;
        Ok(response.header.unwrap_or_default())
    }

    async fn begin(&mut self) -> Result<(), Failure> {
        // All later requests use copies of the client, which then share one connection and login.
        let deadline = self.client.deadline();
        self.client.connected(deadline).await?;

        let current = self.try_read_at(self.began).await?.revision;
        self.began = self.args.began_at.unwrap_or(current);
        match self.args.rev {
            Some(revision) if revision > self.began && !state::is_stored(&self.args) => {
                let text = format!("--rev={revision} is after revision {}, at which the revert begins", self.began);
                Err(Failure::new(code::ERROR, text).hint("`conclavectl history KEY` shows the revisions of a key."))
            }
            _ => Ok(()),
        }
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
        recipes::refuse_above(&self.scope, [&start, &target]).await?;

        let mut steps = 0;
        let mut operations = 0;
        let mut trial = Plan::new(self, &start, &target).await?;
        while let Some(decision) = trial.next().await? {
            if let Decision::Revert(step) = decision {
                steps += 1;
                operations += step.operation_count();
            }
        }
        report.expect(steps);

        let mut writer = Writer::connect(self, operations).await?;
        let mut plan = Plan::new(self, &start, &target).await?;
        while let Some(decision) = plan.next().await? {
            match decision {
                Decision::Revert(step) => writer.add(*step, report).await?,
                Decision::Leave(key, reason) => report.leave(&key, reason)?,
            }
        }
        writer.finish(report).await
    }

    /// Replaces the general hints, some of which would destroy the history that a revert needs.
    async fn with_advice(&self, failure: Failure) -> Failure {
        let began = self.began;
        let advice = if failure.is(Kind::Compacted) {
            if self.try_read_at(began).await.is_err_and(|fault| fault.is(Kind::Compacted)) {
                format!(
                    "The history no longer shows which keys changed after revision {began}. Start again without \
                     --began-at, from a backup (--from=LOCATION), and check the preview: it includes those changes."
                )
            } else {
                "That state is no longer in the history. Take it from a backup with --from=LOCATION, or from a \
                 snapshot file with --snapshot=FILE."
                    .to_owned()
            }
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
