//! The clients that cost the members most, over all protocols.

use conclave_wire::conclave::admin::v1::{ActivityRequest, ActivityResponse, inspect_client::InspectClient};
use serde::Serialize;

use crate::{
    client::{Repeat, rpc},
    commands::diagnose::{ClusterPoller, ClusterReport, name},
    print::{draw, humanize},
};

const MAX_ROWS: usize = 20;

#[derive(Debug, Default)]
pub(super) struct Clients {
    /// Ordered by work, the largest first.
    pub(super) rows: Vec<ClientRow>,
    /// Why members are missing.
    pub(super) problems: Vec<String>,
}

/// One client of one member. All figures but `watchers` are per second.
#[derive(Clone, Debug, Serialize)]
pub(super) struct ClientRow {
    member: String,
    address: String,
    user: String,
    protocol: String,
    /// Seconds of thread time.
    work: f64,
    reads: f64,
    writes: f64,
    received: f64,
    sent: f64,
    watchers: u64,
}

impl Clients {
    pub(super) async fn collect(poller: &mut ClusterPoller, report: &ClusterReport) -> Self {
        let mut clients = Self::default();
        for (member, _) in report.responding() {
            let Some(client) = poller.client_of(member) else { continue };
            match rpc!(*client, Repeat::Yes, InspectClient.activity, ActivityRequest {}) {
                Ok(activity) => clients.add(&name(member), activity),
                Err(fault) => {
                    clients.problems.push(format!("{} does not list its clients: {}", name(member), fault.reason()))
                }
            }
        }

        clients.rows.sort_by(|a, b| b.work.total_cmp(&a.work));
        clients.rows.truncate(MAX_ROWS);
        clients
    }

    fn add(&mut self, member: &str, ActivityResponse { seconds, clients, .. }: ActivityResponse) {
        let rate = |amount: f64| if seconds > 0.0 { amount / seconds } else { 0.0 };
        self.rows.extend(clients.into_iter().map(|load| ClientRow {
            member: member.to_owned(),
            address: load.address,
            user: load.user,
            protocol: load.protocol,
            work: rate(load.work_seconds),
            reads: rate(load.reads as f64),
            writes: rate(load.writes as f64),
            received: rate(load.received_bytes as f64),
            sent: rate(load.sent_bytes as f64),
            watchers: load.watchers,
        }));
    }
}

pub(super) fn table(rows: &[ClientRow]) -> String {
    let titles = ["CLIENT", "USER", "PROTOCOL", "MEMBER", "WORK", "READS/s", "WRITES/s", "IN/s", "OUT/s", "WATCHERS"];
    let line = |row: &ClientRow| {
        vec![
            row.address.clone(),
            row.user.clone(),
            row.protocol.clone(),
            row.member.clone(),
            format!("{:.1}%", row.work * 100.0),
            format!("{:.1}", row.reads),
            format!("{:.1}", row.writes),
            humanize(row.received as u64),
            humanize(row.sent as u64),
            row.watchers.to_string(),
        ]
    };
    draw(&titles, &rows.iter().map(line).collect::<Vec<_>>())
}
