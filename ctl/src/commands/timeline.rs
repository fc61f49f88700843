//! `timeline`: shows the past holders of a lock or instances of a service, and why each one ended.
//!
//! The member computes the answer. This prints one row for each *span* and each gap, and then the limits of the answer.

use chrono::{DateTime, Utc};
use conclave_wire::conclave::admin::v1::{
    ClientIdentity, Gap, Moment, Span, TimelineRequest, TimelineResponse, inspect_client::InspectClient,
    revision_choice::Outcome, span::Kind,
};
use serde_json::{Value, json};

use crate::{
    arguments::bytes,
    cli::{Globals, Timeline},
    client::{Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    moments::{self, both_times, in_local_zone, local},
    print::{Format, display, emit, escaped, escaped_json, quote},
    znodes,
};

/// The start, the end, the host, the process, the user, the token or ID, and the cause.
type Row = [String; 7];

pub(super) async fn run(globals: &Globals, args: Timeline) -> Result<(), Failure> {
    let typed = bytes(args.name.clone());
    let name = typed.slice_ref(typed.strip_suffix(b"/").unwrap_or(&typed));
    if name.is_empty() {
        return Err(Failure::bad_args("timeline needs the name of a lock or a service"));
    }
    let invocation = Invocation::new(globals)?;
    let format = invocation.printer.format;
    if !matches!(format, Format::Simple | Format::Json) {
        return Err(format.not_supported());
    }

    let mut client = invocation.client();
    // In a request, 0 means that the time is not given.
    let unix_ms = |time: Option<DateTime<Utc>>| time.map_or(0, |time| time.timestamp_millis().max(1));
    let (since_ms, at_ms) = (unix_ms(args.since), unix_ms(args.at));
    let request = TimelineRequest { name: name.clone(), since_ms, at_ms, limit: args.limit, ..Default::default() };
    let answer = rpc!(client, Repeat::Yes, InspectClient.timeline, request).map_err(moments::explain)?;

    let choice = answer.at.clone().unwrap_or_default();
    let finding = args.at.map(|time| moments::describe(time, &choice, answer.now_ms));
    if let Some(finding) = finding.as_ref().filter(|_| choice.outcome() == Outcome::Future) {
        return Err(Failure::new(code::ERROR, finding));
    }

    let text = match format {
        Format::Json => escaped_json(&to_json(&name, &answer).to_string()) + "\n",
        _ => table(&answer) + &remarks(&name, &answer, finding),
    };
    emit(text.as_bytes())?;

    if answer.spans.is_empty() {
        let limit = "The timeline does not record the locks and instances of ZooKeeper's clients.";
        znodes::note_if_present(&client, limit).await;
    }
    Ok(())
}

fn table(answer: &TimelineResponse) -> String {
    let of_spans = answer.spans.iter().flat_map(|span| [span.start, span.end]);
    let moments = of_spans.chain(answer.gaps.iter().flat_map(|gap| [gap.from, gap.to])).flatten();
    let times = moments.flat_map(|moment| [moment.time_ms, moment.member_time_ms]).filter(|time| *time != 0);
    let mut days: Vec<_> = times.map(|time| in_local_zone(time).format("%F, in UTC%:z").to_string()).collect();
    days.dedup();

    // If all times share a day and a zone, a heading names those.
    let (mut text, format): (_, fn(i64) -> String) = match &days[..] {
        [day] => (format!("Times are on {day}.\n"), |time| in_local_zone(time).format("%T").to_string()),
        _ => (String::new(), local),
    };
    let when = |moment: Moment| both_times(&moment, format).unwrap_or("unknown".to_owned());

    let spans = answer.spans.iter().map(|span| (span.start, span_row(span, when)));
    let mut rows: Vec<_> = spans.chain(answer.gaps.iter().map(|gap| (gap.from, gap_row(gap, when)))).collect();
    rows.sort_by_key(|(start, _)| start.unwrap_or_default().revision);

    let widths: [usize; 7] =
        std::array::from_fn(|column| rows.iter().map(|(_, row)| row[column].chars().count()).max().unwrap_or(0));
    for (_, row) in &rows {
        let cells = row.iter().zip(widths).filter(|(_, width)| *width > 0);
        text += cells.map(|(cell, width)| format!("{cell:width$}")).collect::<Vec<_>>().join("  ").trim_end();
        text += "\n";
    }
    text
}

fn span_row(span: &Span, when: impl Fn(Moment) -> String) -> Row {
    let (start, end) = (when(span.start.unwrap_or_default()), span.end.map_or("now".to_owned(), &when));
    if span.kind() == Kind::Summary {
        return note_row(start, end, format!("{} changes, too quick to list", span.changes));
    }

    let ClientIdentity { host, pid, user, address, .. } = span.client.clone().unwrap_or_default();
    let host = [host, address].into_iter().find(|place| !place.is_empty()).unwrap_or("unknown".to_owned());
    let process = match (pid, span.lease) {
        (0, 0) => String::new(),
        (0, lease) => format!("lease {lease:x}"),
        (pid, _) => format!("pid {pid}"),
    };
    let user = if user.is_empty() { user } else { format!("user {}", cell(&user)) };
    let id = match span.kind() {
        Kind::Instance => cell(&span.id),
        _ if span.id.is_empty() => format!("token {}", span.token),
        _ => format!("session {}", cell(&span.id)),
    };

    let remarks = [
        span.ending.as_ref().map(|ending| cell(&ending.text)),
        (span.kind() == Kind::SharedHolder).then(|| "(shared)".to_owned()),
        (span.kind() == Kind::HolderOrWaiter).then(|| "(held or waited)".to_owned()),
        span.may_start_later.then(|| "(may have begun later)".to_owned()),
    ];
    [start, end, cell(&host), process, user, id, remarks.into_iter().flatten().collect::<Vec<_>>().join(" ")]
}

fn gap_row(gap: &Gap, when: impl Fn(Moment) -> String) -> Row {
    let [from, to] = [gap.from, gap.to].map(|moment| when(moment.unwrap_or_default()));
    note_row(from, to, format!("GAP: {}", cell(&gap.text)))
}

fn note_row(start: String, end: String, note: String) -> Row {
    [start, end, String::new(), String::new(), String::new(), String::new(), note]
}

/// Quotes a client's text if it has control characters, so that it cannot forge a row.
fn cell(text: &str) -> String {
    display(text.as_bytes(), /* hex */ false)
}

/// Returns the sentences below the rows. `finding` describes the time of `--at`.
fn remarks(name: &[u8], answer: &TimelineResponse, finding: Option<String>) -> String {
    let since = answer.complete_since.unwrap_or_default();
    let since = both_times(&since, local).unwrap_or(format!("revision {}", since.revision));
    let remarks = [
        answer.spans.is_empty().then(|| format!("Found no holder or instance of {}", quote(name))),
        finding,
        answer.truncated.then(|| "Earlier rows are left out; raise --limit, or give a time to --at".to_owned()),
        Some(format!(
            "The timeline is complete since {since}{}",
            if answer.gaps.is_empty() { "" } else { ", except for its gaps" }
        )),
    ];
    remarks.into_iter().flatten().map(|remark| escaped(&remark) + ".\n").collect()
}

fn to_json(name: &[u8], answer: &TimelineResponse) -> Value {
    let at = answer.at.as_ref().map(|choice| {
        let candidates: Vec<_> = choice.candidates.iter().map(moments::to_json).collect();
        json!({ "outcome": choice.outcome().as_str_name().to_lowercase(), "candidates": candidates })
    });
    json!({
        "name": String::from_utf8_lossy(name),
        "spans": answer.spans.iter().map(span_json).collect::<Vec<_>>(),
        "gaps": answer.gaps.iter().map(gap_json).collect::<Vec<_>>(),
        "complete_since": answer.complete_since.as_ref().map(moments::to_json),
        "truncated": answer.truncated,
        "at": at,
    })
}

fn span_json(span: &Span) -> Value {
    let client = |ClientIdentity { host, pid, program, user, address }: &ClientIdentity| json!({ "host": host, "pid": pid, "program": program, "user": user, "address": address });
    let ending = span.ending.as_ref().map(|ending| {
        let cause = ending.cause().as_str_name().to_lowercase();
        json!({ "cause": cause, "detail": ending.detail, "by": ending.by.as_ref().map(client), "text": ending.text })
    });
    json!({
        "kind": span.kind().as_str_name().to_lowercase(),
        "key": String::from_utf8_lossy(&span.key),
        "token": span.token,
        "lease": format!("{:x}", span.lease),
        "id": span.id,
        "client": span.client.as_ref().map(client),
        "start": span.start.as_ref().map(moments::to_json),
        "may_start_later": span.may_start_later,
        "end": span.end.as_ref().map(moments::to_json),
        "ending": ending,
        "changes": span.changes,
    })
}

fn gap_json(gap: &Gap) -> Value {
    let [from, to] = [gap.from, gap.to].map(|moment| moment.as_ref().map(moments::to_json));
    json!({ "from": from, "to": to, "reason": gap.reason().as_str_name().to_lowercase(), "text": gap.text })
}

#[cfg(test)]
mod tests {
    use conclave_wire::conclave::admin::v1::Ending;

    use super::*;

    #[test]
    fn rows_are_aligned_in_order_and_keep_a_clients_text_on_one_line() {
        let at = |revision| Some(Moment { revision, ..Moment::default() });
        let holder = Span {
            token: 3,
            start: at(3),
            end: at(4),
            client: Some(ClientIdentity { host: "a\nb".to_owned(), pid: 7, ..Default::default() }),
            ending: Some(Ending { text: "failed its check: \x1b[2J".to_owned(), ..Default::default() }),
            ..Default::default()
        };
        let summary = Span { kind: Kind::Summary.into(), start: at(4), end: at(50), changes: 23, ..Default::default() };
        let kind = Kind::HolderOrWaiter.into();
        let last = Span { kind, token: 70, lease: 0x7b, start: at(70), may_start_later: true, ..Default::default() };
        let gaps = vec![Gap { from: at(50), to: at(60), text: "disk full".to_owned(), ..Default::default() }];

        let answer = TimelineResponse { spans: vec![holder, summary, last], gaps, ..Default::default() };

        let expected = r#"unknown  unknown  "a\nb"   pid 7     token 3   "failed its check: \x1b[2J"
unknown  unknown                               23 changes, too quick to list
unknown  unknown                               GAP: disk full
unknown  now      unknown  lease 7b  token 70  (held or waited) (may have begun later)
"#;
        assert_eq!(table(&answer), expected);
    }
}
