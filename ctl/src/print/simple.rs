//! The `simple` output format: one item per line.

use std::fmt::Write as _;

use conclave_wire::{etcdserverpb as pb, mvccpb};

use super::{Printable, Printer, WRITE_BYTES, emit, hash_rows, member_rows, status_rows};
use crate::failure::Failure;

/// Prints most of a long range at once, because filling new memory with a copy of it takes longer than the writes.
pub(super) fn write(printer: Printer, reply: &Printable, out: &mut Vec<u8>) -> Result<(), Failure> {
    match reply {
        Printable::Get(response) => {
            for kv in &response.kvs {
                if out.len() >= WRITE_BYTES {
                    emit(out)?;
                    out.clear();
                }
                key_value(printer, kv, out);
            }
        }
        Printable::Put(response) => put(printer, response, out),
        Printable::Del(response) => delete(printer, response, out),
        Printable::Txn(response) => txn(printer, response, out),
        Printable::Watch(watched) => {
            for event in watched.events.iter().flatten() {
                write_line(event_type(event), out);
                event.prev_kv.iter().for_each(|kv| key_value(printer, kv, out));
                key_value(printer, &event.kv.clone().unwrap_or_default(), out);
            }
        }
        Printable::Health(all) => {
            for health in all {
                if health.error.is_empty() {
                    let text = "is healthy: successfully committed proposal: took =";
                    write_line(&format!("{} {text} {}", health.endpoint, health.elapsed), out);
                } else {
                    eprintln!("{} is unhealthy: failed to commit proposal: {}", health.endpoint, health.error);
                }
            }
        }
        Printable::MemberList(response) => write_rows(&member_rows(&response.members), out),
        Printable::Status(all) => write_rows(&status_rows(all), out),
        Printable::HashKv(all) => write_rows(&hash_rows(all), out),
        Printable::Alarm(response) => response.alarms.iter().for_each(|alarm| write_line(&alarm_text(alarm), out)),
        Printable::Users(users) => out.extend_from_slice(users.simple().as_bytes()),
        other => write_line(&sentence(other), out),
    }
    Ok(())
}

fn write_line(text: &str, out: &mut Vec<u8>) {
    out.extend_from_slice(text.as_bytes());
    out.push(b'\n');
}

fn write_rows(rows: &[Vec<String>], out: &mut Vec<u8>) {
    rows.iter().for_each(|row| write_line(&row.join(", "), out));
}

fn key_value(printer: Printer, kv: &mvccpb::KeyValue, out: &mut Vec<u8>) {
    let mut part = |bytes: &[u8]| {
        if printer.hex {
            bytes.iter().for_each(|byte| out.extend_from_slice(format!("\\x{byte:02x}").as_bytes()));
        } else {
            out.extend_from_slice(bytes);
        }
        out.push(b'\n');
    };
    if !printer.values_only {
        part(&kv.key);
    }
    part(&kv.value);
}

fn put(printer: Printer, response: &pb::PutResponse, out: &mut Vec<u8>) {
    write_line("OK", out);
    response.prev_kv.iter().for_each(|kv| key_value(printer, kv, out));
}

fn delete(printer: Printer, response: &pb::DeleteRangeResponse, out: &mut Vec<u8>) {
    write_line(&response.deleted.to_string(), out);
    response.prev_kvs.iter().for_each(|kv| key_value(printer, kv, out));
}

fn txn(printer: Printer, response: &pb::TxnResponse, out: &mut Vec<u8>) {
    use pb::response_op::Response;
    write_line(if response.succeeded { "SUCCESS" } else { "FAILURE" }, out);
    for op in &response.responses {
        write_line("", out);
        match &op.response {
            Some(Response::ResponseRange(response)) => {
                response.kvs.iter().for_each(|kv| key_value(printer, kv, out));
            }
            Some(Response::ResponsePut(response)) => put(printer, response, out),
            Some(Response::ResponseDeleteRange(response)) => delete(printer, response, out),
            Some(Response::ResponseTxn(response)) => txn(printer, response, out),
            None => {}
        }
    }
}

pub(super) fn event_type(event: &mvccpb::Event) -> &'static str {
    if event.r#type == mvccpb::event::EventType::Delete as i32 { "DELETE" } else { "PUT" }
}

pub(super) fn alarm_name(alarm: &pb::AlarmMember) -> String {
    match pb::AlarmType::try_from(alarm.alarm) {
        Ok(alarm) => alarm.as_str_name().to_owned(),
        Err(_) => alarm.alarm.to_string(),
    }
}

/// Formats an alarm as etcdctl does: in protobuf's text format, which omits fields that are 0.
fn alarm_text(alarm: &pb::AlarmMember) -> String {
    let mut parts = Vec::new();
    if alarm.member_id != 0 {
        parts.push(format!("memberID:{}", alarm.member_id));
    }
    if alarm.alarm != 0 {
        parts.push(format!("alarm:{}", alarm_name(alarm)));
    }
    parts.join(" ")
}

/// Formats a response as a confirmation message.
fn sentence(reply: &Printable) -> String {
    let cluster = |header: &Option<pb::ResponseHeader>| format!("{:16x}", header.unwrap_or_default().cluster_id);
    match reply {
        Printable::Grant(response) => format!("lease {:016x} granted with TTL({}s)", response.id, response.ttl),
        Printable::Revoke(id, _) => format!("lease {id:016x} revoked"),
        Printable::KeepAlive(response) => format!("lease {:016x} keepalived with TTL({})", response.id, response.ttl),
        Printable::TimeToLive { response, keys } => time_to_live(response, *keys),
        Printable::Leases(response) => {
            let mut text = format!("found {} leases", response.leases.len());
            for lease in &response.leases {
                write!(text, "\n{:016x}", lease.id).expect("writing to a String cannot fail");
            }
            text
        }
        Printable::MemberAdd(response) => {
            let member = response.member.clone().unwrap_or_default();
            let role = if member.is_learner { " as learner " } else { " " };
            format!("Member {:16x} added{role}to cluster {}", member.id, cluster(&response.header))
        }
        Printable::MemberRemove(id, response) => {
            format!("Member {id:16x} removed from cluster {}", cluster(&response.header))
        }
        Printable::MemberUpdate(id, response) => {
            format!("Member {id:16x} updated in cluster {}", cluster(&response.header))
        }
        Printable::MemberPromote(id, response) => {
            format!("Member {id:16x} promoted in cluster {}", cluster(&response.header))
        }
        Printable::MoveLeader { from, to, .. } => format!("Leadership transferred from {from:x} to {to:x}"),
        Printable::Downgrade { action, response } => {
            format!("Downgrade {action} success, cluster version {}", response.version)
        }
        _ => unreachable!("`write` handles the other responses"),
    }
}

/// With `keys`, also lists the keys that are attached to the lease.
fn time_to_live(response: &pb::LeaseTimeToLiveResponse, keys: bool) -> String {
    if response.granted_ttl == 0 && response.ttl == -1 {
        return format!("lease {:016x} already expired", response.id);
    }
    let mut text =
        format!("lease {:016x} granted with TTL({}s), remaining({}s)", response.id, response.granted_ttl, response.ttl);
    if keys {
        let keys: Vec<_> = response.keys.iter().map(|key| String::from_utf8_lossy(key)).collect();
        write!(text, ", attached keys([{}])", keys.join(" ")).expect("writing to a String cannot fail");
    }
    text
}
