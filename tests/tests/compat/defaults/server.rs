//! HTTP clients, and the protection that flags ask for.

mod pages;
mod requested;
