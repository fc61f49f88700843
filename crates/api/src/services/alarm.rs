//! Maintenance.Alarm: list, raise, disarm.

use bytes::Bytes;
use conclave_state::{
    alarm::{self, Alarm, Kind},
    error::Code,
    state::Request,
};
use conclave_storage::types::MemberId;
use conclave_wire::{
    conclave::raft::v1::{self as entry, command},
    etcdserverpb::{self as pb, alarm_request::AlarmAction},
};

use super::kv::encoded_response;
use crate::{
    Api,
    pipeline::{codec, metadata::Metadata, status::Status},
    policy::authz::Consistency,
};

pub(crate) async fn alarm(api: &Api, message: Bytes, metadata: Metadata) -> Result<Bytes, Status> {
    let request: pb::AlarmRequest = codec::decode(message)?;
    let raised = match AlarmAction::try_from(request.action) {
        Ok(AlarmAction::Get) => return list(api, &metadata, Kind(request.alarm)).await,
        Ok(AlarmAction::Activate) => true,
        Ok(AlarmAction::Deactivate) => false,
        // etcd applies such a request on every member, then crashes in the handler.
        Err(_) => return Err(Status::new(Code::InvalidArgument, "conclave: unknown alarm action")),
    };
    let command = entry::Alarm { r#type: request.alarm, member: request.member_id, raised };
    let caller = api.permit(&metadata, &Request::Root).await?;
    let response = api.handle.propose_for(caller, command::Kind::Alarm(command), Bytes::new()).await?;
    Ok(encoded_response!(api, response, Alarm))
}

/// Lists the alarms of one type, or all. As in etcd, the request's member ID is ignored. The read is linearizable, so a
/// cleared alarm is never listed.
async fn list(api: &Api, metadata: &Metadata, kind: Kind) -> Result<Bytes, Status> {
    let view = api.permit_read(metadata, Consistency::Linearizable, &Request::AnyUser).await?;
    let wanted = |alarm: &Alarm| kind == Kind::NONE || alarm.kind == kind;
    let alarms = alarm::all(&view.view).into_iter().filter(wanted);
    let response = pb::AlarmResponse {
        header: Some(api.header(view.position.revision, api.handle.status().term)),
        alarms: alarms
            .map(|Alarm { kind, member: MemberId(id) }| pb::AlarmMember { member_id: id, alarm: kind.0 })
            .collect(),
    };
    Ok(codec::encode(&response))
}

/// Formats an alarm as etcd does in the errors of a Status response.
pub(crate) fn text(alarm: Alarm) -> String {
    let kind = alarm.kind.name().map_or_else(|| alarm.kind.0.to_string(), str::to_owned);
    match (alarm.member.0, alarm.kind) {
        // Fields that have no value are left out.
        (0, _) => format!("alarm:{kind}"),
        (member, _) => format!("memberID:{member} alarm:{kind}"),
    }
}
