//! Diagnoses a cluster from a report of its state. `conclavectl` and the server's Inspect service collect the reports.
//!
//! # Invariants
//!
//! - [`findings`] is a pure function of a [`ClusterReport`], and ignores data that was not collected.
//! - Each finding has evidence, a consequence and a remedy.

mod page;
mod report;
mod rules;
mod tally;
pub mod text;

pub use page::{Histogram, Page};
pub use report::{
    ClusterReport, DeepInspection, EndpointProbe, Finding, Keys, LONG_HISTORY, MemberReport, ProbeError, Reach,
    Severity, Users, Validity, name,
};
pub use rules::{finding, findings};
pub use tally::Tally;
