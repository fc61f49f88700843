//! Counts the syncs of one member for each lock and unlock, with and without the early release.

use anyhow::Result;
use conclave_tests::process::{Kind, Options, Server, metric};

use super::{
    Plan,
    load_program::{Language, LoadProgram},
    page::Page,
};

const CYCLES: u32 = 500;
const SYNCS: &str = "etcd_disk_wal_fsync_duration_seconds_count";
/// A column's name, its call, and its limit. The member also syncs now and then for other reasons.
const RELEASES: [(&str, &str, Option<f64>); 2] =
    [("Default", "lock", None), ("Early release", "early-lock", Some(1.1))];

pub(super) fn run(plan: &Plan) -> Result<Page> {
    let mut page = Page::default();
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let cycles = CYCLES / plan.shrink;
    for language in [Language::Go, Language::Python] {
        for (column, call, limit) in RELEASES {
            let mut command = language.command("calls", &[server.url()])?;
            command.arg(format!("--call={call}")).args(matches!(language, Language::Go).then_some("--package"));
            let program = LoadProgram::start(&mut command)?;
            // This is a warm-up.
            program.change(cycles)?;

            for _ in 0..plan.rounds {
                let before = metric(server.client, SYNCS)?;
                program.change(cycles)?;
                let syncs = (metric(server.client, SYNCS)? - before) / f64::from(cycles);
                page.report.column(column).add_limited(&format!("{language:?}: syncs"), syncs, limit);
            }
        }
    }
    Ok(page)
}
