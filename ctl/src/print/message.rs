//! Converts responses to JSON with Go's field names: from etcd's client for leases and watches, and from the protobuf
//! messages otherwise.
//!
//! `Object::with` always adds a field. The other methods omit a zero or empty value, like Go's `omitempty`.

use conclave_wire::{etcdserverpb as pb, mvccpb};

use super::{
    Health, Printable, Watched,
    json::{Json, Object},
};

/// With `hex`, the responses of `member` commands have their IDs in hexadecimal.
pub(super) fn json(hex: bool, reply: &Printable) -> Json {
    Json::Object(match reply {
        Printable::Get(response) => range(response),
        Printable::Put(response) => put(response),
        Printable::Del(response) => delete(response),
        Printable::Txn(response) => txn(response),
        Printable::Watch(watched) => watch(watched),
        Printable::Grant(response) => inline_header(&response.header)
            .with("ID", Json::number(response.id))
            .with("TTL", Json::number(response.ttl))
            .with("Error", Json::Text(response.error.clone())),
        Printable::Revoke(_, response) => Object::default().maybe("header", header(&response.header)),
        Printable::KeepAlive(response) => inline_header(&response.header)
            .with("ID", Json::number(response.id))
            .with("TTL", Json::number(response.ttl)),
        Printable::TimeToLive { response, .. } => time_to_live(response),
        Printable::Leases(response) => {
            let leases = response.leases.iter().map(|lease| Object::default().with("id", Json::number(lease.id)));
            inline_header(&response.header).with("leases", Json::List(leases.map(Json::Object).collect()))
        }
        Printable::MemberAdd(response) if hex => Object::default()
            .with("header", hex_header(&response.header))
            .with("member", response.member.as_ref().map_or(Json::Null, hex_member))
            .with("members", hex_members(&response.members)),
        Printable::MemberAdd(response) => Object::default()
            .maybe("header", header(&response.header))
            .maybe("member", response.member.as_ref().map(member))
            .list("members", response.members.iter().map(member).map(Json::Object)),
        Printable::MemberRemove(_, response) => members(hex, &response.header, &response.members),
        Printable::MemberUpdate(_, response) => members(hex, &response.header, &response.members),
        Printable::MemberPromote(_, response) => members(hex, &response.header, &response.members),
        Printable::MemberList(response) => members(hex, &response.header, &response.members),
        Printable::Health(all) => return list_or_null(all.iter().map(health).collect()),
        Printable::Status(all) => {
            let each = |(endpoint, response): &(String, pb::StatusResponse)| {
                let object = Object::default().with("Endpoint", Json::Text(endpoint.clone()));
                Json::Object(object.with("Status", Json::Object(status(response))))
            };
            return list_or_null(all.iter().map(each).collect());
        }
        Printable::HashKv(all) => {
            let each = |(endpoint, response): &(String, pb::HashKvResponse)| {
                let object = Object::default().with("Endpoint", Json::Text(endpoint.clone()));
                Json::Object(object.with("HashKV", Json::Object(hash_kv(response))))
            };
            return list_or_null(all.iter().map(each).collect());
        }
        Printable::MoveLeader { response, .. } => Object::default().maybe("header", header(&response.header)),
        Printable::Downgrade { response, .. } => {
            Object::default().maybe("header", header(&response.header)).text("version", &response.version)
        }
        Printable::Alarm(response) => Object::default()
            .maybe("header", header(&response.header))
            .list("alarms", response.alarms.iter().map(alarm).map(Json::Object)),
        Printable::Users(users) => users.json(Object::default().maybe("header", header(users.header()))),
    })
}

/// Go encodes a nil slice as null.
fn list_or_null(values: Vec<Json>) -> Json {
    if values.is_empty() { Json::Null } else { Json::List(values) }
}

fn header(header: &Option<pb::ResponseHeader>) -> Option<Object> {
    header.as_ref().map(header_fields)
}

fn header_fields(header: &pb::ResponseHeader) -> Object {
    Object::default()
        .number("cluster_id", header.cluster_id)
        .number("member_id", header.member_id)
        .number("revision", header.revision)
        .number("raft_term", header.raft_term)
}

/// Inlines the header's fields into the response.
fn inline_header(header: &Option<pb::ResponseHeader>) -> Object {
    Object::default().embed(header.as_ref().map(header_fields).unwrap_or_default())
}

fn hex_header(header: &Option<pb::ResponseHeader>) -> Json {
    let Some(header) = header else { return Json::Null };
    Json::Object(
        Object::default()
            .with("cluster_id", Json::Text(format!("{:x}", header.cluster_id)))
            .with("member_id", Json::Text(format!("{:x}", header.member_id)))
            .number("revision", header.revision)
            .number("raft_term", header.raft_term),
    )
}

fn key_value(kv: &mvccpb::KeyValue) -> Object {
    Object::default()
        .bytes("key", &kv.key)
        .number("create_revision", kv.create_revision)
        .number("mod_revision", kv.mod_revision)
        .number("version", kv.version)
        .bytes("value", &kv.value)
        .number("lease", kv.lease)
}

fn key_values(kvs: &[mvccpb::KeyValue]) -> impl Iterator<Item = Json> {
    kvs.iter().map(key_value).map(Json::Object)
}

