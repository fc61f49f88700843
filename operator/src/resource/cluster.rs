//! `ConclaveCluster`: the desired and observed state of a cluster.

use std::collections::BTreeMap;

use k8s_openapi::{
    api::core::v1::{
        Affinity, Container, EnvVar, LocalObjectReference, PodSecurityContext, ResourceRequirements, Toleration,
        TopologySpreadConstraint, Volume, VolumeMount,
    },
    apimachinery::pkg::{
        api::resource::Quantity,
        apis::meta::v1::{Condition, Time},
    },
};
use kube::{CustomResource, KubeSchema};
use schemars::{JsonSchema, Schema, SchemaGenerator, json_schema};
use serde::{Deserialize, Serialize};

use super::{
    Bootstrap, Console, Discovery, PendingPassword, PodTemplate, Progress, RestoredBackup, SecretKey, ZooKeeper,
    is_default,
};

/// Matches the server flags that `extraArgs` may not set.
const OWNED_FLAGS: &str = "name|(data|wal)-dir|config-file|join|resume|force.*|expect-.*|discovery.*|proxy|listen-dns|initial-cluster.*|[a-z-]*-urls|\
    (peer-)?auto-tls|(peer-)?(client-)?(cert|key|trusted-ca)-file|(peer-)?client-cert-.*|peer-cert-.*|peer-skip-.*|pre-auth-users";

/// Allows a variable that sets a server flag only if it comes from a Secret and the operator does not own the flag.
fn flag_variable_rule() -> String {
    // Flag names become variable names: `data-dir` turns into `DATA_DIR`. That also breaks the range `a-z` in the
    // pattern, which the second replacement repairs.
    let owned = OWNED_FLAGS.to_uppercase().replace('-', "_").replace("A_Z", "A-Z");
    format!(
        "!has(self.env) || self.env.all(e, !e.name.matches('^(ETCD|CONCLAVE)_') || \
         (has(e.valueFrom) && has(e.valueFrom.secretKeyRef) && !e.name.matches('^(ETCD|CONCLAVE)_({owned})$')))"
    )
}

