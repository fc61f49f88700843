//! Unique sequence numbers.

use conclave_proto::etcdserverpb::TxnRequest;

use crate::{Client, Counter, Error, store::Layout, txn};

/// Generates unique, increasing numbers.
///
/// | | Numbers | Cost | Lost response |
/// |---|---|---|---|
/// | [`next`](Self::next) | increasing, with gaps | one write, no conflicts | retried, leaving a gap |
/// | [`next_gapless`](Self::next_gapless) | 1, 2, 3, … | the same | as in [`Counter::add`] |
///
/// *Guarantees.* A call that starts after another has finished gets a higher number. Concurrent calls never wait for
/// each other.
///
/// *Failures.* If a process dies before using its number, the gap is permanent. A restored cluster may reissue numbers
/// issued after the backup.
#[derive(Clone, Debug)]
pub struct Sequence {
    client: Client,
    name: String,
    gapless: Counter,
}

impl Client {
    /// Returns a sequence that writes the key `name`. Gapless numbers use the [`Client::counter`] of that name.
    #[must_use]
    pub fn sequence(&self, name: impl Into<String>) -> Sequence {
        let name = name.into();
        Sequence { client: self.clone(), gapless: self.counter(name.clone()), name }
    }
}

impl Sequence {
    /// Returns the next number. It exceeds all earlier numbers from any sequence, and all earlier fencing tokens.
    ///
    /// # Errors
    /// Fails if the request fails.
    pub async fn next(&self) -> Result<i64, Error> {
        self.client.check_recipe_name(&self.name, Layout::Key).await?;
        // Each write has a unique revision, so a retry only skips a number.
        let success = vec![txn::put(self.name.clone(), "")];
        let response = self.client.txn_with_retry(TxnRequest { success, ..Default::default() }).await?;
        Ok(response.header.unwrap_or_default().revision)
    }

    /// The next number, from 1 on, without a gap.
    ///
    /// # Errors
    /// As [`Counter::add`].
    pub async fn next_gapless(&self) -> Result<i64, Error> {
        self.gapless.add(1).await
    }
}
