//! Seeded property tests: no request crashes a member, and members with different limits keep equal states.

mod commands;
mod messages;
mod rpcs;
