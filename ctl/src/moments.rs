//! Converts between revisions and times, with the timeline of the connected member.
//!
//! Each revision has two times: that of the member that proposed it, and that of the member that answers. Either clock
//! can be wrong, so both are shown if they differ.

use chrono::{DateTime, Local, SecondsFormat, Utc};
use conclave_wire::conclave::admin::v1::{
    Moment, RevisionAtRequest, RevisionChoice, RevisionTimesRequest, inspect_client::InspectClient,
    revision_choice::Outcome,
};
use serde_json::{Value, json};
use tonic::Code;

use crate::{
    client::{Client, Fault, Repeat, rpc},
    failure::{Failure, code},
    print::warn,
    server_error::ServerError,
};

/// The limit of `RevisionTimes`.
const MAX_REVISIONS_PER_CALL: usize = 1_000;

/// The treatment of a time that can mean several revisions.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Disagreement {
    UseOlder,
    Refuse,
}

/// Formats a time in this machine's zone, as one word that every flag for a time accepts.
pub(crate) fn local(unix_ms: i64) -> String {
    in_local_zone(unix_ms).to_rfc3339_opts(SecondsFormat::Secs, true)
}

/// Like [`local`], with the fraction of a second if there is one.
pub(crate) fn exact(time: DateTime<Utc>) -> String {
    in_local_zone(time.timestamp_millis()).to_rfc3339_opts(SecondsFormat::AutoSi, true)
}

pub(crate) fn in_local_zone(unix_ms: i64) -> DateTime<Local> {
    DateTime::from_timestamp_millis(unix_ms).unwrap_or_default().into()
}

/// Formats a moment's times with `format`. Returns `None` if they are unknown.
pub(crate) fn both_times(moment: &Moment, format: impl Fn(i64) -> String) -> Option<String> {
    match (moment.time_ms, moment.member_time_ms) {
        (0, 0) => None,
        (time, 0) | (0, time) => Some(format(time)),
        (time, own) => Some(format!("{} (this member: {})", format(time), format(own))),
    }
}

pub(crate) fn to_json(moment: &Moment) -> Value {
    let time = |unix_ms| {
        let known = DateTime::from_timestamp_millis(unix_ms).filter(|_| unix_ms != 0);
        known.map(|time| time.to_rfc3339_opts(SecondsFormat::Millis, true))
    };
    json!({ "revision": moment.revision, "time": time(moment.time_ms), "member_time": time(moment.member_time_ms) })
}

/// Returns one moment for each revision. It has no time if the server cannot tell it.
pub(crate) async fn of_revisions(client: &mut Client, revisions: &[i64]) -> Vec<Moment> {
    let mut moments = Vec::new();
    for chunk in revisions.chunks(MAX_REVISIONS_PER_CALL) {
        let request = RevisionTimesRequest { revisions: chunk.to_vec() };
        match rpc!(*client, Repeat::Yes, InspectClient.revision_times, request) {
            Ok(response) => moments.extend(response.moments),
            Err(fault) => {
                if !fault.has_code(Code::Unimplemented) {
                    warn(format_args!("cannot read the times of the revisions: {}", fault.text()));
                }
                break;
            }
        }
    }
    moments.resize(revisions.len(), Moment::default());
    moments
}

/// Explains the failure of a call that needs the timeline.
pub(crate) fn explain(fault: Fault) -> Failure {
    if fault.has_code(Code::Unimplemented) {
        return Failure::new(code::ERROR, "this server keeps no timeline, so it knows no times or past holders")
            .hint("That needs a member of Conclave 0.8.0 or later. During an upgrade, name one in --endpoints.");
    }
    match fault.reply() {
        Some((Code::FailedPrecondition, text)) if text.contains("--timeline-bytes") => Failure::new(code::ERROR, text),
        _ => fault.into(),
    }
}

/// Returns the revision that was current at `time`, and names it on the standard error.
pub(crate) async fn revision_at(
    client: &mut Client,
    time: DateTime<Utc>,
    disagreement: Disagreement,
) -> Result<i64, Failure> {
    let request = RevisionAtRequest { time_ms: time.timestamp_millis() };
    let response = rpc!(*client, Repeat::Yes, InspectClient.revision_at, request).map_err(explain)?;
    let choice = response.choice.unwrap_or_default();

    let finding = describe(time, &choice, response.now_ms);
    let backups =
        format!("A backup may have that state. `revert` reads it with --from=LOCATION --to-time={}.", exact(time));
    let refusal = |text: &str| Failure::new(code::ERROR, text);
    match (choice.outcome(), choice.candidates.first()) {
        (Outcome::Future, _) => Err(refusal(&finding)),
        (Outcome::Ambiguous, _) if disagreement == Disagreement::Refuse => {
            Err(refusal(&finding).hint("Ask another member, or give a revision to --rev instead of the time."))
        }
        (Outcome::Found | Outcome::Ambiguous, Some(_)) if choice.compacted => {
            Err(refusal(&format!("{finding}, but that history is compacted")).hint(backups))
        }
        (Outcome::Found, Some(found)) => {
            eprintln!("{finding}.");
            Ok(found.revision)
        }
        (Outcome::Ambiguous, Some(older)) => {
            warn(format_args!("{finding}; using revision {}", older.revision));
            Ok(older.revision)
        }
        _ => Err(refusal(&finding).hint(format!("Another member's timeline may cover it. {backups}"))),
    }
}

/// Says which revision `time` means, or why that is unknown. `now_ms` is the member's clock.
pub(crate) fn describe(time: DateTime<Utc>, choice: &RevisionChoice, now_ms: i64) -> String {
    let time = exact(time);
    let when = |moment: Option<Moment>| both_times(&moment.unwrap_or_default(), local).unwrap_or("unknown".to_owned());
    match (choice.outcome(), &choice.candidates[..]) {
        (Outcome::Found, [found, ..]) => format!("{time} is revision {}", found.revision),
        (Outcome::Ambiguous, [lowest, .., highest]) => format!(
            "{time} can mean revision {} or {}, or one between them, because the members' clocks disagree or this \
             member was catching up",
            lowest.revision, highest.revision
        ),
        (Outcome::Future, _) => format!("{time} is in the future: the member's clock shows {}", local(now_ms)),
        (Outcome::InGap, _) => {
            let gap = choice.gap.clone().unwrap_or_default();
            format!("{time} is in a gap of the timeline, from {} to {}: {}", when(gap.from), when(gap.to), gap.text)
        }
        (Outcome::TooOld, _) => format!("{time} is before the timeline, which begins at {}", when(choice.oldest)),
        _ => format!("the member cannot tell the revision of {time}"),
    }
}
