//! Members that prove themselves to each other.
