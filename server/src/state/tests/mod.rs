//! State machine tests: golden scripts, random commands against a simple model, and crashes between any two writes.

mod costs;
mod guards;
mod idempotency;
mod install;
mod language;
mod model;
mod nesting;
mod overlaps;
mod pieces;
mod quotas;
mod read_costs;
mod replies;
mod scripts;
mod values;
mod world;
