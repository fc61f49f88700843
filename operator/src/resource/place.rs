//! Backup locations.

use kube::KubeSchema;
use serde::{Deserialize, Serialize};

use super::SecretKey;

/// A backup location: a bucket, or a volume in this namespace.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[x_kube(
    validation = Rule::new("has(self.url) != has(self.claim)")
        .message("set exactly one of `url` and `claim`"),
    validation = Rule::new("!has(self.endpoint) || has(self.url)")
        .message("`endpoint` requires `url`")
        .field_path(".endpoint"),
    validation = Rule::new("!has(self.authority) || has(self.credentials)")
        .message("`authority` requires `credentials`, because it names a key of the Secret")
        .field_path(".authority")
)]
#[serde(rename_all = "camelCase")]
pub struct Place {
    /// Bucket URL: `s3://bucket/prefix`, `gs://bucket/prefix` or `az://container/prefix`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^(s3|gs|az)://[A-Za-z0-9._/-]+$"), length(max = 500))]
    pub url: Option<String>,
    /// Name of a `PersistentVolumeClaim`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub claim: Option<String>,
    /// Name of a Secret. Each key becomes an environment variable, such as `AWS_ACCESS_KEY_ID`, and a file in `/run/credentials`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(min = 1, max = 253))]
    pub credentials: Option<String>,
    /// URL of a self-hosted object store, such as `https://minio.shop.svc:9000`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^https?://[A-Za-z0-9._:/\[\]-]+$"), length(max = 500))]
    pub endpoint: Option<String>,
    /// Key in the `credentials` Secret that holds the object store's CA certificates (PEM).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^[A-Za-z0-9._-]+$"), length(max = 253))]
    pub authority: Option<String>,
    /// Encryption keys, one per line, each 32 random bytes in base64. The first key encrypts; any of them decrypts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub encryption_key_secret: Option<SecretKey>,
}