/// Desired state of a Conclave cluster.
#[derive(CustomResource, KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[kube(
    group = "conclave.dev",
    version = "v1alpha1",
    kind = "ConclaveCluster",
    doc = "A Conclave cluster.",
    shortname = "ccl",
    category = "conclave",
    namespaced,
    derive = "PartialEq",
    status = "ClusterStatus",
    scale(
        spec_replicas_path = ".spec.replicas",
        status_replicas_path = ".status.replicas",
        label_selector_path = ".status.selector"
    ),
    printcolumn(name = "Ready", type_ = "string", json_path = ".status.ready"),
    printcolumn(name = "Version", type_ = "string", json_path = ".spec.version"),
    printcolumn(name = "Leader", type_ = "string", json_path = ".status.leader"),
    printcolumn(name = "Status", type_ = "string", json_path = ".status.summary"),
    printcolumn(name = "Age", type_ = "date", json_path = ".metadata.creationTimestamp"),
    validation = Rule::new("self.metadata.name.size() <= 40")
        .message("the name must have at most 40 characters, because Pod and Service names are derived from it"),
    validation = Rule::new("!self.metadata.name.endsWith('-peers')")
        .message("the name must not end in -peers, which could collide with another cluster's service"),
    validation = Rule::new(
        "has(self.spec.bootstrap) == has(oldSelf.spec.bootstrap) || \
         (has(oldSelf.status) && has(oldSelf.status.progress) ? \
         has(oldSelf.status.restored) || has(oldSelf.status.restoreSkipped) : !has(self.spec.bootstrap))"
    )
        .message("bootstrap is immutable, but can be removed once the restore is complete; to restore a backup, run `kubectl conclave restore`")
)]
#[x_kube(
    validation = Rule::new("self.replicas % 2 == 1")
        .message("replicas must be odd: an even number tolerates no more failures")
        .field_path(".replicas"),
    // A stored resource can name any version up to 0.6, and the operator 0.6.0 upgrades each of them in one step.
    validation = Rule::new(
        "self.version.matches('^0[.][1-6][.]') && oldSelf.version.matches('^0[.][1-6][.]') || \
         self.version.split('.')[0] == oldSelf.version.split('.')[0] && \
         int(self.version.split('.')[1]) - int(oldSelf.version.split('.')[1]) in [-1, 0, 1]"
    )
        .message("upgrade or downgrade by one minor version at a time")
        .field_path(".version"),
    validation = Rule::new("!has(self.bootstrap) || !has(oldSelf.bootstrap) || self.bootstrap == oldSelf.bootstrap")
        .message("bootstrap is immutable; to restore a backup, run `kubectl conclave restore`, or create this resource again")
        .field_path(".bootstrap"),
    validation = Rule::new("!has(self.auth) || self.auth != 'Enabled' || self.tls.mode != 'Disabled'")
        .message("authentication requires TLS, because the operator authenticates with a certificate")
        .field_path(".auth"),
    validation = Rule::new(
        "!has(self.tls.clientCertificates) || self.tls.clientCertificates == 'Required' || (has(self.auth) && self.auth == 'Enabled')"
    )
        .message("optional client certificates require `auth: Enabled`; otherwise any client could read and write all keys")
        .field_path(".auth"),
    validation = Rule::new(
        "self.tls.mode != 'Disabled' || !has(self.zookeeper) || !has(self.zookeeper.enabled) || !self.zookeeper.enabled || !(\
         has(self.server) && has(self.server.extraArgs) && self.server.extraArgs.exists(a, a.matches('^--zookeeper-require-auth=.')) || \
         has(self.pod) && has(self.pod.env) && self.pod.env.exists(e, e.name == 'CONCLAVE_ZOOKEEPER_REQUIRE_AUTH'))"
    )
        .message("--zookeeper-require-auth needs TLS, or any client of port 2379 could read all znodes; remove it, or restore a backup into a cluster with TLS")
        .field_path(".tls")
)]
#[serde(rename_all = "camelCase")]
pub struct ClusterSpec {
    /// Number of voting members: 1 for testing, 3 to tolerate one failure, 5 to tolerate two.
    #[serde(default = "default_replicas")]
    #[schemars(range(min = 1, max = 9))]
    pub replicas: i32,
    /// Number of read replicas: members that do not vote and serve clients through the Service `NAME-read`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(range(min = 0, max = 8))]
    pub read_replicas: i32,
    /// Server version, such as 0.8.0. The oldest that the operator runs is 0.7.0. It is also the default image tag.
    #[schemars(regex(pattern = r"^[0-9]{1,4}\.[0-9]{1,4}\.[0-9]{1,4}$"), length(max = 14))]
    pub version: String,
    /// Finalizes the upgrade to this version once all members run it. After that, they cannot return to an earlier version.
    /// It has no effect while it differs from `version`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = r"^[0-9]{1,4}\.[0-9]{1,4}\.[0-9]{1,4}$"), length(max = 14))]
    pub finalize_version: Option<String>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub image: Image,
    /// Stops the operator from changing the cluster.
    #[serde(default, skip_serializing_if = "is_default")]
    pub paused: bool,
    /// Stops all Pods and keeps the disks.
    #[serde(default, skip_serializing_if = "is_default")]
    pub hibernate: bool,
    /// Initial data. If unset, the cluster starts empty. If an earlier cluster's disks exist, they are used, and `RestoreSkipped` is reported.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub bootstrap: Option<Bootstrap>,
    #[serde(default)]
    pub storage: DiskSpec,
    #[serde(default)]
    pub tls: Tls,
    /// Whether clients are limited to the permissions of their `ConclaveUser`. While this is unset and authentication is off,
    /// a new user gets no certificate.
    #[serde(default, skip_serializing_if = "is_default")]
    pub auth: Auth,
    #[serde(default, skip_serializing_if = "is_default")]
    pub server: ServerSpec,
    #[serde(default, skip_serializing_if = "is_default")]
    pub pod: PodSpecPart,
    #[serde(default, skip_serializing_if = "is_default")]
    pub service: Service,
    #[serde(default, skip_serializing_if = "is_default")]
    pub update: Update,
    #[serde(default, skip_serializing_if = "is_default")]
    pub repair: Repair,
    /// Password of the user `root`. The Secret needs the label `conclave.dev/cluster`, with any value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub root_password_secret: Option<SecretKey>,
    #[serde(default, skip_serializing_if = "is_default")]
    pub discovery: Discovery,
    #[serde(default, skip_serializing_if = "is_default")]
    pub zookeeper: ZooKeeper,
    /// The web console at `/ui/` on the client port. If unset, the server's default applies.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub console: Option<Console>,
}