fn range(response: &pb::RangeResponse) -> Object {
    Object::default()
        .maybe("header", header(&response.header))
        .list("kvs", key_values(&response.kvs))
        .flag("more", response.more)
        .number("count", response.count)
}

fn put(response: &pb::PutResponse) -> Object {
    Object::default()
        .maybe("header", header(&response.header))
        .maybe("prev_kv", response.prev_kv.as_ref().map(key_value))
}

fn delete(response: &pb::DeleteRangeResponse) -> Object {
    Object::default()
        .maybe("header", header(&response.header))
        .number("deleted", response.deleted)
        .list("prev_kvs", key_values(&response.prev_kvs))
}

fn txn(response: &pb::TxnResponse) -> Object {
    use pb::response_op::Response;
    let each = |op: &pb::ResponseOp| {
        let inner = match &op.response {
            Some(Response::ResponseRange(response)) => Object::default().maybe("response_range", Some(range(response))),
            Some(Response::ResponsePut(response)) => Object::default().maybe("response_put", Some(put(response))),
            Some(Response::ResponseDeleteRange(response)) => {
                Object::default().maybe("response_delete_range", Some(delete(response)))
            }
            Some(Response::ResponseTxn(response)) => Object::default().maybe("response_txn", Some(txn(response))),
            None => Object::default(),
        };
        Json::Object(Object::default().maybe("Response", Some(inner)))
    };
    Object::default()
        .maybe("header", header(&response.header))
        .flag("succeeded", response.succeeded)
        .list("responses", response.responses.iter().map(each))
}

fn watch(watched: &Watched) -> Object {
    let event = |event: &mvccpb::Event| {
        Json::Object(
            Object::default()
                .number("type", event.r#type)
                .maybe("kv", event.kv.as_ref().map(key_value))
                .maybe("prev_kv", event.prev_kv.as_ref().map(key_value)),
        )
    };
    let events = watched.events.as_ref().map_or(Json::Null, |events| Json::List(events.iter().map(event).collect()));
    Object::default()
        .maybe("Header", Some(header_fields(&watched.header)))
        .with("Events", events)
        .with("CompactRevision", Json::number(watched.compact_revision))
        .with("Canceled", Json::Bool(watched.canceled))
        .with("Created", Json::Bool(false))
        .with("CancelReason", Json::Text(watched.cancel_reason.clone()))
}

fn time_to_live(response: &pb::LeaseTimeToLiveResponse) -> Object {
    inline_header(&response.header)
        .with("id", Json::number(response.id))
        .with("ttl", Json::number(response.ttl))
        .with("granted-ttl", Json::number(response.granted_ttl))
        .with("keys", list_or_null(response.keys.iter().map(|key| Json::bytes(key)).collect()))
}

fn texts(values: &[String]) -> impl Iterator<Item = Json> {
    values.iter().map(|text| Json::Text(text.clone()))
}

fn member(member: &pb::Member) -> Object {
    member_fields(Object::default().number("ID", member.id), member)
}

fn member_fields(object: Object, member: &pb::Member) -> Object {
    object
        .text("name", &member.name)
        .list("peerURLs", texts(&member.peer_ur_ls))
        .list("clientURLs", texts(&member.client_ur_ls))
        .flag("isLearner", member.is_learner)
}

fn hex_member(member: &pb::Member) -> Json {
    Json::Object(member_fields(Object::default().with("ID", Json::Text(format!("{:x}", member.id))), member))
}

fn hex_members(members: &[pb::Member]) -> Json {
    Json::List(members.iter().map(hex_member).collect())
}

fn members(hex: bool, head: &Option<pb::ResponseHeader>, members: &[pb::Member]) -> Object {
    if hex {
        return Object::default().with("header", hex_header(head)).with("members", hex_members(members));
    }
    Object::default().maybe("header", header(head)).list("members", members.iter().map(member).map(Json::Object))
}

fn alarm(alarm: &pb::AlarmMember) -> Object {
    Object::default().number("memberID", alarm.member_id).number("alarm", alarm.alarm)
}

fn health(health: &Health) -> Json {
    Json::Object(
        Object::default()
            .with("endpoint", Json::Text(health.endpoint.clone()))
            .with("health", Json::Bool(health.healthy))
            .with("took", Json::Text(health.elapsed.clone()))
            .text("error", &health.error),
    )
}

fn status(response: &pb::StatusResponse) -> Object {
    let downgrade = |info: &pb::DowngradeInfo| {
        Object::default().flag("enabled", info.enabled).text("targetVersion", &info.target_version)
    };
    Object::default()
        .maybe("header", header(&response.header))
        .text("version", &response.version)
        .number("dbSize", response.db_size)
        .number("leader", response.leader)
        .number("raftIndex", response.raft_index)
        .number("raftTerm", response.raft_term)
        .number("raftAppliedIndex", response.raft_applied_index)
        .list("errors", texts(&response.errors))
        .number("dbSizeInUse", response.db_size_in_use)
        .flag("isLearner", response.is_learner)
        .text("storageVersion", &response.storage_version)
        .number("dbSizeQuota", response.db_size_quota)
        .maybe("downgradeInfo", response.downgrade_info.as_ref().map(downgrade))
}

fn hash_kv(response: &pb::HashKvResponse) -> Object {
    Object::default()
        .maybe("header", header(&response.header))
        .number("hash", response.hash)
        .number("compact_revision", response.compact_revision)
        .number("hash_revision", response.hash_revision)
}
