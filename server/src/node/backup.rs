//! The whole state for somebody outside: made by a thread that gives way to clients, no faster than it is taken.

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
    /// A saved archive (`snapshot`).
    Archive,
    /// etcd's file (`etcd_file`).
    Etcd,
}

impl BackupFormat {
    /// Nobody waits for a backup, and who reads it may be a program on the same machine, which gives way to nobody. So while clients
    /// write it rests so many times as long as it works; with once as long their p99 was 1.8 times the quiet one (`make changes`).
    fn pace(self) -> Pace {
        match self {
            Self::Archive => Pace::new(5.0).at_least(LEAST_RATE / 2, PIECE_BYTES),
            // The state is read twice for it.
            Self::Etcd => Pace::new(3.0).at_least(LEAST_RATE, PIECE_BYTES),
        }
    }
}

/// The state as it was published at one moment. Dropping it ends the work.
pub struct Backup {
    pub revision: Revision,
    /// Each with how many bytes are left in front of the digest; of an archive that is an estimate.
    pub pieces: mpsc::Receiver<(Bytes, u64)>,
}

impl Backup {
    /// `estimate`: bytes of the store. None: too many are being read.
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

/// Fails when the reader is gone.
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

    /// Not when the reader is gone: this holds the place of another backup until it ends.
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