/// The container image.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Image {
    /// Repository without a tag. Defaults to the project's repository.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 255))]
    pub repository: String,
    /// Image tag. Defaults to `version`, which must still be the version of the server in the image.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(regex(pattern = "^([A-Za-z0-9_][A-Za-z0-9._-]*)?$"), length(max = 128))]
    pub tag: String,
    /// Image digest (`sha256:…`). Overrides the tag.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^sha256:[0-9a-f]{64}$"))]
    pub digest: Option<String>,
    /// When the kubelet pulls the image. Defaults to `IfNotPresent`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pull_policy: PullPolicy,
    /// Secrets with the credentials for a private registry.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 16))]
    pub pull_secrets: Vec<LocalObjectReference>,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum PullPolicy {
    #[default]
    IfNotPresent,
    Always,
    Never,
}

/// The persistent volume of each member.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[x_kube(
    validation = Rule::new("quantity(string(self.size)).compareTo(quantity('1Gi')) >= 0")
        .message("the size must be at least 1Gi; the Raft log alone takes up to 320Mi")
        .field_path(".size"),
    validation = Rule::new(
        "has(self.storageClassName) == has(oldSelf.storageClassName) && \
         (!has(self.storageClassName) || self.storageClassName == oldSelf.storageClassName)"
    )
        .message("the storage class is immutable; to change it, restore a backup into a new cluster")
)]
#[serde(rename_all = "camelCase")]
pub struct DiskSpec {
    /// Size of each disk. A lower value than before is accepted, but shrinks no disk.
    #[serde(default = "default_disk_size")]
    pub size: Quantity,
    /// Storage class. If unset, the default class is used. Immutable.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(length(max = 253))]
    pub storage_class_name: Option<String>,
    /// Whether to keep the disks when this resource is deleted. A new resource of the same name resumes from kept disks.
    #[serde(default = "retain")]
    pub when_deleted: Retention,
    /// Whether to keep the disk of a removed member.
    #[serde(default = "delete")]
    pub when_scaled: Retention,
    /// Extra labels for new claims. Existing claims are not changed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// Annotations for new claims. Existing claims are not changed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
}

#[derive(JsonSchema, Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Retention {
    Retain,
    Delete,
}

