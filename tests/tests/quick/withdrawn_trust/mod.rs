//! Open streams and connections end when their CA, JWT key or issuer is withdrawn, and survive every routine change.

mod authorities;
mod tokens;
