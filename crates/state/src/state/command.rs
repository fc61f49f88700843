//! Applies each command to the state. All checks run before any change.
//!
//! A [`Work`] is the entry that is being applied: its batch of writes, its position and its side effects.
//!
//! A command may run again: to finish an entry that a crash left partly written, or to rebuild the response for a
//! retried request. Each operation therefore lies between [`Work::begin_op`] and [`Work::end_op`]. If it is no longer
//! *due*, because it has already taken effect, only its response is built.

use bytes::Bytes;
use conclave_storage::{
    engine::Read,
    types::{LeaseId, MemberId, Revision, Sub, Term},
};
use conclave_wire::{
    conclave::raft::v1::{self as entry, command::Kind},
    etcdserverpb as pb,
};

use super::{LeaseEffect, Reply, membership, query::header, txn, users, versions, work::Work};
use crate::{
    alarm::{self, Alarm},
    bump,
    error::Error,
    lease::{self, MAX_TTL_SECONDS},
    mvcc::{self, KeyRange},
    quotas, znode,
};

/// Keys read per step when revoking leases, which may hold more keys than fit in memory.
const KEYS_PER_REVOKE_STEP: usize = 1_000;
/// The lowest TTL that a lease is granted with.
const MIN_TTL_MS: i64 = 1_000;

/// An entry's terms, for commands that are valid only in the term in which they were proposed.
#[derive(Clone, Copy)]
pub(super) struct EntryTerms {
    pub(super) proposed: Term,
    pub(super) committed: Term,
}

impl EntryTerms {
    /// Returns whether the entry committed in another term, which makes the proposing leader's knowledge stale.
    fn differ(self) -> bool {
        self.proposed != self.committed
    }
}

pub(super) fn apply(work: &mut Work<'_>, kind: &Kind, terms: EntryTerms) -> Result<Reply, Error> {
    match kind {
        Kind::Put(r) => {
            if work.is_first_attempt() {
                check_put(work.read(), r)?;
                check_prefix_quotas(work, [r])?;
            }
            Ok(Reply::Put(put(work, r)))
        }
        Kind::PutNumbered(r) => put_numbered(work, r),
        Kind::QuotaSet(r) => set_quota(work, r),
        Kind::StorageQuotaSet(r) => Ok(set_storage_quota(work, r.bytes)),
        Kind::QuotaCount(r) => {
            if work.begin_op().is_due() {
                // Count the next batch of the keys that existed before the prefix got its quota.
                quotas::count(work.batch(), &r.prefix);
            }
            work.end_op();
            Ok(Reply::Done)
        }
        Kind::DeleteRange(r) => Ok(Reply::DeleteRange(delete_range(work, r))),
        Kind::Txn(r) => txn::apply(work, r, txn::Quotas::Enforced).map(Reply::Txn),
        // Essential writes are the server's own, such as a failed health check. They must succeed in a full store.
        Kind::EssentialTxn(r) => txn::apply(work, r, txn::Quotas::Ignored).map(Reply::Txn),
        // A leader's decision is void once another leader has taken over.
        Kind::Compact(r) if r.automatic && terms.differ() => Ok(Reply::Done),
        Kind::Compact(r) => compact(work, Revision(r.revision)),
        Kind::ReleaseValues(_) => Ok(release_values(work)),
        Kind::RevisionBump(r) => Ok(bump_revision(work, Revision(r.revision))),
        Kind::LeaseGrant(r) | Kind::EssentialLeaseGrant(r) => lease_grant(work, r, terms),
        Kind::LeaseRevoke(r) => lease_revoke(work, r),
        Kind::LeaseExpire(r) => Ok(lease_expire(work, r, terms)),
        Kind::LeaseCheckpoint(r) => Ok(lease_checkpoint(work, r, terms)),
        Kind::Zookeeper(r) => zookeeper(work, r, terms),
        Kind::MemberPublish(r) => membership::publish(work, r),
        Kind::MemberUpdate(r) => membership::update(work, r),
        // A learner's join leaves Raft's configuration unchanged. A voter's join changes it, by granting the vote.
        Kind::MemberJoin(r) if !r.voter => membership::join_as_learner(work, r),
        Kind::MemberJoin(_)
        | Kind::MemberAdd(_)
        | Kind::MemberRemove(_)
        | Kind::MemberPromote(_)
        | Kind::MemberReplace(_) => membership::reconfigure(work, kind),
        Kind::Alarm(r) => set_alarm(work, r),
        Kind::MemberVersion(r) => versions::member_version(work, r),
        Kind::Downgrade(r) => versions::downgrade(work, r),
        Kind::ClusterVersion(_) | Kind::AgreedLevel(_) if terms.differ() => Ok(Reply::Done),
        Kind::ClusterVersion(r) => Ok(versions::cluster_version(work, r)),
        Kind::AgreedLevel(r) => Ok(versions::level(work, r)),
        Kind::Authenticate(r) => users::authenticate(work, r),
        Kind::AuthEnable(_)
        | Kind::AuthDisable(_)
        | Kind::UserAdd(_)
        | Kind::UserDelete(_)
        | Kind::UserPassword(_)
        | Kind::UserGrantRole(_)
        | Kind::UserRevokeRole(_)
        | Kind::RoleAdd(_)
        | Kind::RoleDelete(_)
        | Kind::RoleGrantPermission(_)
        | Kind::RoleRevokePermission(_) => users::change(work, kind),
    }
}

