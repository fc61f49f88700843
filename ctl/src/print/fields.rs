//! The `fields` output format: one named field per line.

use std::fmt::Display;

use conclave_wire::{etcdserverpb as pb, mvccpb};

use super::{
    Printable, quote,
    simple::{alarm_name, event_type},
};

/// Returns false if etcdctl does not support this format for the response.
pub(super) fn write(hex: bool, reply: &Printable, out: &mut Vec<u8>) -> bool {
    let mut lines = Lines { hex, out };
    match reply {
        Printable::Get(response) => lines.range(response),
        Printable::Put(response) => lines.put(response),
        Printable::Del(response) => lines.delete(response),
        Printable::Txn(response) => lines.txn(response),
        Printable::Watch(watched) => {
            lines.header(&Some(watched.header));
            for event in watched.events.iter().flatten() {
                lines.field("Type", event_type(event));
                event.prev_kv.iter().for_each(|kv| lines.key_value("Prev", kv));
                lines.key_value("", &event.kv.clone().unwrap_or_default());
            }
        }
        Printable::Grant(response) => lines.lease(&response.header, response.id, response.ttl),
        Printable::Revoke(_, response) => lines.header(&response.header),
        Printable::KeepAlive(response) => lines.lease(&response.header, response.id, response.ttl),
        Printable::TimeToLive { response, .. } => {
            lines.lease(&response.header, response.id, response.ttl);
            lines.field("GrantedTTL", response.granted_ttl);
            response.keys.iter().for_each(|key| lines.field("Key", quote(key)));
        }
        Printable::Leases(response) => {
            lines.header(&response.header);
            response.leases.iter().for_each(|lease| lines.lease_id("ID", lease.id));
        }
        Printable::MemberList(response) => lines.members(response),
        Printable::Health(all) => {
            for health in all {
                lines.field("Endpoint", quote(health.endpoint.as_bytes()));
                lines.field("Health", health.healthy);
                lines.field("Took", &health.elapsed);
                lines.field("Error", &health.error);
                lines.blank();
            }
        }
        Printable::Status(all) => all.iter().for_each(|(endpoint, status)| lines.status(endpoint, status)),
        Printable::HashKv(all) => {
            for (endpoint, response) in all {
                lines.header(&response.header);
                lines.field("Endpoint", quote(endpoint.as_bytes()));
                lines.field("Hash", response.hash);
                lines.field("HashRevision", response.hash_revision);
                lines.blank();
            }
        }
        Printable::Alarm(response) => {
            lines.header(&response.header);
            for alarm in &response.alarms {
                lines.id("MemberID", alarm.member_id);
                lines.field("AlarmType", alarm_name(alarm));
                lines.blank();
            }
        }
        Printable::Users(users) => {
            let Some(fields) = users.fields() else { return false };
            lines.header(users.header());
            lines.out.extend_from_slice(fields.as_bytes());
        }
        Printable::MemberAdd(_)
        | Printable::MemberRemove(..)
        | Printable::MemberUpdate(..)
        | Printable::MemberPromote(..)
        | Printable::MoveLeader { .. }
        | Printable::Downgrade { .. } => return false,
    }
    true
}

struct Lines<'a> {
    hex: bool,
    out: &'a mut Vec<u8>,
}

impl Lines<'_> {
    fn field(&mut self, name: &str, value: impl Display) {
        self.out.extend_from_slice(format!("\"{name}\" : {value}\n").as_bytes());
    }

    fn blank(&mut self) {
        self.out.push(b'\n');
    }

    fn id(&mut self, name: &str, id: u64) {
        if self.hex { self.field(name, format_args!("{id:x}")) } else { self.field(name, id) }
    }

    fn lease_id(&mut self, name: &str, id: i64) {
        if self.hex { self.field(name, format_args!("{id:016x}")) } else { self.field(name, id) }
    }

    fn header(&mut self, header: &Option<pb::ResponseHeader>) {
        let header = header.unwrap_or_default();
        self.id("ClusterID", header.cluster_id);
        self.id("MemberID", header.member_id);
        // Membership responses have no revision.
        if header.revision > 0 {
            self.field("Revision", header.revision);
        }
        self.field("RaftTerm", header.raft_term);
    }

    fn key_value(&mut self, prefix: &str, kv: &mvccpb::KeyValue) {
        self.field(&format!("{prefix}Key"), quote(&kv.key));
        self.field(&format!("{prefix}CreateRevision"), kv.create_revision);
        self.field(&format!("{prefix}ModRevision"), kv.mod_revision);
        self.field(&format!("{prefix}Version"), kv.version);
        self.field(&format!("{prefix}Value"), quote(&kv.value));
        self.lease_id(&format!("{prefix}Lease"), kv.lease);
    }

    fn range(&mut self, response: &pb::RangeResponse) {
        self.header(&response.header);
        response.kvs.iter().for_each(|kv| self.key_value("", kv));
        self.field("More", response.more);
        self.field("Count", response.count);
    }

    fn put(&mut self, response: &pb::PutResponse) {
        self.header(&response.header);
        response.prev_kv.iter().for_each(|kv| self.key_value("Prev", kv));
    }

    fn delete(&mut self, response: &pb::DeleteRangeResponse) {
        self.header(&response.header);
        self.field("Deleted", response.deleted);
        response.prev_kvs.iter().for_each(|kv| self.key_value("Prev", kv));
    }

    fn txn(&mut self, response: &pb::TxnResponse) {
        use pb::response_op::Response;
        self.header(&response.header);
        self.field("Succeeded", response.succeeded);
        for op in &response.responses {
            match &op.response {
                Some(Response::ResponseRange(response)) => self.range(response),
                Some(Response::ResponsePut(response)) => self.put(response),
                Some(Response::ResponseDeleteRange(response)) => self.delete(response),
                Some(Response::ResponseTxn(response)) => self.txn(response),
                None => {}
            }
        }
    }

    fn lease(&mut self, header: &Option<pb::ResponseHeader>, id: i64, ttl: i64) {
        self.header(header);
        self.lease_id("ID", id);
        self.field("TTL", ttl);
    }

    fn members(&mut self, response: &pb::MemberListResponse) {
        self.header(&response.header);
        for member in &response.members {
            self.id("ID", member.id);
            self.field("Name", quote(member.name.as_bytes()));
            member.peer_ur_ls.iter().for_each(|url| self.field("PeerURL", quote(url.as_bytes())));
            member.client_ur_ls.iter().for_each(|url| self.field("ClientURL", quote(url.as_bytes())));
            self.field("IsLearner", member.is_learner);
            self.blank();
        }
    }

    fn status(&mut self, endpoint: &str, status: &pb::StatusResponse) {
        let downgrade = status.downgrade_info.clone().unwrap_or_default();
        self.header(&status.header);
        self.field("Version", quote(status.version.as_bytes()));
        self.field("StorageVersion", quote(status.storage_version.as_bytes()));
        self.field("DBSize", status.db_size);
        self.field("DBSizeInUse", status.db_size_in_use);
        self.field("DBSizeQuota", status.db_size_quota);
        self.field("Leader", status.leader);
        self.field("IsLearner", status.is_learner);
        self.field("RaftIndex", status.raft_index);
        self.field("RaftAppliedIndex", status.raft_applied_index);
        self.field("Errors", format_args!("[{}]", status.errors.join(" ")));
        self.field("Endpoint", quote(endpoint.as_bytes()));
        self.field("DowngradeTargetVersion", quote(downgrade.target_version.as_bytes()));
        self.field("DowngradeEnabled", downgrade.enabled);
        self.blank();
    }
}
