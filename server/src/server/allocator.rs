//! Gives the unused memory of worker threads back to the operating system.
//!
//! mimalloc keeps freed memory for each thread, and releases it only while that thread allocates. A worker that goes
//! idle after a burst of requests would keep the memory, so each worker runs [`release_periodically`].
//!
//! `main` supplies the function that calls mimalloc. If this library referred to mimalloc itself, linking it would
//! replace `malloc` in every test and fuzz target.

use std::{sync::OnceLock, time::Duration};

const RELEASE_INTERVAL: Duration = Duration::from_secs(1);

static RELEASE: OnceLock<fn()> = OnceLock::new();

/// Sets the function that releases the unused memory of the calling thread.
pub fn set_release(release: fn()) {
    RELEASE.get_or_init(|| release);
}

/// Runs for as long as the calling thread's runtime.
pub(super) async fn release_periodically() {
    let Some(release) = RELEASE.get() else { return };
    loop {
        tokio::time::sleep(RELEASE_INTERVAL).await;
        release();
    }
}
