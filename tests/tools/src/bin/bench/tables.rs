//! Formats the JSON result of each benchmark as Markdown tables.

use anyhow::{Result, bail};
use serde_json::Value;

use super::{middle, report};

/// A header and the path of its field. If the row has `rounds` with that field, the cell summarizes them.
type Column = (&'static str, &'static str);

const APISERVER: &[Column] = &[
    ("Kubernetes", "kubernetes"),
    ("Store", "store"),
    ("Duration, s", "seconds"),
    ("Write p50, ms", "p50_ms"),
    ("Write p99, ms", "p99_ms"),
    ("CPU of all members, s", "cpu_s"),
    ("Peak memory of a member, MB", "memory_mb"),
];
const AVAILABILITY: &[Column] =
    &[("Event", "event"), ("Measure", "measure"), ("Result", "measured"), ("Goal, at most", "most")];
const SIZE: &[Column] = &[
    ("Values, GiB", "gib"),
    ("Disk, GiB", "disk_gib"),
    ("Peak memory, MB", "memory_mb"),
    ("Restart, s", "restart_s"),
    ("Get, ms", "get_ms"),
    ("List of 500, ms", "list_ms"),
    ("Compaction, CPU s", "reclaim_cpu_s"),
    ("Freed, MB", "reclaimed_mb"),
    ("Backup, s/GiB", "backup_s"),
    ("Add a member, s/GiB", "add_member_s"),
    ("Fill, s/GiB", "fill_s"),
];
const TRANSFERS: &[Column] = &[
    ("Leadership transfers", "moves"),
    ("Write gap p50, ms", "gap_p50_ms"),
    ("Write gap p99, ms", "gap_p99_ms"),
    ("Call p50, ms", "answer_p50_ms"),
];
const MAINTENANCE: &[Column] = &[
    ("Operation", "case"),
    ("Puts/s", "rate"),
    ("Baseline p99, ms", "quiet_p99_ms"),
    ("p99 during, ms", "busy_p99_ms"),
    ("Ratio", "ratio"),
    ("Duration, s", "took_s"),
];
const LEASES: &[Column] = &[
    ("Duration, s", "all_gone_s"),
    ("Baseline p99, ms", "quiet_p99_ms"),
    ("p99 just before, ms", "before_p99_ms"),
    ("p99 during, ms", "meanwhile_p99_ms"),
    ("Ratio", "ratio"),
    ("Failed puts", "failed"),
];
const LOCK_CYCLES: &[Column] = &[
    ("Clients", "contenders"),
    ("Conclave, cycles/s", "conclave_per_s"),
    ("etcd, cycles/s", "etcd_per_s"),
    ("Ratio", "ratio"),
];
const LOCK_WAITERS: &[Column] = &[("Waiters", "waiters"), ("Server CPU per handoff, µs", "cpu_us_per_hand_over")];
const LOCK_GOALS: &[Column] = &[("Measure", "measure"), ("Result", "value"), ("Goal, at most", "at_most")];
const LOCK_FAILOVER: &[Column] =
    &[("Holders killed", "kills"), ("Failover p50, ms", "failover_p50_ms"), ("Failover p99, ms", "failover_p99_ms")];
const QUEUES: &[Column] = &[
    ("Batches of 64: jobs", "batched/jobs"),
    ("Batches of 64: workers killed", "batched/kills"),
    ("Batches of 64: jobs repeated", "batched/run_again"),
    ("Batches of 64: jobs/s", "batched/per_s"),
    ("Batches of 64: server CPU per job, µs", "batched/cpu_us"),
    ("Single jobs: jobs/s", "single/per_s"),
    ("Single jobs: server CPU per job, µs", "single/cpu_us"),
    ("Idle server CPU, ms/s", "idle/without"),
    ("Idle server CPU with 100 waiting workers, ms/s", "idle/with"),
    ("Topic records appended per second, 16 partitions", "topic/appended_per_s"),
    ("Topic records committed per second, one consumer", "topic/consumed_per_s"),
    ("Median time to move 32 of 64 shards to a new owner, ms", "shards/join_ms"),
    ("Median time to reassign a killed owner's shards, ms", "shards/death_ms"),
];
const FLOORS: &[Column] = &[("Operation", "name"), ("CPU, µs", "cpu_us"), ("p50, ms", "p50_ms")];

/// Prints the tables of the benchmark `name`.
pub(super) fn print(name: &str, result: &Value) -> Result<()> {
    let of = |field: &str, columns| select(&result[field], columns);
    let tables = match name {
        "apiserver" => of("rows", APISERVER),
        "availability" => of("rows", AVAILABILITY),
        "size" => of("rows", SIZE),
        "catch-up" => of("cases", MAINTENANCE),
        "changes" | "changes-mixed" | "changes-etcd" => of("moves", TRANSFERS) + &of("copies", MAINTENANCE),
        "leases" | "leases-scattered" | "leases-etcd" => select(result, LEASES),
        "locks" => {
            of("cycles", LOCK_CYCLES)
                + &of("lines", LOCK_WAITERS)
                + &select(result, LOCK_FAILOVER)
                + &of("goals", LOCK_GOALS)
        }
        "queues" => {
            let row = |&(label, path): &Column| {
                vec![label.to_owned(), cell(&result["conclave"], path), cell(&result["etcd"], path)]
            };
            table(&["Measure", "Conclave", "etcd"], QUEUES.iter().map(row))
        }
        "profile" => {
            let loads = items(&result["loads"]).iter().filter_map(Value::as_str);
            let headers: Vec<_> = ["CPU µs/op"].into_iter().chain(loads).collect();
            let row = |part: &Value| [&part["name"]].into_iter().chain(items(&part["cpu_us"])).map(text).collect();
            table(&headers, items(&result["parts"]).iter().map(row)) + &of("floors", FLOORS)
        }
        _ => bail!("the benchmark {name} has no tables"),
    };
    println!("{name}\n{tables}");
    Ok(())
}

/// Formats a table, preceded by a blank line. A table without rows is omitted.
pub(super) fn table(headers: &[&str], rows: impl Iterator<Item = Vec<String>>) -> String {
    let rows: Vec<_> = rows.map(|cells| cells.join(" | ")).collect();
    if rows.is_empty() {
        return String::new();
    }
    format!("\n| {} |\n|{}\n| {} |\n", headers.join(" | "), "---|".repeat(headers.len()), rows.join(" |\n| "))
}

fn select(rows: &Value, columns: &[Column]) -> String {
    let headers: Vec<_> = columns.iter().map(|(header, _)| *header).collect();
    table(&headers, items(rows).iter().map(|row| columns.iter().map(|(_, path)| cell(row, path)).collect()))
}

fn items(value: &Value) -> &[Value] {
    match value {
        Value::Null => &[],
        Value::Array(items) => items,
        single => std::slice::from_ref(single),
    }
}

fn cell(row: &Value, path: &str) -> String {
    let mut samples: Vec<_> = items(&row["rounds"]).iter().filter_map(|round| round[path].as_f64()).collect();
    let median = middle(&mut samples);
    match samples[..] {
        [] => text(row.pointer(&format!("/{path}")).unwrap_or(&Value::Null)),
        [min, .., max] if min < max => format!("{} ({}–{})", number(median), number(min), number(max)),
        _ => number(median),
    }
}

fn text(value: &Value) -> String {
    value.as_f64().map_or_else(|| value.as_str().unwrap_or("–").to_owned(), number)
}

fn number(value: f64) -> String {
    if value.fract() == 0.0 { value.to_string() } else { report::digits(value) }
}
