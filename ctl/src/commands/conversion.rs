//! `conversion`: checks, undoes or cleans up after the conversion of an etcd member's directory.

use conclave_net::{dial, url::Endpoint};
use conclave_offline::{
    conversion::{ConversionError, DryRun, DryRunReport, EtcdPaths},
    restore::Stage,
};
use conclave_state::members::Member;
use futures::future::join_all;

use crate::{
    cli::{Conversion, EtcdDirs, Globals},
    failure::{Failure, code},
    older_etcd,
    print::{Format, Progress, emit, humanize},
};

pub(super) async fn run(globals: &Globals, command: Conversion) -> Result<(), Failure> {
    match command {
        Conversion::Check { dirs, snapshot, scratch_dir, v2_deprecation } => {
            let dry_run = DryRun { paths: paths(dirs), snapshot, scratch_dir, drop_v2_keys: v2_deprecation.is_some() };
            check(&dry_run, Format::parse(&globals.write_out)?).await
        }
        // `abandon` undoes an unfinished conversion. It is a rollback that may never discard a write.
        Conversion::Abandon { dirs } => {
            let discard_writes = false;
            return_to_etcd(dirs, discard_writes)
        }
        Conversion::Rollback { dirs, discard_writes } => return_to_etcd(dirs, discard_writes),
        Conversion::Cleanup { dirs, discard_writes } => {
            paths(dirs).delete_etcd_files(discard_writes).map_err(|error| failure(&error))?;
            emit(b"Deleted etcd's files. etcd still cannot start in this directory.\n")
        }
    }
}

fn paths(EtcdDirs { data_dir, wal_dir }: EtcdDirs) -> EtcdPaths {
    EtcdPaths { data_dir, wal_dir }
}

fn failure(error: &ConversionError) -> Failure {
    Failure::new(code::ERROR, error.to_string())
}

fn return_to_etcd(dirs: EtcdDirs, discard_writes: bool) -> Result<(), Failure> {
    let discarded = paths(dirs).return_to_etcd(discard_writes).map_err(|error| failure(&error))?;
    emit(format!("Discarded {discarded}. etcd can start in this directory.\n").as_bytes())
}

async fn check(dry_run: &DryRun, format: Format) -> Result<(), Failure> {
    let render = match format {
        Format::Simple => as_text,
        Format::Json => as_json,
        other => return Err(other.not_supported()),
    };

    let mut progress = Progress::new();
    let report = dry_run.run(&mut |stage, bytes| {
        let verb = if stage == Stage::Checking { "checked" } else { "converted" };
        progress.report(|| format!("{verb} {}", humanize(bytes)));
    });
    progress.end();
    let mut report = report.map_err(|error| match error {
        ConversionError::EtcdRunning(_) => failure(&error).hint(format!(
            "Run `conclavectl snapshot save check.db` against this member, and then `conclavectl conversion check {} \
             --snapshot=check.db`.",
            dry_run.paths.flags()
        )),
        // The error's own text tells the user to run `conversion abandon`. A dry run leaves no conversion to abandon,
        // so report only the cause.
        ConversionError::Ambiguous { source, .. } => Failure::new(code::ERROR, source.to_string())
            .hint("Write any key to etcd, and stop it cleanly before the conversion."),
        _ => failure(&error),
    })?;

    if report.is_etcd_running && report.members.len() > 1 {
        let dialled = join_all(report.members.iter().map(dial_peer)).await;
        report.blockers.extend(dialled.into_iter().filter_map(Result::err));
    }

    emit(render(&report).as_bytes())?;
    if report.blockers.is_empty() { Ok(()) } else { Err(Failure::silent(code::ERROR)) }
}

/// etcd also works with a member that only dials the others, so a closed peer port may have gone unnoticed.
async fn dial_peer(member: &Member) -> Result<(), ConversionError> {
    let mut attempts = Vec::new();
    for text in &member.peer_urls {
        let connected = match Endpoint::parse(text) {
            Ok(Endpoint::Network(url)) => dial::connect(None, &url.host, url.port).await.map(drop),
            // A socket's path may be relative to etcd's working directory, which is unknown here.
            Ok(Endpoint::Socket { .. }) => Ok(()),
            Err(error) => Err(std::io::Error::other(error.to_string())),
        };
        let Err(error) = connected else { return Ok(()) };
        attempts.push(format!("{text} ({error})"));
    }
    Err(ConversionError::UnreachablePeer { member: member.id.0, attempts: attempts.join(", ") })
}

fn as_text(report: &DryRunReport) -> String {
    let mut lines = vec![
        format!("Data:     revision {}, {} keys, {} leases", report.revision, report.keys, report.leases),
        format!("Time:     {:.1} s, plus the transfer to the other members", report.duration.as_secs_f64()),
        format!(
            "Space:    {} converted; about {} needed, {} free",
            humanize(report.store_bytes),
            humanize(report.needed_bytes),
            humanize(report.free_bytes)
        ),
    ];
    for member in &report.members {
        let role = if member.learner { "learner" } else { "voter" };
        lines.push(format!("Member:   {:x}, {role}, {}", member.id.0, member.peer_urls.join(",")));
    }
    lines.extend(report.has_alarm.then(|| "Warning:  an alarm is active, and the conversion keeps it".to_owned()));
    if !report.is_etcd_running && report.members.len() > 1 {
        lines.push("Warning:  etcd is stopped, so the peer URLs were not tried".to_owned());
    }
    lines.extend(older_etcd::warnings(report.setup).iter().map(|warning| format!("Warning:  {warning}")));
    lines.push("Skipped:  etcd's flags and certificates, which this command cannot see".to_owned());
    lines.extend(report.blockers.iter().map(|blocker| format!("Blocker:  {blocker}")));
    lines.extend(report.blockers.is_empty().then(|| "Blockers: none".to_owned()));
    lines.join("\n") + "\n"
}

fn as_json(report: &DryRunReport) -> String {
    let mut members = Vec::new();
    for member in &report.members {
        let id = format!("{:x}", member.id.0);
        members.push(serde_json::json!({ "id": id, "learner": member.learner, "peer_urls": member.peer_urls }));
    }
    let json = serde_json::json!({
        "members": members,
        "revision": report.revision,
        "keys": report.keys,
        "leases": report.leases,
        "has_alarm": report.has_alarm,
        "seconds": report.duration.as_secs_f64(),
        "store_bytes": report.store_bytes,
        "needed_bytes": report.needed_bytes,
        "free_bytes": report.free_bytes,
        "client_warnings": older_etcd::warnings(report.setup),
        "blockers": report.blockers.iter().map(ToString::to_string).collect::<Vec<_>>(),
    });
    format!("{json}\n")
}
