//! Runs the commands that errors, `doctor` and the console recommend, in the states that print them.

mod backups;
mod data;
mod inventory;
mod members;
mod outside;
mod shell;
mod usage;
mod znodes;
