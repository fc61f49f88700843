//! HTTP clients, logs and the protection that flags ask for.
