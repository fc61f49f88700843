//! Optional protocols that members serve besides the etcd API.

use schemars::JsonSchema;
use serde::{Deserialize, Serialize};

use super::{SecretKey, is_default};

const CIDR: &str = "^[0-9A-Fa-f.:]+/[0-9]{1,3}$";

/// Interfaces of the service registry. All are off by default.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Discovery {
    /// Serves DNS on port 53 of the Service `NAME-dns`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub dns: bool,
    /// The DNS zone. Defaults to `conclave`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^([a-z0-9-]+\.)*[a-z0-9-]+\.?$"), length(max = 200))]
    pub dns_domain: Option<String>,
    /// CIDR ranges that may send DNS queries. Defaults to loopback and private networks.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 64), inner(regex(pattern = CIDR)))]
    pub dns_allow: Vec<String>,
    /// Serves Prometheus HTTP service discovery on the client port.
    #[serde(default, skip_serializing_if = "is_default")]
    pub http_sd: bool,
    /// Serves Consul's HTTP API on port 8500 of the client Service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub consul: bool,
    /// Serves xDS on port 18000 of the client Service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub xds: bool,
    /// Serves Consul's API and xDS without TLS or client certificates, even if the client port has them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub plaintext: bool,
    /// With authentication enabled, DNS and callers without credentials act as this user.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 63))]
    pub anonymous_user: Option<String>,
    /// CIDR ranges that health checks may connect to. If unset, members run no probes.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 64), inner(regex(pattern = CIDR)))]
    pub health_check_targets: Vec<String>,
}

/// The port for ZooKeeper clients.
#[derive(JsonSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ZooKeeper {
    /// Serves ZooKeeper's protocol on port 2181 of the client Service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub enabled: bool,
    /// Serves it without TLS or client certificates, even if the client port has them.
    #[serde(default, skip_serializing_if = "is_default")]
    pub plaintext: bool,
    /// Admits clients that have neither a SASL login nor a certificate while authentication is enabled.
    #[serde(default, skip_serializing_if = "is_default")]
    pub allow_anonymous: bool,
    /// SASL users, one `user:password` per line.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub sasl_users_secret: Option<SecretKey>,
}

#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Console {
    Enabled,
    ReadOnly,
    Disabled,
}
