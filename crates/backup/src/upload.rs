//! Streams an upload to one object, which appears only when complete.

use std::sync::Arc;

use bytes::Bytes;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt, PutPayload};
use tokio::task::JoinSet;

use super::{
    BackupError,
    location::{FOLLOW_UP_TIMEOUT, Location},
    name::{Name, Part},
    part_buffer::PartBuffer,
    store_error::{self, Operation},
};

/// Minimum part size. Stores require at least 5 MiB.
const MIN_PART_BYTES: u64 = 8 << 20;
/// The S3 and GCS limit on parts per object.
const MAX_PARTS: u64 = 10_000;
/// Target part count for the estimated size. Tolerates a fourfold underestimate while keeping buffered parts small.
const PLANNED_PARTS: u64 = MAX_PARTS / 4;
/// Maximum part size. S3 allows 5 GiB, but that would exhaust memory.
const MAX_PART_BYTES: u64 = 512 << 20;
/// Maximum parts in flight while the next is buffered.
const MAX_IN_FLIGHT: usize = 2;

/// An upload in progress. Holds the current part and those in flight in memory.
pub(super) struct Upload {
    location: Location,
    name: Name,
    buffer: PartBuffer,
    /// Set once the first part is full. Smaller objects use a single request.
    parts: Option<Parts>,
    parts_sent: u64,
}

struct Parts {
    upload: Box<dyn MultipartUpload>,
    tasks: JoinSet<object_store::Result<()>>,
}

/// Returns the size of all parts but the last. Some stores require equal sizes.
pub(super) fn part_bytes_for(estimate: u64) -> u64 {
    estimate.div_ceil(PLANNED_PARTS).next_multiple_of(1 << 20).clamp(MIN_PART_BYTES, MAX_PART_BYTES)
}

impl Upload {
    pub(super) fn new(location: Location, name: Name, part_bytes: u64) -> Self {
        let part_bytes = usize::try_from(part_bytes).expect("below the largest part");
        Self { location, name, buffer: PartBuffer::new(part_bytes), parts: None, parts_sent: 0 }
    }

    /// Appends bytes, waiting if too many parts are in flight.
    pub(super) async fn write(&mut self, mut bytes: Bytes) -> Result<(), BackupError> {
        while !bytes.is_empty() {
            self.buffer
                .fill_from(&mut bytes)
                .map_err(|error| BackupError::new(format!("no memory for the upload: {error}")))?;
            if self.buffer.is_full() {
                self.send_part().await?;
            }
        }
        Ok(())
    }

    /// Uploads the buffer as the next part. All but the first are sent in the background.
    async fn send_part(&mut self) -> Result<(), BackupError> {
        let location = self.location.clone();
        let failed = |error: object_store::Error| location.failed(Operation::Writing, &error);
        let Some(parts) = &mut self.parts else { return self.send_first_part().await.map_err(failed) };

        if self.parts_sent == MAX_PARTS {
            let text = format!("the snapshot is longer than {MAX_PARTS} parts of {} bytes", self.buffer.capacity());
            return Err(BackupError::new(text)
                .hint("The snapshot is much larger than the member's estimate. Retry the backup."));
        }
        while parts.tasks.len() >= MAX_IN_FLIGHT {
            parts.join_next().await.map_err(failed)?;
        }
        let part = PutPayload::from(self.buffer.take());
        parts.tasks.spawn(parts.upload.put_part(part));
        self.parts_sent += 1;
        Ok(())
    }

    /// Waits for the response, so that the upload can start again if the store rejects checksums.
    async fn send_first_part(&mut self) -> object_store::Result<()> {
        let part = PutPayload::from(self.buffer.take());
        let Err(error) = self.start_parts(self.location.store(), part.clone()).await else { return Ok(()) };
        let Some(store) = self.location.fallback_store(&error) else { return Err(error) };

        self.abort_parts().await;
        self.start_parts(Arc::clone(&store), part)
            .await
            .map_err(|second| store_error::after_fallback(error, second))?;
        self.location.set_store(store);
        Ok(())
    }

    async fn start_parts(&mut self, store: Arc<dyn ObjectStore>, first: PutPayload) -> object_store::Result<()> {
        let path = self.location.path(&self.name.object(Part::Snapshot));
        let upload = store.put_multipart(&path).await?;
        self.parts_sent = 1;
        self.parts.insert(Parts { upload, tasks: JoinSet::new() }).upload.put_part(first).await
    }

    /// Completes the upload.
    pub(super) async fn finish(mut self) -> Result<(), BackupError> {
        if self.parts.is_none() {
            let payload = PutPayload::from(self.buffer.take());
            return self.location.create(&self.name.object(Part::Snapshot), payload).await;
        }
        let done = self.complete_parts().await;
        if done.is_err() {
            self.abort().await;
        }
        done
    }

    async fn complete_parts(&mut self) -> Result<(), BackupError> {
        if !self.buffer.is_empty() {
            self.send_part().await?;
        }
        let failed = |error: object_store::Error| self.location.failed(Operation::Writing, &error);
        let Some(parts) = &mut self.parts else { return Ok(()) };
        while !parts.tasks.is_empty() {
            parts.join_next().await.map_err(failed)?;
        }

        let Err(error) = parts.upload.complete().await else { return Ok(()) };
        // If only the response was lost, the retry fails because the upload has ended. The caller checks the size.
        let stored = self.location.find_after_error(&self.name.object(Part::Snapshot)).await;
        if stored.is_some() { Ok(()) } else { Err(failed(error)) }
    }

    /// Aborts the upload. If the store does not respond, its lifecycle rules must remove the parts.
    pub(super) async fn abort(mut self) {
        self.abort_parts().await;
    }

    async fn abort_parts(&mut self) {
        if let Some(mut parts) = self.parts.take() {
            parts.tasks.shutdown().await;
            let _ = tokio::time::timeout(FOLLOW_UP_TIMEOUT, parts.upload.abort()).await;
        }
    }
}

impl Parts {
    /// Waits until one of the parts in flight has been uploaded.
    async fn join_next(&mut self) -> object_store::Result<()> {
        match self.tasks.join_next().await {
            Some(Ok(done)) => done,
            Some(Err(error)) => Err(error.into()),
            None => Ok(()),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn part_size_fits_the_estimated_upload() {
        for (estimate, part) in [(0, 8), (20_000 << 20, 8), (80 << 30, 33), (1 << 60, 512)] {
            assert_eq!(part_bytes_for(estimate), part << 20, "{estimate}");
        }
        for estimate in [1 << 30, 100 << 30, 1_000 << 30_u64] {
            assert!(part_bytes_for(estimate) * MAX_PARTS >= 4 * estimate, "{estimate}");
        }
    }
}