fn zookeeper(work: &mut Work<'_>, r: &entry::ZkCommand, terms: EntryTerms) -> Result<Reply, Error> {
    if !work.begin_op().is_due() {
        return Ok(Reply::Done);
    }
    let context = znode::Context { index: work.index(), in_own_term: !terms.differ(), no_space: work.no_space };
    let mut changes = Box::default();
    let reply = znode::apply(work, r, context, &mut changes)?;
    work.znodes = Some(changes);
    work.end_op();
    Ok(Reply::ZooKeeper(reply))
}

/// Raises or clears an alarm. As in etcd, the response lists the affected alarm.
fn set_alarm(work: &mut Work<'_>, r: &entry::Alarm) -> Result<Reply, Error> {
    let mut alarms = Vec::new();
    if work.begin_op().is_due() {
        let alarm = Alarm { kind: alarm::Kind(r.r#type), member: MemberId(r.member) };
        let is_affected = if !r.raised {
            alarm::lower(work.batch(), alarm)
        } else if alarm.kind == alarm::Kind::NONE {
            false
        } else if alarm::raise(work.batch(), alarm) {
            true
        } else {
            // The alarm table is full.
            return Err(Error::RequestTooManyRequests);
        };
        if is_affected {
            alarms.push(pb::AlarmMember { member_id: r.member, alarm: r.r#type });
        }
    }
    work.end_op();
    Ok(Reply::Alarm(pb::AlarmResponse { header: header(work.position().revision), alarms }))
}

/// Validates a put against the current state.
pub(super) fn check_put(read: &impl Read, r: &pb::PutRequest) -> Result<(), Error> {
    if r.lease != 0 && lease::get(read, LeaseId(r.lease)).is_none() {
        return Err(Error::LeaseNotFound);
    }
    if (r.ignore_value || r.ignore_lease) && mvcc::get(read, &r.key).is_none() {
        return Err(Error::KeyNotFound);
    }
    Ok(())
}

/// Checks that the puts fit their prefixes' quotas.
pub(super) fn check_prefix_quotas<'r>(
    work: &Work<'_>,
    puts: impl IntoIterator<Item = &'r pb::PutRequest>,
) -> Result<(), Error> {
    let mut demand = quotas::Demand::default();
    for r in puts.into_iter().filter(|r| !r.ignore_value) {
        demand.put(work.read(), work.prefixes(), &r.key, &r.value);
    }
    demand.check(work.read())
}

/// Puts a key with a unique, increasing number as its suffix.
fn put_numbered(work: &mut Work<'_>, r: &entry::PutNumbered) -> Result<Reply, Error> {
    let given = r.put.as_ref().ok_or(Error::EmptyKey)?;
    let request = pb::PutRequest { key: numbered(&given.key, work.next_revision()), ..given.clone() };
    if work.is_first_attempt() {
        check_put(work.read(), &request)?;
        check_prefix_quotas(work, [&request])?;
        // The key exists only if a client wrote it directly. A retry gets another key once the revision has advanced.
        if mvcc::get(work.read(), &request.key).is_some() {
            return Err(Error::DuplicateKey);
        }
    }
    Ok(Reply::Put(put(work, &request)))
}

/// The key that [`Kind::PutNumbered`] makes at a revision.
#[must_use]
pub fn numbered(key: &[u8], revision: Revision) -> Bytes {
    Bytes::from([key, format!("{:020}", revision.0).as_bytes()].concat())
}

fn set_storage_quota(work: &mut Work<'_>, bytes: i64) -> Reply {
    if work.begin_op().is_due() {
        quotas::storage::set(work.batch(), bytes);
        work.storage_quota_changed = true;
    }
    work.end_op();
    Reply::Done
}

fn set_quota(work: &mut Work<'_>, r: &entry::QuotaSet) -> Result<Reply, Error> {
    if work.begin_op().is_due() {
        if r.remove {
            quotas::remove(work.batch(), &r.prefix);
        } else {
            let limits = quotas::Limits { keys: r.keys, bytes: r.bytes, writes: r.writes };
            quotas::set(work.batch(), &r.prefix, limits)?;
        }
    }
    work.end_op();
    Ok(Reply::Done)
}

/// Cannot fail: [`check_put`] has been passed.
pub(super) fn put(work: &mut Work<'_>, r: &pb::PutRequest) -> pb::PutResponse {
    let mut prev_kv = None;
    if work.begin_op().is_due() {
        prev_kv = if r.ignore_value || r.ignore_lease {
            let kept = mvcc::get(work.read(), &r.key).expect("it was checked that the key exists");
            let value = if r.ignore_value { &kept.value } else { &r.value };
            let lease = if r.ignore_lease { kept.lease } else { r.lease };
            work.put(&r.key, value, LeaseId(lease), r.prev_kv)
        } else {
            work.put(&r.key, &r.value, LeaseId(r.lease), r.prev_kv)
        };
    }
    work.end_op();
    pb::PutResponse { header: header(work.position().revision), prev_kv }
}

pub(super) fn delete_range(work: &mut Work<'_>, r: &pb::DeleteRangeRequest) -> pb::DeleteRangeResponse {
    let result = if work.begin_op().is_due() {
        work.delete(&KeyRange::parse(&r.key, &r.range_end), r.prev_kv)
    } else {
        work.skip_done_delete()
    };
    work.end_op();
    let deleted = i64::try_from(result.count).expect("fewer keys than an i64 can count");
    pb::DeleteRangeResponse { header: header(work.position().revision), deleted, prev_kvs: result.prev_kvs }
}

fn compact(work: &mut Work<'_>, revision: Revision) -> Result<Reply, Error> {
    if work.begin_op().is_due() {
        let compacted = mvcc::compact(work.position(), revision)?.compacted;
        // Strip the replaced versions from the compacted revision's changes, a chunk at a time.
        let mut next = Some(Sub(0));
        while let Some(first) = next {
            next = mvcc::forget_replaced(work.batch(), compacted, first);
            work.write_if_full();
        }
        // In the last batch of the entry, so that it runs once even if the entry is resumed after a crash.
        work.release_values(compacted);
        work.compacted = Some(compacted);
    }
    work.end_op();
    Ok(Reply::Compact(pb::CompactionResponse { header: header(work.position().revision) }))
}

/// Completes the bump of a restore or recovery. The skipped revisions have no changes, so all history is compacted.
fn bump_revision(work: &mut Work<'_>, target: Revision) -> Reply {
    if work.begin_op().is_due() && bump::is_pending(work.read()) {
        // Leases may have expired since the leader chose the target.
        let revision = target.max(work.next_revision());
        bump::clear_pending(work.batch());
        work.release_values(revision);
        work.compacted = Some(revision);
        work.bumped_to = Some(revision);
    }
    work.end_op();
    Reply::Done
}

/// Deletes more of the large values that compactions have made unreachable. Each entry deletes only a bounded number.
fn release_values(work: &mut Work<'_>) -> Reply {
    if work.begin_op().is_due() {
        work.release_values(work.position().compacted);
    }
    work.end_op();
    Reply::Done
}

fn lease_grant(work: &mut Work<'_>, r: &entry::LeaseGrant, terms: EntryTerms) -> Result<Reply, Error> {
    let id = LeaseId(r.id);
    if work.begin_op().is_due() {
        if id == LeaseId::NONE {
            return Err(Error::LeaseNotFound);
        }
        if r.ttl_ms > MAX_TTL_SECONDS * 1_000 {
            return Err(Error::LeaseTTLTooLarge);
        }
        if lease::get(work.read(), id).is_some() {
            return Err(Error::LeaseExist);
        }

        // The proposer already raised the TTL to the minimum for its election timeout. A zero TTL would expire before
        // it was granted.
        let grant = lease::Grant { ttl_ms: r.ttl_ms.max(MIN_TTL_MS), index: work.index() };
        lease::grant(work.batch(), id, grant);
        work.leases.push(LeaseEffect::Granted { id, grant, term: terms.committed });
    }
    work.end_op();
    Ok(Reply::LeaseGrant(pb::LeaseGrantResponse {
        header: header(work.position().revision),
        id: r.id,
        ttl: r.ttl_ms.max(MIN_TTL_MS) / 1_000,
        error: String::new(),
    }))
}

fn lease_revoke(work: &mut Work<'_>, r: &entry::LeaseRevoke) -> Result<Reply, Error> {
    if work.begin_op().is_due() {
        if lease::get(work.read(), LeaseId(r.id)).is_none() {
            return Err(Error::LeaseNotFound);
        }
        end_leases(work, &[LeaseId(r.id)]);
    }
    work.end_op();
    Ok(Reply::LeaseRevoke(pb::LeaseRevokeResponse { header: header(work.position().revision) }))
}

/// Revokes the leases that the leader found expired, all in one revision.
///
/// Applies only in the term in which it was proposed: a new leader extends the leases, and may have reported that to a
/// client. Applies only to the grants that expired: a lease may have been revoked and granted again with the same ID
/// before this entry.
fn lease_expire(work: &mut Work<'_>, r: &entry::LeaseExpire, terms: EntryTerms) -> Reply {
    if terms.differ() {
        return Reply::Done;
    }

    let mut ended = Vec::new();
    if work.begin_op().is_due() {
        let ids: Vec<_> = r.leases.iter().map(|end| LeaseId(end.id)).collect();
        let stored = lease::get_each_stored(work.read(), &ids);
        for (expired, lease) in r.leases.iter().zip(stored) {
            let Some(lease) = lease else { continue };
            if lease.grant.index.0 == expired.granted_index {
                ended.push(LeaseId(expired.id));
            }
        }
        ended.sort_unstable();
        ended.dedup();
        end_leases(work, &ended);
    }
    work.end_op();
    Reply::Expired(ended)
}

/// Deletes the leases' keys in lease and key order, then the leases. `ids` must be sorted.
///
/// The keys may take several batches, but the leases are all removed in the last one. An entry that is resumed after a
/// crash therefore finds the same leases, with only the keys that are still to be deleted.
fn end_leases(work: &mut Work<'_>, ids: &[LeaseId]) {
    let mut rest = ids;
    let mut from = Vec::new();
    loop {
        let attached = lease::attached_keys(work.read(), rest, &from, KEYS_PER_REVOKE_STEP);
        let is_last = attached.len() < KEYS_PER_REVOKE_STEP;
        if let Some((id, key)) = attached.last() {
            // The next step continues in the same lease, just after this key.
            rest = &rest[rest.partition_point(|other| other < id)..];
            from = [&key[..], &[0]].concat();
        }
        work.delete_leased(&attached);
        if is_last {
            break;
        }
    }

    for &id in ids {
        lease::remove(work.batch(), id);
        work.leases.push(LeaseEffect::Revoked { id });
    }
}

/// Checkpoints the remaining time of leases, or resets it to the full TTL. Ignored in another term, and for another
/// grant with the same ID.
fn lease_checkpoint(work: &mut Work<'_>, r: &entry::LeaseCheckpoint, terms: EntryTerms) -> Reply {
    if terms.differ() {
        return Reply::Done;
    }
    if work.begin_op().is_due() {
        let ids: Vec<_> = r.leases.iter().map(|remaining| LeaseId(remaining.id)).collect();
        let stored = lease::get_each_stored(work.read(), &ids);
        for ((remaining, id), lease) in r.leases.iter().zip(ids).zip(stored) {
            let Some(lease) = lease else { continue };
            if lease.grant.index.0 != remaining.granted_index {
                continue;
            }

            let remaining_ms = (remaining.left_ms > 0).then_some(remaining.left_ms.min(lease.grant.ttl_ms));
            lease::put_checkpoint(work.batch(), id, lease::StoredLease { remaining_ms, ..lease });
            let checkpointed = remaining_ms.is_some();
            let term = terms.committed;
            work.leases.push(LeaseEffect::Checkpointed { id, checkpointed, term, number: remaining.number });
        }
    }
    work.end_op();
    Reply::Done
}
