//! Lists the keys of one fixed state: the cluster at a revision, or a restored backup or snapshot file.

use std::{
    ops::ControlFlow,
    path::{Path, PathBuf},
    rc::Rc,
    vec,
};

use bytes::Bytes;
use conclave_client::{Code, Error};
use conclave_node::datadir::DataDir;
use conclave_state::{
    mvcc::{self, KeyRange, Position, Query},
    state::Point,
};
use conclave_storage::{
    engine::{Engine, EngineOptions},
    types::Revision,
};
use conclave_wire::mvccpb::KeyValue;

use super::{Commands, Job, PREVIEW_FIRST, Scope, backups, origin, spool};
use crate::{
    arguments::bytes,
    cli::{RestoreTarget, Revert},
    client::{Client, Fault, within_rate_quota},
    commands::{backup::Scratch, diff::Keys},
    failure::{Failure, code},
    pages::{MAX_PAGE_KEYS, PAGE_BYTES, Pages},
    server_error::ServerError,
};

/// Keys are read in order, so a larger cache would not help.
const CACHE_BYTES: usize = 8 << 20;

/// Whether the target comes from a backup or a snapshot file.
pub(super) fn is_stored(args: &Revert) -> bool {
    !args.from.from.is_empty() || args.point.snapshot.is_some()
}

/// Returns the snapshot file on this machine that the arguments name.
fn local_file(args: &Revert) -> Option<PathBuf> {
    match args.from.from.as_str() {
        "" => args.point.snapshot.as_ref().map(PathBuf::from),
        from => Some(PathBuf::from(from.strip_prefix("file://").unwrap_or(from))).filter(|path| path.is_file()),
    }
}

/// Checks that the arguments name exactly one target.
pub(super) fn check_source(args: &Revert, commands: &Commands) -> Result<(), Failure> {
    if args.resume.is_some() {
        return if args.yes {
            Ok(())
        } else {
            Err(Failure::bad_args("--resume needs --yes, because it has no preview"))
        };
    }

    let RestoreTarget { cluster_id, to_index, to_end, to_revision, to_time, .. } = &args.point;
    let has_point = to_index.is_some() || *to_end || to_revision.is_some() || (to_time.is_some() && is_stored(args));
    let needs_backups = has_point || args.backup.is_some() || cluster_id.is_some();
    if needs_backups && (args.from.from.is_empty() || local_file(args).is_some()) {
        return Err(Failure::bad_args("--backup, --cluster-id and the --to-* flags need a backup location in --from"));
    }
    if args.rev.is_none() && to_time.is_none() && !is_stored(args) {
        let text = "revert needs --undo=REVISION, --rev=REVISION, --to-time=TIME, --from=LOCATION or --snapshot=FILE";
        return Err(Failure::bad_args(text).hint(format!("{} Give the wrong one to --undo.", commands.history_hint())));
    }
    if (args.other_cluster || args.namespace.is_some()) && !is_stored(args) {
        return Err(Failure::bad_args("--other-cluster and --namespace need --from=LOCATION or --snapshot=FILE"));
    }
    if [args.rev, args.began_at].into_iter().flatten().any(|revision| revision < 1) {
        return Err(Failure::bad_args("revisions begin with 1"));
    }
    Ok(())
}

pub(super) enum State {
    Cluster { client: Client, revision: i64 },
    Restored(Rc<Store>),
}

impl State {
    /// Returns the state to return to. A backup or a snapshot file is restored and checked first.
    pub(super) async fn target(job: &Job) -> Result<Self, Failure> {
        let args = &job.args;
        if let Some(revision) = args.rev.filter(|_| !is_stored(args)) {
            return Ok(Self::Cluster { client: job.client.clone(), revision });
        }

        let scratch = create_scratch()?;
        let (provenance, earlier_backup) = match local_file(args) {
            Some(file) => (scratch.restore_file(file).await?, None),
            None => backups::restore(job, &scratch).await?,
        };
        let namespace = args.namespace.clone().map(bytes).unwrap_or_default();
        let store = Store::open(scratch, args.rev.or(args.point.to_revision), namespace, earlier_backup.as_deref())?;

        let revision = store.revision.0;
        let target = Self::Restored(Rc::new(store));
        origin::check(job, &target, &provenance, revision).await?;
        eprintln!("Using the stored state of revision {revision}.");
        Ok(target)
    }

    /// Returns this state's revision if `args` mean "the newest", which the next backup or increment would change.
    pub(super) fn revision_to_pin(&self, args: &Revert) -> Option<i64> {
        let Self::Restored(store) = self else { return None };
        let RestoreTarget { snapshot, to_index, to_end, to_revision, to_time, .. } = &args.point;
        let has_point = args.rev.is_some() || to_index.is_some() || to_revision.is_some() || to_time.is_some();
        let is_one_file = snapshot.is_some() || local_file(args).is_some() || args.backup.is_some();
        (!has_point && !to_end && !is_one_file).then_some(store.revision.0)
    }

