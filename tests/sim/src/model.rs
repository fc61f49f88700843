//! A reference model of every command, built on a plain map of versions. It shares no code with the server, so they do
//! not share bugs.

use std::{
    collections::{BTreeMap, BTreeSet, VecDeque},
    sync::Arc,
};

use bytes::Bytes;
use conclave_state::{
    error::Error,
    lease::Grant,
    members::Member,
    mvcc::{Change, KeyRange, Kind as ChangeKind, Position},
    state::{BootstrapParams, Reply},
};
use conclave_storage::types::{LeaseId, Revision, Sub};
use conclave_wire::{
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb::{self as pb, compare::TargetUnion, request_op::Request, response_op::Response},
    mvccpb::KeyValue,
};

use super::{observation::Slot, permissions::AuthModel, table::Table, zookeeper::TreeModel};

/// Leases live at least a second.
const MIN_TTL_MS: i64 = 1_000;

/// A command's expected outcome.
#[derive(Clone, Debug, PartialEq)]
pub struct Expected {
    pub reply: Result<Reply, Error>,
    pub changes: Vec<Change>,
    pub revision: Revision,
    /// Whether the request (or its first execution, if repeated) created `revision`.
    pub created_revision: bool,
    /// It was applied before, under the same idempotency key.
    pub repeated: bool,
}

/// The key space, the leases and the answered requests.
#[derive(Clone, Debug, Default)]
pub struct Model {
    revision: i64,
    compacted: i64,
    now: BTreeMap<Bytes, KeyValue>,
    /// Every version of each key; `None` is a deletion.
    past: BTreeMap<Bytes, Vec<(i64, Option<KeyValue>)>>,
    leases: BTreeMap<i64, Grant>,
    responses: BTreeMap<Bytes, Expected>,
    /// Type and member.
    alarms: BTreeSet<(i32, u64)>,
    table: Arc<Table>,
    auth: Arc<AuthModel>,
    pub(super) zookeeper: TreeModel,
    /// The current command's changes.
    changes: Vec<Change>,
}

impl Model {
    #[must_use]
    pub fn new() -> Self {
        Self { revision: Revision::FIRST.0, compacted: Revision::NEVER.0, ..Self::default() }
    }

    #[must_use]
    pub fn position(&self) -> Position {
        Position { revision: Revision(self.revision), compacted: Revision(self.compacted) }
    }

    #[must_use]
    pub fn leases(&self) -> Vec<(LeaseId, Grant)> {
        self.leases.iter().map(|(id, grant)| (LeaseId(*id), *grant)).collect()
    }

    pub(super) fn found(&mut self, initial_members: &[Member]) {
        self.table = Arc::new(Table::of(initial_members));
    }

    /// Replaces the members and drops their alarms. The data and the feature level stay.
    pub(super) fn rebootstrap(&mut self, params: &BootstrapParams) {
        let mut table = Table::of(&params.members);
        table.agreed.level = self.table.agreed.level;
        self.table = Arc::new(table);
        self.alarms.clear();

        if params.bump.amount() > 0 {
            self.revision += params.bump.amount().cast_signed();
            self.compacted = self.revision;
        }
    }

    pub(super) fn table(&self) -> Arc<Table> {
        Arc::clone(&self.table)
    }

    pub(super) fn auth_model(&self) -> Arc<AuthModel> {
        Arc::clone(&self.auth)
    }

    pub(super) fn alarms(&self) -> BTreeSet<(i32, u64)> {
        self.alarms.clone()
    }

    /// The leader leaves the joint configuration.
    pub(super) fn leave(&mut self) {
        Arc::make_mut(&mut self.table).leave();
    }

    /// The range as it was at `revision`, compacted or not.
    #[must_use]
    pub fn read(&self, range: &KeyRange, revision: Revision) -> Vec<KeyValue> {
        let at = |versions: &Vec<(i64, Option<KeyValue>)>| {
            versions.iter().rev().find(|(created, _)| *created <= revision.0).and_then(|(_, kv)| kv.clone())
        };
        self.past.iter().filter(|(key, _)| range.contains(key)).filter_map(|(_, versions)| at(versions)).collect()
    }

