//! Synchronization primitives for hand-offs between threads. With the `schedules` feature they come from shuttle, which
//! tests thousands of interleavings (`node::tests::schedules`, `watch::tests::schedules`) and reports a lost wake-up as
//! a deadlock.

#[cfg(feature = "schedules")]
pub(crate) use shuttle::sync::{Condvar, Mutex, MutexGuard};
#[cfg(not(feature = "schedules"))]
pub(crate) use std::sync::{Condvar, Mutex, MutexGuard};