    pub(super) fn list(&self, scope: &Scope) -> Listing {
        match self {
            Self::Cluster { client, revision } => {
                let keys_only = false;
                Listing::Cluster(Box::new(Pages::new(client.clone(), scope.range(), *revision, keys_only)))
            }
            Self::Restored(store) => {
                let (key, end) = scope.renamed([&store.namespace[..], scope.name()].concat().into()).range();
                let unread = Some(KeyRange::parse(&key, &end));
                Listing::Restored { store: Rc::clone(store), unread, page: Vec::new().into_iter() }
            }
        }
    }
}

fn create_scratch() -> Result<Scratch, Failure> {
    spool::directories().iter().find_map(|directory| Scratch::create(directory).ok()).ok_or_else(|| {
        Failure::new(code::ERROR, "no directory is writable, so the stored state cannot be restored")
            .hint("Set TMPDIR to a directory with space for all its data.")
    })
}

/// The store of a restored member.
pub(super) struct Store {
    engine: Engine,
    position: Position,
    /// The revision to read.
    revision: Revision,
    /// The start of the stored keys that the connection sees. It sees them without this.
    namespace: Bytes,
    /// Declared last, so that the engine is closed before its files are removed.
    _scratch: Scratch,
}

impl Store {
    fn open(
        scratch: Scratch,
        revision: Option<i64>,
        namespace: Bytes,
        earlier_backup: Option<&str>,
    ) -> Result<Self, Failure> {
        let (engine, point) = open_engine(&scratch.data_dir())
            .map_err(|error| Failure::new(code::ERROR, format!("cannot read the restored state: {error}")))?;
        let revision = revision.map_or(point.revision, Revision);
        if !(point.compacted..=point.revision).contains(&revision) {
            let oldest = point.compacted.max(Revision::FIRST);
            let text = format!("the snapshot holds the revisions {oldest} to {}, but not {revision}", point.revision);
            let hint = match earlier_backup {
                Some(name) => {
                    format!("To use the last backup before it, give `--backup={name}` instead of a revision.")
                }
                None => "Give no revision to use its latest state.".to_owned(),
            };
            return Err(Failure::new(code::ERROR, text).hint(format!("{hint} {PREVIEW_FIRST}")));
        }
        let position = Position { revision: point.revision, compacted: point.compacted };
        Ok(Self { engine, position, revision, namespace, _scratch: scratch })
    }

    /// Returns the first keys of `range`, and the part of it that remains.
    fn read_page(&self, range: &KeyRange) -> Result<(Vec<KeyValue>, Option<KeyRange>), Failure> {
        let query = Query { revision: self.revision, limit: MAX_PAGE_KEYS, ..Query::all(range.clone()) };
        let mut page = Vec::new();
        let mut bytes = 0;
        let next_key = mvcc::read_chunk_while(&self.engine.view(), self.position, &query, &mut |stored| {
            if bytes >= PAGE_BYTES {
                return ControlFlow::Break(());
            }
            bytes += stored.key.len() + stored.value.len();
            page.push(KeyValue {
                key: Bytes::copy_from_slice(&stored.key[self.namespace.len()..]),
                value: Bytes::copy_from_slice(stored.value),
                create_revision: stored.create.0,
                mod_revision: stored.modified.0,
                version: stored.version,
                lease: stored.lease.0,
            });
            ControlFlow::Continue(())
        });
        let next_key = next_key.map_err(|error| Failure::new(code::ERROR, error.to_string()))?;
        Ok((page, next_key.map(|key| range.at_or_above(key))))
    }
}

fn open_engine(data_dir: &Path) -> Result<(Engine, Point), Box<dyn std::error::Error>> {
    let options =
        EngineOptions { block_cache_bytes: CACHE_BYTES, memtable_bytes: CACHE_BYTES / 2, ..Default::default() };
    let engine = conclave_disk::open_read_only(&DataDir::open_read_only(data_dir)?.kv_dir(), &options, data_dir)?;
    let point = Point::of_view(&engine.view()).ok_or("it is incomplete")?;
    Ok((engine, point))
}

pub(super) enum Listing {
    Cluster(Box<Pages>),
    Restored { store: Rc<Store>, unread: Option<KeyRange>, page: vec::IntoIter<KeyValue> },
}

impl Keys for Listing {
    async fn next(&mut self) -> Result<Option<KeyValue>, Failure> {
        match self {
            Self::Cluster(pages) => {
                let read = async || match pages.next().await {
                    Err(failure) if failure.is_rate_error() => {
                        Err(Error::Refused { code: Code::ResourceExhausted, text: failure.text().to_owned() })
                    }
                    outcome => Ok(outcome),
                };
                within_rate_quota(read).await.map_err(Fault::from)?
            }
            Self::Restored { store, unread, page } => {
                if page.as_slice().is_empty()
                    && let Some(range) = unread.take()
                {
                    let (keys, remaining) = store.read_page(&range)?;
                    *page = keys.into_iter();
                    *unread = remaining;
                }
                Ok(page.next())
            }
        }
    }
}
