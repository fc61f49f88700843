//! Computes what `top` displays, and renders it as tables or as a line of JSON.
//!
//! `top` polls the cluster at a fixed interval. Each poll gives a `Sample`, with every member's status and its *page*:
//! the parsed response to `/metrics`. Counters and histograms are totals since the member started, so `View::new`
//! subtracts the previous sample from the current one. `COLUMNS` defines the measurements of a member.

use bytes::Bytes;
use conclave_wire::etcdserverpb as pb;
use serde::Serialize;

use super::super::diagnose::{ClusterReport, MemberReport, Page, Severity, Tally, findings, name};
use super::clients::{self, ClientRow, Clients};
use crate::print::{draw, escaped, humanize, quote};

/// Number of most changed prefixes shown.
const PREFIXES: usize = 10;

/// The results of one poll.
pub(super) struct Sample {
    /// Seconds since an arbitrary start.
    pub(super) at: f64,
    pub(super) report: ClusterReport,
    /// The number of leases, or `None` if they could not be listed.
    pub(super) leases: Option<usize>,
    /// The changes to keys since the previous sample, or `None` if they are not being watched.
    pub(super) changes: Option<Tally>,
    /// The busiest clients, or `None` without `--clients`.
    pub(super) clients: Option<Clients>,
}

/// One screen of `top`. The field names, here and in the nested types, are those of the JSON output.
#[derive(Debug, Serialize)]
pub(super) struct View {
    cluster: String,
    leader: Option<String>,
    revision: i64,
    /// Revisions per second.
    changes: f64,
    #[serde(skip_serializing_if = "Option::is_none")]
    leases: Option<usize>,
    members: Vec<Row>,
    #[serde(skip_serializing_if = "Option::is_none")]
    prefixes: Option<Vec<Prefix>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    clients: Option<Vec<ClientRow>>,
    /// The problems to show below the tables.
    wrong: Vec<String>,
}

#[derive(Debug, Serialize)]
struct Prefix {
    prefix: String,
    /// Changes per second.
    changes: f64,
}

/// One member. Unavailable metrics are omitted.
#[derive(Debug, Default, Serialize)]
struct Row {
    name: String,
    id: String,
    role: &'static str,
    /// Whether the member responded to the status request.
    answers: bool,
    /// The measurements, by `Column::name`.
    #[serde(flatten)]
    figures: serde_json::Map<String, serde_json::Value>,
}

/// A metric's JSON name, title, formatter and source.
struct Column {
    name: &'static str,
    title: &'static str,
    format: fn(f64) -> String,
    measure: fn(&Interval) -> Option<f64>,
}

/// One member's current and previous samples.
struct Interval<'a> {
    status: &'a pb::StatusResponse,
    /// The highest among all members.
    highest_commit_index: u64,
    /// The member's `/metrics` page in the current sample.
    page: Option<&'a Page>,
    /// The same page in the previous sample, which is `seconds` older.
    before: Option<&'a Page>,
    seconds: f64,
}

const COLUMNS: &[Column] = &[
    Column { name: "lag", title: "LAG", format: integer, measure: |interval| Some(interval.lag()) },
    Column {
        name: "reads",
        title: "READS/s",
        format: integer,
        measure: |interval| interval.calls(&["Range", "RangeStream"]),
    },
    Column {
        name: "writes",
        title: "WRITES/s",
        format: integer,
        measure: |interval| interval.calls(&["Put", "DeleteRange", "Txn"]),
    },
    Column { name: "p99_seconds", title: "P99", format: millis, measure: |interval| interval.p99(CALL_LATENCY) },
    Column {
        name: "disk_p99_seconds",
        title: "DISK P99",
        format: millis,
        measure: |interval| interval.p99(DISK_LATENCY),
    },
    Column {
        name: "watchers",
        title: "WATCHERS",
        format: integer,
        measure: |interval| interval.gauge("etcd_debugging_mvcc_watcher_total"),
    },
    Column {
        name: "events",
        title: "EVENTS/s",
        format: integer,
        measure: |interval| interval.rate("etcd_debugging_mvcc_events_total"),
    },
    Column {
        name: "received",
        title: "IN/s",
        format: size,
        measure: |interval| interval.rate("etcd_network_client_grpc_received_bytes_total"),
    },
    Column {
        name: "sent",
        title: "OUT/s",
        format: size,
        measure: |interval| interval.rate("etcd_network_client_grpc_sent_bytes_total"),
    },
    Column {
        name: "cpu",
        title: "CPU",
        format: percent,
        measure: |interval| interval.rate("process_cpu_seconds_total"),
    },
    Column {
        name: "memory",
        title: "MEMORY",
        format: size,
        measure: |interval| interval.gauge("process_resident_memory_bytes"),
    },
    Column { name: "size", title: "SIZE", format: size, measure: |interval| Some(interval.status.db_size as f64) },
    Column {
        name: "in_use",
        title: "IN USE",
        format: size,
        measure: |interval| Some(interval.status.db_size_in_use as f64),
    },
];