/// Certificates for members and clients.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[x_kube(
    validation = Rule::new("(self.mode == 'Secrets') == has(self.secrets)")
        .message("`secrets` must be set if and only if the mode is Secrets")
        .field_path(".secrets"),
    validation = Rule::new("self.mode == 'Auto' || !has(self.hosts)")
        .message("`hosts` requires the mode Auto")
        .field_path(".hosts"),
    validation = Rule::new("self.mode == 'Secrets' || !has(self.trustBundle)")
        .message("`trustBundle` requires the mode Secrets")
        .field_path(".trustBundle"),
    validation = Rule::new(
        "self.mode == oldSelf.mode && has(self.secrets) == has(oldSelf.secrets) && \
         (!has(self.secrets) || self.secrets == oldSelf.secrets)"
    )
        .message("the TLS mode and Secret names are immutable; if they do not fit the kept claims, delete this resource with `storage.whenDeleted: Retain` and create it again; to turn TLS on or off, restore a backup into a new cluster")
)]
#[serde(rename_all = "camelCase")]
pub struct Tls {
    /// `Auto` (the operator issues certificates), `Secrets` (you provide them) or `Disabled`. Immutable.
    #[serde(default)]
    pub mode: TlsMode,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub secrets: Option<TlsSecrets>,
    /// The trusted CAs, in place of the `ca.crt` of each Secret. The Secret needs the label `conclave.dev/cluster`, with any value.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub trust_bundle: Option<SecretKey>,
    /// Extra DNS names and IP addresses for the server certificate.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 16), inner(length(max = 253), regex(pattern = "^[0-9A-Za-z.:*-]+$")))]
    pub hosts: Vec<String>,
    /// `Required` (the default), or `Optional` to let clients log in with only a password. `Optional` needs `auth: Enabled`.
    #[serde(default, skip_serializing_if = "is_default")]
    pub client_certificates: ClientCertificates,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ClientCertificates {
    #[default]
    Required,
    Optional,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum TlsMode {
    /// The operator runs a CA for this cluster and issues the certificates.
    #[default]
    Auto,
    /// You provide the certificates in Secrets, for example with cert-manager.
    Secrets,
    /// Traffic is neither encrypted nor authenticated.
    Disabled,
}

/// Secrets with `ca.crt`, `tls.crt` and `tls.key`. Their contents may change at any time.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct TlsSecrets {
    /// Secret with the certificate that members present to peers and clients.
    #[schemars(length(min = 1, max = 253))]
    pub members: String,
    /// Secret with the operator's client certificate. It needs the label `conclave.dev/cluster`, with any value.
    #[schemars(length(min = 1, max = 253))]
    pub client: String,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Auth {
    /// The operator neither enables nor disables authentication. While it is off, a new user gets no certificate.
    #[default]
    Unmanaged,
    Enabled,
    Disabled,
}

/// Server settings. Unset fields use the server's defaults.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[x_kube(
    validation = Rule::new(
        "(has(self.electionMs) ? self.electionMs : 1000) >= 5 * (has(self.heartbeatMs) ? self.heartbeatMs : 100) || \
         (has(self.extraArgs) && self.extraArgs.exists(a, a.startsWith('--election-timeout=')))"
    )
        .message("electionMs must be at least five heartbeats, to avoid needless elections; the defaults are 1000 and 100")
        .field_path(".electionMs"),
    validation = Rule::new(format!("!has(self.extraArgs) || self.extraArgs.all(a, !a.matches('^--({OWNED_FLAGS})(=|$)'))"))
        .message("the operator sets the flags for identity, membership, addresses, directories and certificates")
        .field_path(".extraArgs")
)]
#[serde(rename_all = "camelCase")]
pub struct ServerSpec {
    /// Size of the store in bytes at which the NOSPACE alarm is raised and writes are rejected.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1))]
    pub quota_bytes: Option<i64>,
    /// History to keep during automatic compaction: a duration such as `1h`, or a number of revisions. `0` keeps all.
    /// If unset, members compact the oldest history only when the store nears its quota.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^([0-9]+(h|m))+$|^[0-9]+$"), length(max = 20))]
    pub auto_compaction: Option<String>,
    /// Raft heartbeat interval in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 10, max = 10_000))]
    pub heartbeat_ms: Option<i32>,
    /// Raft election timeout in milliseconds.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 50, max = 50_000))]
    pub election_ms: Option<i32>,
    /// Maximum size of a client request in bytes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(range(min = 1, max = 16_777_216))]
    pub max_request_bytes: Option<i32>,
    /// Log level: `debug`, `info`, `warn` or `error`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^(debug|info|warn|error)$"))]
    pub log_level: Option<String>,
    /// Extra server flags, each written as `--name` or `--name=value`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 64), inner(length(max = 1024), regex(pattern = "^--[a-z][a-z0-9-]*(=.*)?$")))]
    pub extra_args: Vec<String>,
}