    /// Executes one entry of the log.
    pub fn apply(&mut self, entry: &entry::Entry, slot: Slot) -> Expected {
        let header = entry.header.clone().unwrap_or_default();
        let command = entry.command.as_ref().and_then(|command| command.kind.as_ref()).expect("an entry has a command");
        let key = header.idempotency_key;
        let on_lease = |id| self.matching(|kv| kv.lease == id).into_iter().map(|kv| kv.key).collect();
        if let Err(error) = self.auth.authorize(header.caller.as_ref(), command, on_lease) {
            return self.rejected(error);
        }
        if !key.is_empty()
            && let Some(first) = self.responses.get(&key)
        {
            return Expected { reply: repeated_reply(first), changes: Vec::new(), repeated: true, ..first.clone() };
        }
        self.changes.clear();
        if let Err(error) = self.check_alarms(command) {
            return self.rejected(error);
        }
        let reply = self.execute(command, slot, header.proposer_term == slot.term.0);
        let changes = std::mem::take(&mut self.changes);
        let created_revision = !changes.is_empty();
        self.revision += i64::from(created_revision);
        let expected =
            Expected { reply, changes, revision: Revision(self.revision), created_revision, repeated: false };
        if !key.is_empty() {
            self.responses.insert(key, expected.clone());
        }
        expected
    }

    fn rejected(&self, error: Error) -> Expected {
        let (reply, revision) = (Err(error), Revision(self.revision));
        Expected { reply, changes: Vec::new(), revision, created_revision: false, repeated: false }
    }

    /// Rejects commands that an active alarm forbids: 1 is NOSPACE, 2 is CORRUPT.
    fn check_alarms(&self, command: &Kind) -> Result<(), Error> {
        let is_active = |wanted| self.alarms.iter().any(|(kind, _)| *kind == wanted);
        let (changes, adds) = match command {
            Kind::Put(_) | Kind::PutNumbered(_) | Kind::LeaseGrant(_) => (true, true),
            Kind::Txn(txn) => (true, may_put(txn)),
            Kind::DeleteRange(_) | Kind::Compact(_) | Kind::LeaseRevoke(_) | Kind::LeaseExpire(_) => (true, false),
            Kind::Zookeeper(_) | Kind::EssentialTxn(_) | Kind::EssentialLeaseGrant(_) => (true, false),
            _ => (false, false),
        };
        match () {
            () if changes && is_active(2) => Err(Error::Corrupt),
            () if adds && is_active(1) => Err(Error::NoSpace),
            () => Ok(()),
        }
    }