/// Histogram names with their required labels, in order of preference.
type Histograms = &'static [(&'static str, &'static [(&'static str, &'static str)])];
const CALL_LATENCY: Histograms =
    &[("grpc_server_handling_seconds", &[("grpc_type", "unary")]), ("etcd_server_request_duration_seconds", &[])];
const DISK_LATENCY: Histograms = &[("etcd_disk_wal_fsync_duration_seconds", &[])];

fn integer(value: f64) -> String {
    format!("{value:.0}")
}

/// Formats seconds as milliseconds, with at most one decimal.
fn millis(seconds: f64) -> String {
    format!("{} ms", (seconds * 1e4).round() / 10.0)
}

fn size(value: f64) -> String {
    humanize(value as u64)
}

fn percent(value: f64) -> String {
    format!("{:.0}%", value * 100.0)
}

impl Interval<'_> {
    fn lag(&self) -> f64 {
        self.highest_commit_index.saturating_sub(self.status.raft_applied_index) as f64
    }

    fn gauge(&self, name: &str) -> Option<f64> {
        self.page?.value(name)
    }

    fn rate(&self, name: &str) -> Option<f64> {
        self.rate_of(name, &[])
    }

    /// Returns a counter's rate, or 0 if a restart has reset it.
    fn rate_of(&self, name: &str, labels: &[(&str, &str)]) -> Option<f64> {
        let increase = self.page?.sum(name, labels)? - self.before?.sum(name, labels)?;
        (self.seconds > 0.0).then(|| increase.max(0.0) / self.seconds)
    }

    /// Returns the calls per second, summed over these gRPC methods.
    fn calls(&self, methods: &[&str]) -> Option<f64> {
        let rates = methods.iter().map(|method| self.rate_of("grpc_server_handled_total", &[("grpc_method", method)]));
        // etcd does not know all methods.
        rates.flatten().reduce(|sum, rate| sum + rate)
    }

    /// Returns the p99 in seconds since the last sample, or `None` without observations. It comes from the first of
    /// `histograms` that the member exports.
    ///
    /// The result is the upper bound of a bucket. A member's bounds for these histograms are whole milliseconds, so a
    /// latency of 0.2 ms is reported as the lowest bound, which is 1 ms or more.
    fn p99(&self, histograms: Histograms) -> Option<f64> {
        let now = self.page?;
        let before = self.before?;
        for (name, labels) in histograms {
            let Some(current) = now.histogram(name, labels) else { continue };
            let in_interval = match before.histogram(name, labels) {
                Some(previous) => current.since(&previous),
                None => current,
            };
            return in_interval.quantile(0.99);
        }
        None
    }
}

impl View {
    pub(super) fn new(before: &Sample, now: &Sample) -> Self {
        let report = &now.report;
        let seconds = now.at - before.at;
        // Per second, rounded to one decimal.
        let rate = |count: f64, seconds: f64| if seconds > 0.0 { (count / seconds * 10.0).round() / 10.0 } else { 0.0 };
        let new_revisions = (report.revision() - before.report.revision()).max(0);
        let members = report.members.iter().map(|member_report| {
            let earlier = before.report.members.iter().find(|earlier| earlier.member.id == member_report.member.id);
            row(report, member_report, earlier, seconds)
        });
        let prefixes = now.changes.as_ref().map(|tally| {
            let prefixes = tally.prefixes(PREFIXES).into_iter();
            let prefix = |(prefix, count): (Bytes, u64)| Prefix {
                prefix: String::from_utf8_lossy(&prefix).into_owned(),
                changes: rate(count as f64, tally.seconds),
            };
            prefixes.map(prefix).collect()
        });

        let leader =
            report.members.iter().map(|listed| &listed.member).find(|member| report.leader() == Some(member.id));
        let cluster_problems = findings(report).into_iter().filter(|finding| finding.severity != Severity::Note);
        let client_problems = now.clients.iter().flat_map(|clients| clients.problems.clone());
        Self {
            cluster: format!("{:x}", report.cluster),
            leader: leader.map(name),
            revision: report.revision(),
            changes: rate(new_revisions as f64, seconds),
            leases: now.leases,
            members: members.collect(),
            prefixes,
            clients: now.clients.as_ref().map(|clients| clients.rows.clone()),
            wrong: cluster_problems.map(|finding| finding.description).chain(client_problems).collect(),
        }
    }

