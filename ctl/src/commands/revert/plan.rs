//! Decides, in key order, what to do with each key that differs between the start and the target.

use bytes::Bytes;
use conclave_client::{Delete, Put};
use conclave_registry::{
    CHECKS_PREFIX,
    consul_records::{Meta, Table, decode, encode},
    is_reserved, service_of,
};
use conclave_wire::{
    etcdserverpb::{AuthRoleListRequest, RequestOp, auth_client::AuthClient},
    mvccpb::KeyValue,
};
use serde::de::DeserializeOwned;
use tonic::Code;

use super::{
    Job, Scope,
    recipes::Recipes,
    state::{Listing, State},
};
use crate::{
    client::{Client, Fault, Repeat, rpc},
    commands::diff::{Change, Keys, Sides},
    failure::Failure,
    print::quote,
    server_error::{Kind, ServerError},
};

/// Conclave's own keys, apart from the reserved ones: checks, mirror checkpoints and the state of the Kubernetes sync.
const OWN_PREFIXES: [&[u8]; 3] = [CHECKS_PREFIX, b"__conclave/", b"conclave-sync/"];
/// The flags with which Consul's clients mark the keys of a semaphore. One of those lists the holders, but has no session.
const SEMAPHORE_FLAGS: u64 = 0xe0f6_9a2b_aa41_4de0;

/// Why a key is not reverted. A saved plan holds these numbers.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, prost::Enumeration)]
pub(super) enum Reason {
    ChangedSince = 0,
    Lease = 1,
    ConsulHolder = 2,
    ConsulFlags = 3,
    ServiceRecord = 4,
    Recipe = 5,
    TooLarge = 6,
    Internal = 7,
}

pub(super) enum Decision {
    Revert(Box<Step>),
    Leave(Bytes, Reason),
}

/// The writes that revert one key.
pub(super) struct Step {
    /// How many steps come before it.
    pub(super) number: u64,
    /// `old` is the key when the revert began, and `new` is its target.
    pub(super) change: Change,
    /// The write of Consul's flags, if they need one.
    pub(super) flags: Option<RequestOp>,
}

impl Step {
    pub(super) fn operations(&self) -> impl Iterator<Item = RequestOp> {
        let value = self.change.new.as_ref().map(|kv| kv.value.clone());
        [write(self.change.key().clone(), value)].into_iter().chain(self.flags.clone())
    }

    pub(super) fn creates(&self) -> bool {
        self.change.old.is_none()
    }

    pub(super) fn operation_count(&self) -> usize {
        1 + usize::from(self.flags.is_some())
    }

    /// The size of the keys and values that it holds.
    pub(super) fn bytes(&self) -> usize {
        self.change.old.iter().chain(&self.change.new).map(|kv| kv.key.len() + kv.value.len()).sum()
    }
}

/// Puts the key, or deletes it if there is no value.
pub(super) fn write(key: Bytes, value: Option<Bytes>) -> RequestOp {
    match value {
        Some(value) => Put::new(key, value).into(),
        None => Delete::key(key).into(),
    }
}

/// Namespaces and exposed prefixes put records under any prefix, so the value decides, as if it had a usual key.
fn is_service_record(kv: &KeyValue) -> bool {
    kv.key.contains(&b'/') && service_of(b"service/instance", &kv.value).is_some()
}

/// Finds the records of Consul's keys in one table, which has the same order as the keys.
struct Records {
    table: Table,
    listing: Listing,
    current: Option<KeyValue>,
}

impl Records {
    fn new(table: Table, state: &State, scope: &Scope) -> Self {
        let name = scope.name().strip_prefix(Table::Values.prefix()).unwrap_or_default();
        Self { table, listing: state.list(&scope.renamed(table.key(name))), current: None }
    }

    async fn find<T: DeserializeOwned>(&mut self, kv: &KeyValue) -> Result<Option<T>, Failure> {
        let key = self.table.key(Table::Values.name(&kv.key));
        while self.current.as_ref().is_none_or(|record| record.key < key) {
            let Some(next) = self.listing.next().await.map_err(with_permission_advice)? else { break };
            self.current = Some(next);
        }
        // The server ignores a record that is older than its key.
        let record =
            self.current.as_ref().filter(|record| record.key == key && record.mod_revision >= kv.create_revision);
        Ok(record.and_then(|record| decode(&record.value)))
    }
}

fn with_permission_advice(failure: Failure) -> Failure {
    if !failure.is(Kind::PermissionDenied) {
        return failure;
    }
    let [flags, holders] = [Table::Meta, Table::Holders].map(|table| quote(table.prefix()));
    failure.replace_hints(format!(
        "Nothing was changed. To see which of Consul's keys have flags or are locked, the user must be able to read \
         the same names under {flags} and {holders}. An administrator can allow that with `conclavectl role \
         grant-permission ROLE read PREFIX --prefix`, or run this command as root."
    ))
}

/// What the plan learns about one of the two states.
struct Side {
    metas: Records,
    holders: Records,
}

/// The parts of a Consul key that are stored apart from its value.
#[derive(Default)]
struct ConsulFields {
    meta: Meta,
    is_held: bool,
}

