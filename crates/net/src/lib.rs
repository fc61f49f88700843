//! Network building blocks that the server and `conclavectl` share: URLs, DNS, dialing, TLS, connection limits,
//! messages to systemd, status ports, and the rule that keeps other web sites away from HTTP ports.
//! `atomic_file` writes the small files that they keep.

pub mod atomic_file;
pub mod cause;
pub mod connection_limits;
pub mod dial;
pub mod dns;
pub mod initial_cluster;
pub mod lookup;
pub mod network;
pub mod reload;
pub mod sites;
pub mod status_port;
pub mod systemd;
pub mod tls;
pub mod unary;
pub mod url;
pub mod value;

/// Lets `?` turn these errors into the message with which a program rejects its flags.
macro_rules! convert_to_message {
    ($($error:ty),*) => {$(
        impl From<$error> for String {
            fn from(error: $error) -> Self {
                error.to_string()
            }
        }
    )*};
}

convert_to_message!(dns::DnsError, initial_cluster::InitialClusterError, tls::TlsError, url::UrlError);
