//! Tells request handlers which leases the apply stage has removed, so that they need not poll the store.

use std::time::Duration;

use conclave_storage::types::LeaseId;
use tokio::sync::broadcast::{self, error::RecvError};

/// A subscriber that falls further behind gets [`Revoked::Unknown`].
const CAPACITY: usize = 4_096;
/// Revocations are gathered for this long, which limits how often they wake a subscriber.
const GATHERING_TIME: Duration = Duration::from_millis(200);

/// The leases that were revoked or have expired. The published view already reflects that.
#[derive(Debug, PartialEq, Eq)]
pub enum Revoked {
    Leases(Vec<LeaseId>),
    /// Any lease may be gone, because a snapshot replaced the store or too many were revoked at once.
    Unknown,
}

#[derive(Clone, Copy)]
pub(crate) enum Notice {
    Revoked(LeaseId),
    SnapshotInstalled,
}

pub(crate) struct RevocationFeed(broadcast::Sender<Notice>);

impl RevocationFeed {
    pub(crate) fn new() -> Self {
        Self(broadcast::Sender::new(CAPACITY))
    }

    pub(crate) fn publish(&self, notice: Notice) {
        // This fails only if there is no subscriber.
        let _ = self.0.send(notice);
    }

    pub(crate) fn subscribe(&self) -> Revocations {
        Revocations(self.0.subscribe())
    }
}

/// A subscription to the revocations that this member applies.
pub struct Revocations(broadcast::Receiver<Notice>);

impl Revocations {
    /// Waits for more revocations, or returns `None` once the member is gone. Cancelling it can lose some.
    pub async fn gather(&mut self) -> Option<Revoked> {
        let first = self.0.recv().await;
        if matches!(first, Err(RecvError::Closed)) {
            return None;
        }
        tokio::time::sleep(GATHERING_TIME).await;

        let later = (0..self.0.len()).map(|_| self.0.try_recv().ok());
        let leases = std::iter::once(first.ok()).chain(later).map(|notice| match notice {
            Some(Notice::Revoked(id)) => Some(id),
            Some(Notice::SnapshotInstalled) | None => None,
        });
        let Some(leases) = leases.collect() else {
            // The caller is about to check every lease, which covers the remaining notices too.
            self.0 = self.0.resubscribe();
            return Some(Revoked::Unknown);
        };
        Some(Revoked::Leases(leases))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_subscriber_learns_of_each_gap_and_continues_after_it() {
        let feed = RevocationFeed::new();
        let mut revocations = feed.subscribe();
        let one = Notice::Revoked(LeaseId(1));
        let two = Notice::Revoked(LeaseId(2));
        for (notices, expected) in [
            (vec![one; CAPACITY + 1], Revoked::Unknown),
            (vec![one, two], Revoked::Leases(vec![LeaseId(1), LeaseId(2)])),
            (vec![one, Notice::SnapshotInstalled, one], Revoked::Unknown),
            (vec![two], Revoked::Leases(vec![LeaseId(2)])),
        ] {
            for notice in notices {
                feed.publish(notice);
            }
            assert_eq!(revocations.gather().await, Some(expected));
        }

        drop(feed);
        assert_eq!(revocations.gather().await, None);
    }
}