    fn alarm(&mut self, alarm: &entry::Alarm) -> Reply {
        let which = (alarm.r#type, alarm.member);
        let listed = if alarm.raised { alarm.r#type != 0 } else { self.alarms.remove(&which) };
        if alarm.raised && listed {
            self.alarms.insert(which);
        }
        let member = pb::AlarmMember { member_id: alarm.member, alarm: alarm.r#type };
        Reply::Alarm(pb::AlarmResponse {
            header: self.header(),
            alarms: listed.then_some(member).into_iter().collect(),
        })
    }

    fn execute(&mut self, command: &Kind, slot: Slot, own_term: bool) -> Result<Reply, Error> {
        match command {
            Kind::ReleaseValues(_) | Kind::LeaseCheckpoint(_) => Ok(Reply::Done),
            Kind::Compact(compact) if compact.automatic && !own_term => Ok(Reply::Done),
            Kind::Put(put) => {
                self.check_put(put)?;
                Ok(Reply::Put(self.put(put)))
            }
            Kind::PutNumbered(numbered) => {
                let mut put = numbered.put.clone().expect("clients give one");
                put.key = Bytes::from([&put.key[..], format!("{:020}", self.revision + 1).as_bytes()].concat());
                self.check_put(&put)?;
                Ok(Reply::Put(self.put(&put)))
            }
            Kind::DeleteRange(delete) => Ok(Reply::DeleteRange(self.delete(delete))),
            Kind::Txn(txn) | Kind::EssentialTxn(txn) => self.txn(txn),
            Kind::Compact(compact) if compact.revision <= self.compacted => Err(Error::Compacted),
            Kind::Compact(compact) if compact.revision > self.revision => Err(Error::FutureRev),
            Kind::Compact(compact) => {
                self.compacted = compact.revision;
                Ok(Reply::Compact(pb::CompactionResponse { header: self.header() }))
            }
            Kind::LeaseGrant(grant) | Kind::EssentialLeaseGrant(grant) if self.leases.contains_key(&grant.id) => {
                Err(Error::LeaseExist)
            }
            Kind::LeaseGrant(grant) | Kind::EssentialLeaseGrant(grant) => {
                let ttl_ms = grant.ttl_ms.max(MIN_TTL_MS);
                self.leases.insert(grant.id, Grant { ttl_ms, index: slot.index });
                let (header, ttl) = (self.header(), ttl_ms / 1_000);
                Ok(Reply::LeaseGrant(pb::LeaseGrantResponse { header, id: grant.id, ttl, error: String::new() }))
            }
            // Ignore an expiry from a former leader.
            Kind::LeaseExpire(_) if !own_term => Ok(Reply::Done),
            Kind::LeaseExpire(expire) => Ok(Reply::Expired(self.expire(expire))),
            Kind::LeaseRevoke(revoke) if self.leases.remove(&revoke.id).is_none() => Err(Error::LeaseNotFound),
            Kind::LeaseRevoke(revoke) => {
                self.matching(|kv| kv.lease == revoke.id).into_iter().for_each(|kv| self.remove(kv));
                Ok(Reply::LeaseRevoke(pb::LeaseRevokeResponse { header: self.header() }))
            }
            Kind::Alarm(alarm) => Ok(self.alarm(alarm)),
            Kind::Zookeeper(command) => Ok(self.apply_zookeeper(command, slot, own_term)),
            Kind::MemberPublish(_)
            | Kind::MemberVersion(_)
            | Kind::ClusterVersion(_)
            | Kind::Downgrade(_)
            | Kind::AgreedLevel(_)
            | Kind::MemberAdd(_)
            | Kind::MemberRemove(_)
            | Kind::MemberUpdate(_)
            | Kind::MemberPromote(_)
            | Kind::MemberReplace(_)
            | Kind::MemberJoin(_) => Arc::make_mut(&mut self.table).apply(command, slot.change, own_term),
            Kind::AuthEnable(_)
            | Kind::UserAdd(_)
            | Kind::UserPassword(_)
            | Kind::UserGrantRole(_)
            | Kind::UserRevokeRole(_)
            | Kind::RoleAdd(_)
            | Kind::RoleGrantPermission(_)
            | Kind::RoleRevokePermission(_) => Arc::make_mut(&mut self.auth).change(command),
            Kind::Authenticate(login) => self.auth.check_login(login).map(|()| Reply::Authenticated(slot.index)),
            Kind::AuthDisable(_)
            | Kind::UserDelete(_)
            | Kind::RoleDelete(_)
            | Kind::QuotaSet(_)
            | Kind::StorageQuotaSet(_)
            | Kind::RevisionBump(_)
            | Kind::QuotaCount(_) => unreachable!("the simulator never sends this command"),
        }
    }

    fn apply_zookeeper(&mut self, command: &entry::ZkCommand, slot: Slot, own_term: bool) -> Reply {
        let no_space = self.alarms.iter().any(|(kind, _)| *kind == 1);
        Reply::ZooKeeper(self.zookeeper.apply(command, slot.index.0, own_term, no_space))
    }

    /// Expires leases, except those granted again under the same ID.
    fn expire(&mut self, expire: &entry::LeaseExpire) -> Vec<LeaseId> {
        let is_active =
            |end: &&entry::LeaseEnd| self.leases.get(&end.id).is_some_and(|grant| grant.index.0 == end.granted_index);
        let ended: BTreeSet<_> = expire.leases.iter().filter(is_active).map(|end| LeaseId(end.id)).collect();
        for id in &ended {
            self.leases.remove(&id.0);
            self.matching(|kv| kv.lease == id.0).into_iter().for_each(|kv| self.remove(kv));
        }
        ended.into_iter().collect()
    }

    /// Returns the current command's read revision, which advances after its first change.
    fn at(&self) -> i64 {
        self.revision + i64::from(!self.changes.is_empty())
    }

    fn header(&self) -> Option<pb::ResponseHeader> {
        Some(pb::ResponseHeader { revision: self.at(), ..Default::default() })
    }

    fn check_put(&self, put: &pb::PutRequest) -> Result<(), Error> {
        if put.lease != 0 && !self.leases.contains_key(&put.lease) {
            return Err(Error::LeaseNotFound);
        }
        if (put.ignore_value || put.ignore_lease) && !self.now.contains_key(&put.key) {
            return Err(Error::KeyNotFound);
        }
        Ok(())
    }

    fn put(&mut self, put: &pb::PutRequest) -> pb::PutResponse {
        let before = self.now.get(&put.key).cloned();
        let old = before.clone().unwrap_or_default();
        let created = self.revision + 1;
        let kv = KeyValue {
            key: put.key.clone(),
            create_revision: if before.is_some() { old.create_revision } else { created },
            mod_revision: created,
            version: old.version + 1,
            value: if put.ignore_value { old.value } else { put.value.clone() },
            lease: if put.ignore_lease { old.lease } else { put.lease },
        };
        self.now.insert(put.key.clone(), kv.clone());
        self.past.entry(put.key.clone()).or_default().push((created, Some(kv.clone())));
        self.record(ChangeKind::Put, kv, before.clone());
        pb::PutResponse { header: self.header(), prev_kv: before.filter(|_| put.prev_kv) }
    }

    fn delete(&mut self, delete: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
        let range = KeyRange::parse(&delete.key, &delete.range_end);
        let gone = self.matching(|kv| range.contains(&kv.key));
        gone.iter().cloned().for_each(|kv| self.remove(kv));
        let deleted = i64::try_from(gone.len()).expect("few keys");
        let prev_kvs = if delete.prev_kv { gone } else { Vec::new() };
        pb::DeleteRangeResponse { header: self.header(), deleted, prev_kvs }
    }

    fn matching(&self, wanted: impl Fn(&KeyValue) -> bool) -> Vec<KeyValue> {
        self.now.values().filter(|kv| wanted(kv)).cloned().collect()
    }

    fn remove(&mut self, before: KeyValue) {
        let created = self.revision + 1;
        self.now.remove(&before.key);
        self.past.entry(before.key.clone()).or_default().push((created, None));
        let kv = KeyValue { key: before.key.clone(), mod_revision: created, ..KeyValue::default() };
        self.record(ChangeKind::Delete, kv, Some(before));
    }

    fn record(&mut self, kind: ChangeKind, kv: KeyValue, prev: Option<KeyValue>) {
        let sub = Sub(u32::try_from(self.changes.len()).expect("few changes"));
        self.changes.push(Change { kind, sub, kv, prev });
    }

    fn txn(&mut self, txn: &pb::TxnRequest) -> Result<Reply, Error> {
        let mut chosen = VecDeque::new();
        self.choose(txn, &mut chosen)?;
        let mut reply = self.execute_txn(txn, &mut chosen);
        reply.header = self.header();
        Ok(Reply::Txn(reply))
    }

    /// Evaluates all comparisons, including nested ones, before any write.
    fn choose(&self, txn: &pb::TxnRequest, chosen: &mut VecDeque<bool>) -> Result<(), Error> {
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        chosen.push_back(succeeded);
        for op in branch(txn, succeeded) {
            match &op.request {
                Some(Request::RequestPut(put)) => self.check_put(put)?,
                Some(Request::RequestRange(range)) if range.revision > self.revision => return Err(Error::FutureRev),
                Some(Request::RequestRange(range)) if (1..self.compacted).contains(&range.revision) => {
                    return Err(Error::Compacted);
                }
                Some(Request::RequestTxn(nested)) => self.choose(nested, chosen)?,
                _ => {}
            }
        }
        Ok(())
    }

    fn execute_txn(&mut self, txn: &pb::TxnRequest, chosen: &mut VecDeque<bool>) -> pb::TxnResponse {
        let succeeded = chosen.pop_front().expect("each was chosen");
        let run = |op: &pb::RequestOp| {
            let response = match op.request.as_ref().expect("an operation") {
                Request::RequestPut(put) => Response::ResponsePut(self.put(put)),
                Request::RequestDeleteRange(delete) => Response::ResponseDeleteRange(self.delete(delete)),
                Request::RequestRange(range) => Response::ResponseRange(self.range(range)),
                Request::RequestTxn(nested) => Response::ResponseTxn(self.execute_txn(nested, chosen)),
            };
            pb::ResponseOp { response: Some(response) }
        };
        let responses = branch(txn, succeeded).iter().map(run).collect();
        pb::TxnResponse { header: Some(pb::ResponseHeader::default()), succeeded, responses }
    }

    fn range(&self, range: &pb::RangeRequest) -> pb::RangeResponse {
        let wanted = KeyRange::parse(&range.key, &range.range_end);
        let mut kvs = match range.revision {
            0 => self.matching(|kv| wanted.contains(&kv.key)),
            past => self.read(&wanted, Revision(past)),
        };
        let count = i64::try_from(kvs.len()).expect("few keys");
        let more = (1..count).contains(&range.limit);
        kvs.truncate(if range.count_only {
            0
        } else if more {
            range.limit as usize
        } else {
            kvs.len()
        });
        if range.keys_only {
            // etcd 3.7 omits the lease too.
            kvs.iter_mut().for_each(|kv| (kv.value, kv.lease) = (Bytes::new(), 0));
        }
        pb::RangeResponse { header: self.header(), kvs, more, count }
    }

    /// Evaluates a comparison for every key in its range. An empty range acts as a missing key.
    fn holds(&self, compare: &pb::Compare) -> bool {
        let range = KeyRange::parse(&compare.key, &compare.range_end);
        let kvs = self.matching(|kv| range.contains(&kv.key));
        if kvs.is_empty() {
            holds_for(&KeyValue::default(), compare)
        } else {
            kvs.iter().all(|kv| holds_for(kv, compare))
        }
    }
}

fn may_put(txn: &pb::TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Request::RequestTxn(nested)) => may_put(nested),
        request => matches!(request, Some(Request::RequestPut(_))),
    })
}