/// Settings for member Pods.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[x_kube(
    validation = Rule::new(flag_variable_rule())
        .message("ETCD_ and CONCLAVE_ variables set server flags; use server.extraArgs instead, or a secretKeyRef for a flag that extraArgs allows")
        .field_path(".env")
)]
#[serde(rename_all = "camelCase")]
pub struct PodSpecPart {
    /// Extra labels.
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// Extra annotations.
    #[serde(default, skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
    /// CPU and memory of the server. Defaults to requests of 100m and 256Mi; `{}` requests nothing.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub resources: Option<ResourceRequirements>,
    /// Labels that a node must have.
    #[serde(default, skip_serializing_if = "is_default")]
    pub node_selector: BTreeMap<String, String>,
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub affinity: Option<Affinity>,
    /// Node taints that the Pods tolerate.
    #[serde(default, skip_serializing_if = "is_default")]
    pub tolerations: Vec<Toleration>,
    /// Defaults to a best-effort spread over zones and nodes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub topology_spread_constraints: Option<Vec<TopologySpreadConstraint>>,
    /// Name of a `PriorityClass`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub priority_class_name: Option<String>,
    /// Name of a `ServiceAccount`, for example for access to a bucket. Its token is not mounted.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub service_account_name: Option<String>,
    /// Security context of member and backup Pods. If unset, they run as user and group 65532, except on OpenShift. If set, only
    /// the IDs given here are used. `runAsNonRoot` and the seccomp profile keep their restricted defaults unless overridden.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub security_context: Option<PodSecurityContext>,
    /// Extra environment variables for the server container. One with a `secretKeyRef` can set a server flag.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 64))]
    pub env: Vec<EnvVar>,
    /// Extra volumes, as in a Pod. The names `data` and `certificates` are taken.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(schema_with = "opaque_list")]
    pub volumes: Vec<Volume>,
    /// Extra volume mounts for the server container.
    #[serde(default, skip_serializing_if = "is_default")]
    pub volume_mounts: Vec<VolumeMount>,
    /// Extra containers that run beside the server, as in a Pod.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(schema_with = "opaque_list")]
    pub sidecars: Vec<Container>,
}

/// The Service that clients connect to.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Service {
    /// Type of the client Service. Defaults to `ClusterIP`.
    #[serde(rename = "type", default, skip_serializing_if = "is_default")]
    pub kind: ServiceType,
    /// Annotations for the client Service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub annotations: BTreeMap<String, String>,
    /// Extra labels for the client Service.
    #[serde(default, skip_serializing_if = "is_default")]
    pub labels: BTreeMap<String, String>,
    /// CIDR ranges that may connect through the load balancer. They do not restrict the Service's node ports.
    #[serde(default, skip_serializing_if = "is_default")]
    pub load_balancer_source_ranges: Vec<String>,
    /// IP family policy of the client and peer Services: `SingleStack`, `PreferDualStack` or `RequireDualStack`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(regex(pattern = "^(SingleStack|PreferDualStack|RequireDualStack)$"))]
    pub ip_family_policy: Option<String>,
    /// IP families of the client and peer Services, the primary one first: `IPv4`, `IPv6`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[schemars(length(max = 2), inner(regex(pattern = "^IPv[46]$")))]
    pub ip_families: Vec<String>,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum ServiceType {
    #[default]
    ClusterIP,
    NodePort,
    LoadBalancer,
}

/// How Pods are replaced after a change.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Update {
    /// `Auto` (the default), or `Supervised` to wait until the annotation `conclave.dev/roll-out` equals the generation.
    #[serde(default, skip_serializing_if = "is_default")]
    pub strategy: Strategy,
    /// Seconds that all other members must have been ready before the next one is stopped.
    #[serde(default = "default_min_ready_seconds")]
    #[schemars(range(min = 0, max = 3600))]
    pub min_ready_seconds: i32,
}

#[derive(JsonSchema, Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub enum Strategy {
    /// Replace Pods immediately, one at a time.
    #[default]
    Auto,
    /// Wait until the annotation `conclave.dev/roll-out` equals the resource's generation.
    Supervised,
}

/// How lost members are handled.
#[derive(KubeSchema, Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Repair {
    /// Replace a lost member with a new one, and move voters that share a node or zone to a free one.
    #[serde(default = "default_replace")]
    pub replace: bool,
    /// Seconds that a member may be unreachable before the operator treats it as lost.
    #[serde(default = "default_silent_seconds")]
    #[schemars(range(min = 120, max = 86_400))]
    pub silent_seconds: i32,
}