impl Side {
    fn new(state: &State, scope: &Scope) -> Self {
        let [metas, holders] = [Table::Meta, Table::Holders].map(|table| Records::new(table, state, scope));
        Self { metas, holders }
    }

    /// Takes this state's version of the next key.
    async fn examine(&mut self, kv: Option<&KeyValue>) -> Result<ConsulFields, Failure> {
        let Some(kv) = kv else { return Ok(ConsulFields::default()) };
        if !kv.key.starts_with(Table::Values.prefix()) {
            return Ok(ConsulFields::default());
        }
        let meta: Meta = Box::pin(self.metas.find(kv)).await?.unwrap_or_default();
        let is_held = meta.flags == SEMAPHORE_FLAGS || Box::pin(self.holders.find::<String>(kv)).await?.is_some();
        Ok(ConsulFields { meta, is_held })
    }
}

pub(super) struct Plan<'a> {
    job: &'a Job,
    recipes: &'a mut Recipes,
    keys: Sides<Listing>,
    start: Side,
    target: Side,
    /// `None` until Consul's flags need it.
    is_root: Option<bool>,
    steps: u64,
}

impl<'a> Plan<'a> {
    pub(super) async fn new(
        job: &'a Job,
        [start, target]: [&State; 2],
        recipes: &'a mut Recipes,
    ) -> Result<Self, Failure> {
        let scope = &job.scope;
        let keys = Sides::new(start.list(scope), target.list(scope)).await?;
        let [start, target] = [start, target].map(|state| Side::new(state, scope));
        Ok(Self { job, recipes, keys, start, target, is_root: None, steps: 0 })
    }

    pub(super) async fn next(&mut self) -> Result<Option<Decision>, Failure> {
        while let Some(change) = self.keys.next_key().await? {
            if let Some(decision) = self.decide(change).await? {
                return Ok(Some(decision));
            }
        }
        Ok(None)
    }

    /// Returns `None` if the key needs no change.
    async fn decide(&mut self, change: Change) -> Result<Option<Decision>, Failure> {
        change.old.iter().chain(&change.new).try_for_each(|kv| self.recipes.examine(kv))?;
        let start = self.start.examine(change.old.as_ref()).await?;
        let target = self.target.examine(change.new.as_ref()).await?;
        let key = change.key().clone();

        let has_same_value = change.old.as_ref().map(|kv| &kv.value) == change.new.as_ref().map(|kv| &kv.value);
        let has_same_flags = start.meta.flags == target.meta.flags;
        let is_excluded = self.job.args.only_deleted && change.old.is_some();
        // A record of flags is reverted or left together with its key.
        if (has_same_value && has_same_flags) || is_excluded || key.starts_with(Table::Meta.prefix()) {
            return Ok(None);
        }

        let versions = || change.old.iter().chain(&change.new);
        let reason = if is_reserved(&key) || OWN_PREFIXES.iter().any(|prefix| key.starts_with(prefix)) {
            Some(Reason::Internal)
        } else if self.recipes.contain(&key) {
            Some(Reason::Recipe)
        } else if versions().any(|kv| kv.lease != 0) {
            Some(Reason::Lease)
        } else if start.is_held || target.is_held {
            Some(Reason::ConsulHolder)
        } else if versions().any(is_service_record) {
            Some(Reason::ServiceRecord)
        } else if !has_same_flags && !self.is_root().await? {
            Some(Reason::ConsulFlags)
        } else {
            None
        };
        if let Some(reason) = reason {
            return Ok(Some(Decision::Leave(key, reason)));
        }

        // The lock index counts acquisitions, and clients fence with it, so it must not fall.
        let meta = Meta { flags: target.meta.flags, lock_index: start.meta.lock_index.max(target.meta.lock_index) };
        let meta = if change.new.is_some() { meta } else { Meta::default() };
        let flags = (meta != start.meta && self.is_root().await?).then(|| {
            let record = (meta != Meta::default()).then(|| encode(&meta));
            write(Table::Meta.key(Table::Values.name(&key)), record)
        });

        // Only a preview shows the value that is replaced.
        let old = change.old.map(|kv| if self.job.args.yes { KeyValue { value: Bytes::new(), ..kv } } else { kv });
        let step = Step { number: self.steps, change: Change { old, new: change.new }, flags };
        self.steps += 1;
        Ok(Some(Decision::Revert(Box::new(step))))
    }

    async fn is_root(&mut self) -> Result<bool, Failure> {
        if self.is_root.is_none() {
            self.is_root = Some(Box::pin(may_list_roles(self.job.client.clone())).await?);
        }
        Ok(self.is_root == Some(true))
    }
}

/// Only root may list the roles, or everybody if authentication is off.
pub(super) async fn may_list_roles(mut client: Client) -> Result<bool, Fault> {
    match rpc!(client, Repeat::Yes, AuthClient.role_list, AuthRoleListRequest::default()) {
        Ok(_) => Ok(true),
        Err(Fault::Status(status)) if status.code() == Code::PermissionDenied => Ok(false),
        Err(fault) => Err(fault),
    }
}