fn branch(txn: &pb::TxnRequest, succeeded: bool) -> &[pb::RequestOp] {
    if succeeded { &txn.success } else { &txn.failure }
}

fn holds_for(kv: &KeyValue, compare: &pb::Compare) -> bool {
    let order = match compare.target_union.as_ref().expect("a target") {
        TargetUnion::Version(version) => kv.version.cmp(version),
        TargetUnion::CreateRevision(revision) => kv.create_revision.cmp(revision),
        TargetUnion::ModRevision(revision) => kv.mod_revision.cmp(revision),
        TargetUnion::Lease(lease) => kv.lease.cmp(lease),
        TargetUnion::Value(value) => kv.value.cmp(value),
    };
    match compare.result() {
        pb::compare::CompareResult::Equal => order.is_eq(),
        pb::compare::CompareResult::Greater => order.is_gt(),
        pb::compare::CompareResult::Less => order.is_lt(),
        pb::compare::CompareResult::NotEqual => order.is_ne(),
    }
}

/// Returns the reply to a repeated request: the original without its key-values.
fn repeated_reply(first: &Expected) -> Result<Reply, Error> {
    match first.reply.clone()? {
        Reply::Put(put) => Ok(Reply::Put(pb::PutResponse { prev_kv: None, ..put })),
        Reply::Txn(txn) => Ok(Reply::Txn(repeated_txn(txn, first.revision))),
        _ => unimplemented!("only puts and transactions have keys in the simulator"),
    }
}

/// Every operation of a repeated transaction reports the revision of the whole, and reads nothing.
fn repeated_txn(mut txn: pb::TxnResponse, revision: Revision) -> pb::TxnResponse {
    let header = Some(pb::ResponseHeader { revision: revision.0, ..Default::default() });
    for op in &mut txn.responses {
        op.response = op.response.take().map(|response| match response {
            Response::ResponsePut(_) => Response::ResponsePut(pb::PutResponse { header, prev_kv: None }),
            Response::ResponseDeleteRange(pb::DeleteRangeResponse { deleted, .. }) => {
                Response::ResponseDeleteRange(pb::DeleteRangeResponse { header, deleted, prev_kvs: Vec::new() })
            }
            Response::ResponseRange(_) => Response::ResponseRange(pb::RangeResponse { header, ..Default::default() }),
            Response::ResponseTxn(nested) => Response::ResponseTxn(repeated_txn(nested, revision)),
        });
    }
    txn
}