    /// Renders the view as one line of JSON.
    pub(super) fn json(&self) -> String {
        serde_json::to_string(self).expect("strings and numbers serialize to JSON") + "\n"
    }

    /// Renders the tables. `sort_column` counts the displayed measurements from 1, and sorts the largest first. 0
    /// leaves the members in their order.
    pub(super) fn text(&self, sort_column: usize) -> String {
        let leader = escaped(self.leader.as_deref().unwrap_or("none"));
        let leases = self.leases.map_or_else(String::new, |leases| format!(" Leases: {leases}."));
        let mut out = format!(
            "Cluster {}. Leader: {leader}. Revision: {}, {} changes/s.{leases}\n",
            self.cluster, self.revision, self.changes
        );

        let displayed = self.columns();
        let sort_by = sort_column.checked_sub(1).and_then(|index| displayed.get(index));
        let title = |column: &&Column| {
            if sort_by.is_some_and(|sort_by| sort_by.name == column.name) {
                format!("{} ▼", column.title)
            } else {
                column.title.to_owned()
            }
        };
        let titles: Vec<_> =
            ["NAME", "ROLE"].map(str::to_owned).into_iter().chain(displayed.iter().map(title)).collect();

        let mut members: Vec<_> = self.members.iter().collect();
        if let Some(sort_by) = sort_by {
            let value = |row: &Row| row.measurement(sort_by).unwrap_or(f64::NEG_INFINITY);
            members.sort_by(|a, b| value(b).total_cmp(&value(a)));
        }
        let line = |row: &&Row| {
            let role = if row.answers { row.role } else { "no response" };
            let cell = |column: &&Column| row.measurement(column).map_or_else(String::new, column.format);
            [row.name.clone(), role.to_owned()].into_iter().chain(displayed.iter().map(cell)).collect()
        };
        let lines: Vec<Vec<String>> = members.iter().map(line).collect();
        out += &draw(&titles.iter().map(String::as_str).collect::<Vec<_>>(), &lines);

        if let Some(prefixes) = &self.prefixes {
            let line = |one: &Prefix| vec![quote(one.prefix.as_bytes()), one.changes.to_string()];
            out += &draw(&["KEYS UNDER", "CHANGES/s"], &prefixes.iter().map(line).collect::<Vec<_>>());
        }
        if let Some(rows) = &self.clients {
            out += &clients::table(rows);
        }
        self.wrong.iter().for_each(|wrong| out += &format!("! {}\n", escaped(wrong)));
        out
    }

    /// Returns the number of sort orders: one for each displayed measurement, and the members' own order.
    pub(super) fn sort_order_count(&self) -> usize {
        self.columns().len() + 1
    }

    /// Returns the columns that have a value for some member.
    fn columns(&self) -> Vec<&'static Column> {
        COLUMNS.iter().filter(|column| self.members.iter().any(|row| row.measurement(column).is_some())).collect()
    }
}

impl Row {
    fn measurement(&self, column: &Column) -> Option<f64> {
        self.figures.get(column.name)?.as_f64()
    }
}

