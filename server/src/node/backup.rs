//! Streams a backup of the whole state from a low-priority thread, no faster than the client reads it.

use std::{
    io::{self, BufWriter, Write},
    sync::Arc,
    time::Instant,
};

use bytes::Bytes;
use tokio::sync::mpsc;

use super::{
    pace::{LEAST_RATE, Pace, TURN_BYTES, Writes},
    shared::Shared,
    thread::spawn_behind,
};
use crate::{
    engine::View,
    etcd_file::Export,
    snapshot::{Archive, ArchiveMeta, Saving},
    state::Point,
    types::Revision,
};

/// Sent at once, between two rests. The thread that serves clients passes each piece on, and they wait for that (`docs/decisions/background-work.md`).
const PIECE_BYTES: usize = 64 << 10;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackupFormat {
    /// Conclave's snapshot format (`snapshot`).
    Archive,
    /// etcd's snapshot format (`etcd_file`).
    Etcd,
}

impl BackupFormat {
    /// Returns the throttle that applies while clients write.
    ///
    /// A backup is not urgent, and its reader may run on the same machine at normal priority. So it pauses several
    /// times as long as it works. A 1:1 ratio raises write p99 by a factor of 1.8 (`make changes`).
    fn pace(self) -> Pace {
        match self {
            Self::Archive => Pace::new(5.0).at_least(LEAST_RATE / 2, PIECE_BYTES),
            // This format reads the state twice.
            Self::Etcd => Pace::new(3.0).at_least(LEAST_RATE, PIECE_BYTES),
        }
    }
}

/// A stream of the state at one point in time. Dropping it cancels the backup.
pub struct Backup {
    pub revision: Revision,
    /// Chunks, each with the bytes remaining before the digest. For Conclave's format this is an estimate.
    pub pieces: mpsc::Receiver<(Bytes, u64)>,
}

impl Backup {
    /// Starts a backup of a store of about `estimate` bytes. Returns `None` if too many are running.
    pub(super) fn begin(shared: &Arc<Shared>, format: BackupFormat, estimate: u64) -> Option<Self> {
        let (view, point, pin) = shared.archives.backup(&shared.published)?;
        let (to, pieces) = mpsc::channel(1);
        let (shared, revision) = (Arc::clone(shared), point.revision);
        let (pace, writes) = (format.pace(), Writes::behind(point.index));
        let outlet = Outlet { to, left: estimate, pace, writes, shared };
        let work = move || {
            let _pin = pin;
            match format {
                BackupFormat::Archive => outlet.archive(view, point),
                BackupFormat::Etcd => outlet.etcd(view, point),
            }
        };
        spawn_behind("backup", work).ok().map(|_| Self { revision, pieces })
    }
}

/// The sending side of a backup. Writes fail once the reader is gone.
struct Outlet {
    to: mpsc::Sender<(Bytes, u64)>,
    left: u64,
    pace: Pace,
    writes: Writes,
    shared: Arc<Shared>,
}

impl Outlet {
    fn archive(mut self, view: View, Point { index, term, revision, compacted, conf_state }: Point) -> io::Result<()> {
        let meta = ArchiveMeta { cluster: self.shared.identity.cluster, index, term, revision, conf_state };
        let (mut archive, mut saving) = (Archive::new(view, meta, compacted), Saving::new());
        for number in 0.. {
            let Some(chunk) = archive.chunk_with(number, &mut |bytes| self.pace.passed(bytes)) else { break };
            self.left = self.left.max(chunk.bytes.len() as u64 + 1);
            for piece in chunk.bytes.chunks(PIECE_BYTES) {
                for turn in piece.chunks(TURN_BYTES) {
                    saving.pass(turn);
                    self.pace.passed(turn.len());
                }
                self.send(chunk.bytes.slice_ref(piece))?;
            }
        }
        self.left = 0;
        self.send(saving.end().into())
    }

    fn etcd(mut self, view: View, point: Point) -> io::Result<()> {
        let mut read = 0;
        let export = Export::measure(view, point, &mut |bytes| {
            self.pace.passed(bytes);
            read += bytes;
            if read >= PIECE_BYTES {
                read = 0;
                self.rest();
            }
        });
        export.write(&mut BufWriter::with_capacity(PIECE_BYTES, Self { left: export.bytes(), ..self }))
    }

    fn send(&mut self, piece: Bytes) -> io::Result<()> {
        self.left = self.left.saturating_sub(piece.len() as u64);
        self.to.blocking_send((piece, self.left)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        self.rest();
        Ok(())
    }

    /// Pauses if clients are writing. Skips the pause once the reader is gone, to free the backup slot sooner.
    fn rest(&mut self) {
        self.pace.rest(self.writes.have_ceased(self.shared.applied(), Instant::now()) || self.to.is_closed());
    }
}

impl Write for Outlet {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let piece = &bytes[..bytes.len().min(PIECE_BYTES)];
        self.send(Bytes::copy_from_slice(piece)).map(|()| piece.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
