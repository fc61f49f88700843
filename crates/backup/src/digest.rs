//! Computes the manifest's SHA-256, which covers a backup's bytes as they are stored.

use ring::digest::{Context, Digest, SHA256};

use super::cipher::Keys;

/// Holds the hash of the encrypted bytes. An unencrypted backup is the snapshot file, which its validator hashes anyway.
pub(super) struct StoredDigest(Option<Context>);

impl StoredDigest {
    pub(super) fn new(keys: &Keys) -> Self {
        Self(keys.are_set().then(|| Context::new(&SHA256)))
    }

    pub(super) fn update(&mut self, stored: &[u8]) {
        if let Some(encrypted) = &mut self.0 {
            encrypted.update(stored);
        }
    }

    /// Returns the hash in hexadecimal.
    pub(super) fn finish(self, of_snapshot_file: Digest) -> String {
        let digest = self.0.map_or(of_snapshot_file, Context::finish);
        digest.as_ref().iter().map(|byte| format!("{byte:02x}")).collect()
    }
}