/// Measures one member. `before` is its report in the previous sample, which is `seconds` older.
fn row(report: &ClusterReport, member_report: &MemberReport, before: Option<&MemberReport>, seconds: f64) -> Row {
    let mut row = Row {
        name: name(&member_report.member),
        id: format!("{:x}", member_report.member.id),
        role: report.role(&member_report.member),
        ..Row::default()
    };
    if let Ok(status) = &member_report.status {
        row.answers = true;
        let before = before.and_then(|member_report| member_report.page.as_ref());
        let interval = Interval {
            status,
            highest_commit_index: report.highest_commit_index(),
            page: member_report.page.as_ref(),
            before,
            seconds,
        };
        for column in COLUMNS {
            if let Some(value) = (column.measure)(&interval) {
                // Three decimals keep the JSON short. Latencies lose nothing, because they are whole milliseconds.
                let rounded = (value * 1e3).round() / 1e3;
                row.figures.insert(column.name.to_owned(), rounded.into());
            }
        }
    }
    row
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::commands::diagnose::{
        ProbeError,
        tests::{member_report, report_of, status},
    };

    /// Two responding members and one that is down. The second has no metrics.
    fn sample(at: f64, puts: u32, revision: i64) -> Sample {
        let mut all: Vec<_> = (1..=3).map(|id| member_report(id, status(id, 2, 100))).collect();
        all[2].status = Err(ProbeError::new("connection refused"));
        all[0].page = Some(Page::parse(&format!(
            "grpc_server_handled_total{{grpc_method=\"Put\",grpc_code=\"OK\"}} {puts}\n\
             grpc_server_handled_total{{grpc_method=\"Txn\",grpc_code=\"OK\"}} {puts}\n\
             etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"0.002\"}} {puts}\n\
             etcd_disk_wal_fsync_duration_seconds_bucket{{le=\"+Inf\"}} {puts}\n\
             process_resident_memory_bytes 5000000\n"
        )));
        let mut report = report_of(all);
        for member_report in &mut report.members {
            if let Ok(status) = &mut member_report.status {
                status.header = Some(pb::ResponseHeader { revision, ..Default::default() });
            }
        }
        Sample { at, report, leases: Some(4), changes: None, clients: None }
    }

    fn json(view: &View) -> serde_json::Value {
        serde_json::from_str(&view.json()).expect("JSON")
    }

    #[test]
    fn rates_cover_the_interval_between_samples() {
        let view = json(&View::new(&sample(10.0, 100, 50), &sample(12.0, 300, 250)));
        assert_eq!(view["changes"], 100.0);
        assert_eq!(view["leases"], 4);
        assert_eq!(view["leader"], "m2");

        // 200 puts and 200 transactions in two seconds.
        let with_metrics = &view["members"][0];
        assert_eq!(with_metrics["writes"], 200.0);
        assert_eq!(with_metrics["disk_p99_seconds"], 0.002);
        assert_eq!(with_metrics["memory"], 5_000_000.0);
        assert_eq!(with_metrics.get("reads"), None);

        let without_metrics = &view["members"][1];
        assert_eq!(without_metrics.get("writes"), None);
        assert_eq!(without_metrics["size"], 10.0);

        let down = &view["members"][2];
        assert_eq!(down["answers"].as_bool(), Some(false));
        assert_eq!(down.get("size"), None);
    }

    #[test]
    fn a_counter_reset_gives_a_zero_rate() {
        let view = json(&View::new(&sample(10.0, 500, 50), &sample(11.0, 3, 50)));
        assert_eq!(view["members"][0]["writes"], 0.0);
    }

    #[test]
    fn only_columns_with_data_are_shown() {
        let mut view = View::new(&sample(10.0, 100, 50), &sample(12.0, 300, 250));
        let text = view.text(0);
        assert!(text.contains("WRITES/s") && !text.contains("READS/s"), "{text}");
        assert!(text.contains("! m3 does not respond"), "{text}");
        let index =
            |text: &str, description: &str| text.find(description).unwrap_or_else(|| panic!("{description}: {text}"));
        assert!(index(&text, "│   m1 │") < index(&text, "│   m2 │"));

        // Give m2 the largest size, and sort by that column.
        let size_column = view.columns().iter().position(|column| column.name == "size").map_or(0, |index| index + 1);
        view.members[1].figures.insert("size".to_owned(), 11.0.into());
        let text = view.text(size_column);
        assert!(index(&text, "SIZE ▼") < index(&text, " m2 │") && index(&text, " m2 │") < index(&text, " m1 │"));
        assert_eq!(view.sort_order_count(), view.columns().len() + 1);
    }
}