/// Observed state of the cluster.
#[derive(KubeSchema, Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct ClusterStatus {
    /// The generation that this status describes.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub observed_generation: Option<i64>,
    /// The operator's internal record. Do not edit it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub progress: Option<Progress>,
    /// The last Pod settings with which all voters were ready. Recreated Pods get them until a rollout updates their member.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    #[schemars(schema_with = "PodTemplate::schema")]
    pub working_template: Option<PodTemplate>,
    /// Whether authentication was on when the operator last checked.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth_enabled: Option<bool>,
    /// Whether `auth: Enabled` turned authentication on. Unset while it is off.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub auth_enabled_by_operator: Option<bool>,
    /// Changed passwords that wait for Pods to receive their Secret.
    #[serde(default, skip_serializing_if = "is_default")]
    pub pending_passwords: Vec<PendingPassword>,
    /// Whether the cluster was restored from `bootstrap`. That field then has no further effect, and can be removed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restored: bool,
    /// Whether `bootstrap` had no effect, because the cluster already had data. That field can then be removed.
    #[serde(default, skip_serializing_if = "is_default")]
    pub restore_skipped: bool,
    /// Hash of the `bootstrap` that was restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_from: Option<String>,
    /// Whether the skipped `bootstrap` asks for other data than the cluster has. While this is true, no backup starts.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restore_missed: Option<bool>,
    /// The data that `bootstrap` or the last restore operation has restored.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub restored_backup: Option<RestoredBackup>,
    /// The data that the running restore operation has put on a new disk.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub prepared_backup: Option<RestoredBackup>,
    /// When a restore operation or a quorum recovery last replaced the cluster. Older backups are of another cluster ID.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replaced_at: Option<Time>,
    /// Connect string for ZooKeeper clients. Its addresses stay valid when members are replaced.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub zookeeper_connect: Option<String>,
    /// Short description of the state.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub summary: Option<String>,
    /// Voting members that serve clients, and desired members, such as `3/3`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ready: Option<String>,
    /// Number of voting members.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub replicas: Option<i32>,
    /// Number of reachable read replicas. Unset if there is none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub read_replicas: Option<i32>,
    /// Label selector for the member Pods.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub selector: Option<String>,
    /// Pod name of the leader.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub leader: Option<String>,
    /// `Ready`, `Reconciling` and `Stalled`, and details such as `Available` and `Degraded`.
    #[serde(default, skip_serializing_if = "is_default")]
    #[x_kube(merge_strategy = kube::core::ListMerge::Map(vec!["type".into()]))]
    pub conditions: Vec<Condition>,
    /// The cluster ID in hexadecimal. Disks and backups carry it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub cluster_id: Option<String>,
}

impl ConclaveCluster {
    /// Returns whether authentication is on only because of an earlier spec, as after a rollback. Turning it off could
    /// open the cluster by accident, so a user must decide.
    #[must_use]
    pub fn has_undeclared_auth(&self) -> bool {
        let by_operator = self.status.as_ref().and_then(|status| status.auth_enabled_by_operator);
        self.spec.auth == Auth::Unmanaged && by_operator == Some(true)
    }
}

impl Default for DiskSpec {
    fn default() -> Self {
        Self {
            size: default_disk_size(),
            storage_class_name: None,
            when_deleted: retain(),
            when_scaled: delete(),
            labels: BTreeMap::new(),
            annotations: BTreeMap::new(),
        }
    }
}

impl Default for Update {
    fn default() -> Self {
        Self { strategy: Strategy::default(), min_ready_seconds: default_min_ready_seconds() }
    }
}

impl Default for Repair {
    fn default() -> Self {
        Self { replace: default_replace(), silent_seconds: default_silent_seconds() }
    }
}

/// The full schemas of volumes and containers would double the size of the CRD. The API server validates them in the Pod.
fn opaque_list(_: &mut SchemaGenerator) -> Schema {
    json_schema!({ "type": "array", "maxItems": 32, "items": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } })
}

fn default_replicas() -> i32 {
    3
}

fn default_min_ready_seconds() -> i32 {
    10
}

fn default_replace() -> bool {
    true
}

/// Longer than a node restart, and than any operator call can stay in flight.
fn default_silent_seconds() -> i32 {
    300
}

fn default_disk_size() -> Quantity {
    Quantity("8Gi".to_owned())
}

fn retain() -> Retention {
    Retention::Retain
}

fn delete() -> Retention {
    Retention::Delete
}
