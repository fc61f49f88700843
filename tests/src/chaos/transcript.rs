//! Saves a round's history as text. Real members never repeat a round exactly, so its seed cannot bring the history back.

use std::{
    fmt::Debug,
    fs::File,
    io::{self, BufWriter, Write},
    path::Path,
    time::Instant,
};

use chrono::Utc;

/// The file `history.log` in a round's directory.
pub(super) struct Transcript(BufWriter<File>);

impl Transcript {
    /// The operations' times count from `zero`. The first line relates that to the times in the other logs.
    pub(super) fn create(dir: &Path, zero: Instant) -> io::Result<Self> {
        let mut file = BufWriter::new(File::create(dir.join("history.log"))?);
        writeln!(file, "times count from {:?}", Utc::now() - zero.elapsed())?;
        Ok(Self(file))
    }

    /// Writes one line for each operation or event that `source` has recorded.
    pub(super) fn add(&mut self, source: &str, records: &[impl Debug]) -> io::Result<()> {
        for record in records {
            writeln!(self.0, "{source}: {record:?}")?;
        }
        self.0.flush()
    }
}
