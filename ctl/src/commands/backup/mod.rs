//! `backup`: checks the arguments and opens the location for each subcommand. Storage is in [`conclave_backup`].

mod create;
mod fetch;
mod list;
mod prune;
mod report;
mod restore;
mod resume;
mod run;
mod scratch;
mod ship;
mod verify;

use std::{fs::File, io::Write, path::Path};

use conclave_backup::{Access, Inventory, Keys, Location, Rules};

pub(super) use self::{
    create::lineage_in,
    scratch::{Provenance, Scratch},
};
use self::{
    create::{Stop, create},
    fetch::{choose_backup, fetch},
    prune::prune,
    verify::verify,
};
use crate::{
    cli::{self, Backup, Globals},
    failure::Failure,
    invocation::Invocation,
    print::{Format, emit, quote},
};

pub(super) async fn run(globals: &Globals, command: Backup) -> Result<(), Failure> {
    match command {
        Backup::Create { args, to, snapshot_args, manifest } => {
            require_no_args("create", &args)?;
            let location = open_location("create", "--to", &to.to, &to.store)?;
            let invocation = Invocation::new(globals)?;
            // Create the file first, so that a bad path cannot fail a backup that is already stored.
            let manifest_file = if manifest.is_empty() { None } else { Some(File::create(&manifest)?) };
            let created = create(&invocation, &location, &snapshot_args, /* chain */ None, &mut Stop::new()?).await?;
            if let Some(mut manifest_file) = manifest_file {
                manifest_file.write_all(&created.manifest.encode())?;
            }
            emit(created.text(&location).as_bytes())
        }
        Backup::Run { args, to, snapshot_args, schedule, keep } => {
            require_no_args("run", &args)?;
            let rules = rules(&keep)?;
            let location = open_location("run", "--to", &to.to, &to.store)?;
            run::run(&Invocation::new(globals)?, &location, &snapshot_args, &schedule, rules).await
        }
        Backup::List { args, from } => {
            require_no_args("list", &args)?;
            let format = Format::parse(&globals.write_out)?;
            let location = open_location("list", "--from", &from.from, &from.store)?;
            list::run(format, &Inventory::read(&location).await?)
        }
        Backup::Verify { args, from, all, test_restore_dir } => {
            let location = open_location("verify", "--from", &from.from, &from.store)?;
            verify(&location, &args, all, test_restore_dir.as_deref()).await
        }
        Backup::Fetch { args, from, allow_incomplete } => {
            let location = open_location("fetch", "--from", &from.from, &from.store)?;
            let (name, file) = match args.as_slice() {
                [file] => (None, file),
                [name, file] => (Some(name.as_str()), file),
                _ => return Err(Failure::bad_args("backup fetch expects [name] and <filename>")),
            };
            let manifest = choose_backup(&location, name, allow_incomplete).await?;
            fetch(&location, &manifest, Path::new(file)).await?;
            emit(format!("{} saved at {file}\n", manifest.name).as_bytes())
        }
        Backup::Restore { args, from, member, moment, once, or_earlier, report } => {
            let name = match args.as_slice() {
                [] => None,
                [name] => Some(name.as_str()),
                _ => return Err(Failure::bad_args("backup restore expects at most one name")),
            };
            let location = open_location("restore", "--from", &from.from, &from.store)?;
            let request = restore::Request { name, target: &moment, once, or_earlier, report: report.as_deref() };
            restore::run(globals, &location, &member, request).await
        }
        Backup::Prune { args, from, keep, cluster_id, all_clusters, dry_run, verify } => {
            require_no_args("prune", &args)?;
            let rules = rules(&keep)?.ok_or_else(|| {
                Failure::bad_args("backup prune expects --keep-last, --keep-days or both")
                    .hint("Backups that neither rule keeps are deleted. Preview the result with --dry-run.")
            })?;
            let location = open_location("prune", "--from", &from.from, &from.store)?;
            prune(&location, rules, cluster_id, all_clusters, dry_run, verify).await
        }
    }
}

fn require_no_args(command: &str, args: &[String]) -> Result<(), Failure> {
    match args.first() {
        None => Ok(()),
        Some(word) => {
            Err(Failure::bad_args(format!("backup {command} takes no argument, and got {}", quote(word.as_bytes()))))
        }
    }
}

/// Returns `None` if no retention rule was given.
fn rules(keep: &cli::Keep) -> Result<Option<Rules>, Failure> {
    let bad = |flag: &str| Failure::bad_args(format!("{flag} is negative or too large"));
    let last = usize::try_from(keep.keep_last).map_err(|_| bad("--keep-last"))?;
    let days = u32::try_from(keep.keep_days).map_err(|_| bad("--keep-days"))?;
    Ok((last > 0 || days > 0).then_some(Rules { last, days }))
}

pub(super) fn open_location(command: &str, flag: &str, url: &str, store: &cli::Store) -> Result<Location, Failure> {
    if url.is_empty() {
        return Err(Failure::bad_args(format!("backup {command} expects {flag}"))
            .hint("Use file:///directory, s3://bucket/prefix, gs://bucket/prefix or az://container/prefix."));
    }
    let access = Access {
        endpoint: store.store_endpoint.clone(),
        cacert: store.store_cacert.clone(),
        skip_tls_verify: store.store_insecure_skip_tls_verify,
    };
    let mut location = Location::open(url, &access)?;
    location.keys = store.encryption_key_file.as_deref().map(Keys::read).transpose()?.unwrap_or_default();
    if location.is_dir() {
        // Keep backups private: they contain every key and value.
        rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o077));
    }
    Ok(location)
}
