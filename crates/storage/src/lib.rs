//! Storage interfaces, and the types that all layers share.
//!
//! [`engine`] is the ordered key-value store and [`fs`] is the file access of the Raft log. The simulator replaces both.
//! This crate depends on neither RocksDB nor an async runtime.

pub mod engine;
pub mod failure;
pub mod fs;
pub mod sync;
pub mod types;
