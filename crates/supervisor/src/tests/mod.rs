//! Tests of the pure rules, in virtual time. Those with real processes are in `tests/tests/single/supervisor`.

mod scripts;
mod takeover;
mod times;
