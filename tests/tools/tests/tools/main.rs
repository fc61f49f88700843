//! Tests that need the operator's library, or a program of this package.

mod disk_full;
mod operator;
mod operator_passwords;
mod operator_refusals;
mod power_loss;
mod queues;
mod reference;
