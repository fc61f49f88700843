//! Builds a member's Pod.
//!
//! The *start mode* says whether the member bootstraps, joins, resumes or recovers a cluster ([`Start`]). It is encoded
//! in the container's arguments. Those are immutable, so another mode needs a new Pod.

use k8s_openapi::{
    api::core::v1::{
        Container, ContainerStateTerminated, ContainerStatus, EmptyDirVolumeSource, EnvVar, HTTPGetAction, Lifecycle,
        LifecycleHandler, PersistentVolumeClaimVolumeSource, Pod, PodSpec, Probe, SleepAction, Volume, VolumeMount,
    },
    apimachinery::pkg::util::intstr::IntOrString,
};
use kube::ResourceExt;
use serde_json::json;

use super::{
    CLIENT_PORT, METRICS_PORT, PEER_PORT,
    auth_guard::{self, CLIENT_CERT_OPTIONAL},
    backup::add_restore_container,
    front_ends, hash, issuers,
    labels::{Names, READ_REPLICA, SERVES, set_serial},
    placement::{max_learners_argument, spread},
    pod_resources::{resources, set_resources_hash},
    ports::{CLIENT, METRICS, PEER, Port},
    secret::{CERTIFICATE, KEY, TRUSTED, tls_volume},
    security::{pod_context, restricted, share_secrets},
};
use crate::{
    plan::{ClusterId, MemberId, Mode, Serial},
    resource::{ClientCertificates, ConclaveCluster, PodSpecPart, PullPolicy},
};

/// The release image. `scripts/release.sh` names it after the owner of the source repository.
const REPOSITORY: &str = match option_env!("CONCLAVE_IMAGE_REPOSITORY") {
    Some(repository) => repository,
    None => "ghcr.io/conclave-dev/conclave",
};
/// Increment this to replace Pods created by an older operator. That restarts every member of every cluster, so it
/// needs a good reason.
const POD_FORMAT_VERSION: u32 = 1;
/// Annotation: hash of the Pod's template.
const TEMPLATE_ANNOTATION: &str = "conclave.dev/template";
/// Long enough for a member to transfer leadership, drain its clients and flush.
const GRACE_S: i64 = 60;
/// Time for every node to stop routing queries to a terminating Pod. A DNS client notices a lost query only by timeout.
const DNS_DRAIN_S: i64 = 5;
const TMP_VOLUME: &str = "tmp";
const DATA_VOLUME: &str = "data";
const DATA_MOUNT_PATH: &str = "/var/lib/conclave";
/// A subdirectory, because file systems may keep their own files in the mount's root.
pub(super) const DATA_DIR: &str = "/var/lib/conclave/member";

pub(super) const CERTIFICATES: &str = "certificates";
/// Mounted as a whole directory, so that the kubelet updates the files while the server runs.
const CERTIFICATES_DIR: &str = "/etc/conclave/tls";

/// A start [`Mode`] with its parameters.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Start {
    /// Bootstrap a cluster. `token` is random for each Pod. A member already on the disk keeps its IDs.
    Bootstrap { token: u64 },
    /// Join through any of these members.
    Join { through: Vec<Serial> },
    /// Start from the data on the disk. The server rejects a disk whose IDs differ from those given.
    Resume { cluster: Option<ClusterId>, member: Option<MemberId> },
    /// Convert the data of the cluster `lost` into a new cluster. Data that was already converted is left alone,
    /// because a delayed request to the API server can create this Pod a second time.
    Recover { lost: ClusterId },
}

/// Hashes the spec fields whose change requires a new Pod: [`Desired::template`](crate::plan::Desired::template). This
/// excludes the operator's version, unset fields, immutable fields such as whether TLS is enabled, and resources
/// ([`resources_hash`](super::resources_hash())).
#[must_use]
pub fn template(cluster: &ConclaveCluster) -> u64 {
    let spec = &cluster.spec;
    let pod = PodSpecPart { resources: None, ..spec.pod.clone() };
    let mut inputs =
        vec![json!(POD_FORMAT_VERSION), json!(spec.version), json!(spec.image), json!(spec.server), json!(pod)];
    inputs.extend(feature_arguments(cluster).into_iter().map(Into::into));
    inputs.extend(spec.tls.trust_bundle.iter().map(|bundle| json!(bundle)));
    hash(&inputs.into())
}

/// Returns a Pod's template hash. `None` means that the annotation was removed, and the Pod counts as outdated.
#[must_use]
pub fn template_of(pod: &Pod) -> Option<u64> {
    u64::from_str_radix(pod.annotations().get(TEMPLATE_ANNOTATION)?, 16).ok()
}

/// Reads the start mode from a Pod's arguments. Returns `None` if the operator did not create the Pod.
#[must_use]
pub fn mode_of(pod: &Pod) -> Option<Mode> {
    let container = pod.spec.as_ref()?.containers.iter().find(|container| container.name == "conclave")?;
    let arguments = container.args.as_deref().unwrap_or_default();
    let value = |flag: &str| arguments.iter().find_map(|argument| argument.strip_prefix(flag)?.strip_prefix('='));

    // Only a recovery and a restore replace the image's entry point.
    if container.command.is_some() {
        let restores = arguments.first().is_some_and(|command| command == "backup");
        return Some(if restores { Mode::Restore } else { Mode::Recover });
    }
    if value("--initial-cluster-state").is_some() {
        return Some(Mode::Bootstrap);
    }
    if value("--join").is_some() {
        return Some(Mode::Join);
    }
    value("--resume")?;
    let Some(member) = value("--expect-member-id") else { return Some(Mode::Resume(None)) };
    Some(Mode::Resume(Some(MemberId(u64::from_str_radix(member, 16).ok()?))))
}

/// Whether all of the Pod's containers have stopped for good.
pub(crate) fn is_terminal(pod: &Pod) -> bool {
    matches!(pod.status.as_ref().and_then(|status| status.phase.as_deref()), Some("Succeeded" | "Failed"))
}

/// Returns a container's current or previous termination, if any.
pub(crate) fn last_end(container: &ContainerStatus) -> Option<&ContainerStateTerminated> {
    [&container.state, &container.last_state].into_iter().find_map(|state| state.as_ref()?.terminated.as_ref())
}

/// The Pod of a member that votes or will vote.
#[must_use]
pub fn pod(cluster: &ConclaveCluster, serial: Serial, start: &Start) -> Pod {
    pod_with_role(cluster, serial, start, SERVES)
}

/// The Pod of a read replica. Neither the client Service nor the disruption budget selects it.
#[must_use]
pub fn read_replica_pod(cluster: &ConclaveCluster, serial: Serial, start: &Start) -> Pod {
    pod_with_role(cluster, serial, start, READ_REPLICA)
}

/// `role` is the label by which a Service selects the Pod: [`SERVES`] or [`READ_REPLICA`].
fn pod_with_role(cluster: &ConclaveCluster, serial: Serial, start: &Start, role: &str) -> Pod {
    let names = Names::of(cluster);
    let requested = &cluster.spec.pod;
    let mut metadata = names.owned_meta(names.member(serial));
    let labels = metadata.labels.get_or_insert_default();
    labels.extend(requested.labels.clone());
    // A user label can neither detach the Pod from its cluster nor give it a role.
    labels.retain(|name, _| name != SERVES && name != READ_REPLICA);
    // A Pod that bootstraps or recovers a cluster gets no role, and therefore no clients.
    let serves = matches!(start, Start::Join { .. } | Start::Resume { .. });
    labels.extend(if serves { names.role_selector(role) } else { names.selector() });
    set_serial(&mut metadata, serial);

    let mut annotations = requested.annotations.clone();
    annotations.insert(TEMPLATE_ANNOTATION.to_owned(), format!("{:016x}", template(cluster)));
    metadata.annotations = Some(annotations);
    set_resources_hash(&mut metadata, cluster);

    let mut spec = PodSpec {
        hostname: Some(names.member(serial)),
        subdomain: Some(names.peers()),
        containers: vec![container(cluster, serial, start)],
        volumes: Some(volumes(names, serial)),
        restart_policy: Some(if matches!(start, Start::Recover { .. }) { "OnFailure" } else { "Always" }.to_owned()),
        termination_grace_period_seconds: Some(GRACE_S),
        affinity: requested.affinity.clone(),
        topology_spread_constraints: requested.topology_spread_constraints.clone(),
        ..common_spec(cluster)
    };
    if requested.topology_spread_constraints.is_none() {
        spread(&mut spec, names, role);
    }
    // Without an `fsGroup`, the certificate files need wider permissions for the server to read them.
    share_secrets(&mut spec);
    spec.volumes.get_or_insert_default().extend(requested.volumes.iter().cloned().chain(front_ends::volume(cluster)));
    // A sidecar would keep the recovery Pod from completing.
    if !matches!(start, Start::Recover { .. }) {
        spec.containers.extend(requested.sidecars.iter().cloned());
        issuers::mount(cluster, &mut spec);
    }
    if let (Start::Bootstrap { token }, Some(bootstrap)) = (start, &cluster.spec.bootstrap) {
        add_restore_container(&mut spec, cluster, serial, *token, &bootstrap.restore);
    }

    let mut pod = Pod { metadata, spec: Some(spec), status: None };
    if !matches!(start, Start::Recover { .. }) {
        // With `auth: Enabled`, keep clients out until the operator has turned authentication on.
        auth_guard::apply(cluster, &mut pod);
    }
    pod
}

/// Returns the settings common to all Pods of a cluster.
pub(super) fn common_spec(cluster: &ConclaveCluster) -> PodSpec {
    let requested = &cluster.spec.pod;
    let secrets = &cluster.spec.image.pull_secrets;
    PodSpec {
        // The Pods never call the Kubernetes API. A cloud provider may still identify them by service account.
        automount_service_account_token: Some(false),
        enable_service_links: Some(false),
        service_account_name: requested.service_account_name.clone(),
        priority_class_name: requested.priority_class_name.clone(),
        security_context: Some(pod_context(cluster)),
        image_pull_secrets: (!secrets.is_empty()).then(|| secrets.clone()),
        node_selector: (!requested.node_selector.is_empty()).then(|| requested.node_selector.clone()),
        tolerations: (!requested.tolerations.is_empty()).then(|| requested.tolerations.clone()),
        ..PodSpec::default()
    }
}

/// Returns the image and its pull policy.
pub(super) fn image(cluster: &ConclaveCluster) -> (String, String) {
    let image = &cluster.spec.image;
    let repository = if image.repository.is_empty() { REPOSITORY } else { &image.repository };
    let tag = if image.tag.is_empty() { &cluster.spec.version } else { &image.tag };
    let tag_or_digest = image.digest.as_ref().map_or_else(|| format!(":{tag}"), |digest| format!("@{digest}"));
    let policy = match image.pull_policy {
        PullPolicy::IfNotPresent => "IfNotPresent",
        PullPolicy::Always => "Always",
        PullPolicy::Never => "Never",
    };
    (format!("{repository}{tag_or_digest}"), policy.to_owned())
}

fn mount(name: &str, path: &str) -> VolumeMount {
    VolumeMount { name: name.to_owned(), mount_path: path.to_owned(), ..VolumeMount::default() }
}

/// Returns the mount of the member's disk.
pub(super) fn data_mount() -> VolumeMount {
    mount(DATA_VOLUME, DATA_MOUNT_PATH)
}

fn container(cluster: &ConclaveCluster, serial: Serial, start: &Start) -> Container {
    let (image, pull_policy) = image(cluster);
    let mut ports = vec![CLIENT, PEER, METRICS];
    ports.extend(front_ends::ports(cluster));
    if cluster.spec.discovery.dns {
        ports.extend(front_ends::DNS);
    }

    let mut mounts = vec![data_mount()];
    mounts.extend(needs_tmp_volume(&cluster.spec.pod).then(|| mount(TMP_VOLUME, "/tmp")));
    if Names::of(cluster).has_tls() {
        mounts.push(VolumeMount { read_only: Some(true), ..mount(CERTIFICATES, CERTIFICATES_DIR) });
    }
    mounts.extend(cluster.spec.pod.volume_mounts.iter().cloned().chain(front_ends::mount(cluster)));

    let mut env = if Names::of(cluster).has_tls() { conclavectl_environment() } else { Vec::new() };
    env.extend(cluster.spec.pod.env.iter().cloned());
    if let Start::Recover { lost } = start {
        // With this variable, `conclavectl recover` leaves data alone that it has already converted.
        let name = "CONCLAVECTL_LOST_CLUSTER_ID".to_owned();
        let value = Some(format!("{:x}", lost.0));
        env.push(EnvVar { name, value, value_from: None });
    }

    // A recovery runs conclavectl instead of the server, so there is nothing to probe.
    let recovers = matches!(start, Start::Recover { .. });
    // Each probe runs every `period_s`, and Kubernetes acts once it has failed for `limit_s`.
    let probe = |path, period_s: i32, limit_s: i32| (!recovers).then(|| http_probe(path, period_s, limit_s / period_s));
    Container {
        name: "conclave".to_owned(),
        image: Some(image),
        image_pull_policy: Some(pull_policy),
        command: recovers.then(|| vec!["conclavectl".to_owned()]),
        args: Some(arguments(cluster, serial, start)),
        env: (!env.is_empty()).then_some(env),
        ports: Some(ports.into_iter().map(Port::in_container).collect()),
        resources: Some(resources(cluster)),
        security_context: Some(restricted()),
        volume_mounts: Some(mounts),
        // Start-up reads the log and may wait for other members, which a restart would not speed up. Allow 30 minutes.
        startup_probe: probe("/livez", 5, 30 * 60),
        liveness_probe: probe("/livez", 10, 60),
        readiness_probe: probe("/readyz", 5, 15),
        lifecycle: (cluster.spec.discovery.dns && !recovers).then(drain_dns),
        ..Container::default()
    }
}

fn drain_dns() -> Lifecycle {
    let sleep = LifecycleHandler { sleep: Some(SleepAction { seconds: DNS_DRAIN_S }), ..LifecycleHandler::default() };
    Lifecycle { pre_stop: Some(sleep), ..Lifecycle::default() }
}

fn http_probe(path: &str, period_s: i32, failures: i32) -> Probe {
    let port = IntOrString::String("metrics".to_owned());
    Probe {
        http_get: Some(HTTPGetAction { path: Some(path.to_owned()), port, ..HTTPGetAction::default() }),
        period_seconds: Some(period_s),
        timeout_seconds: Some(5),
        failure_threshold: Some(failures),
        ..Probe::default()
    }
}

fn arguments(cluster: &ConclaveCluster, serial: Serial, start: &Start) -> Vec<String> {
    let names = Names::of(cluster);
    let server = &cluster.spec.server;
    let data_dir = format!("--data-dir={DATA_DIR}");
    if matches!(start, Start::Recover { .. }) {
        return ["recover", "--new-cluster", "--yes-the-others-are-gone", &data_dir].map(str::to_owned).into();
    }

    let scheme = names.scheme();
    let wildcard = wildcard(cluster);
    let mut arguments = vec![
        format!("--name={}", names.member(serial)),
        data_dir,
        format!("--listen-client-urls={scheme}://{wildcard}:{CLIENT_PORT}"),
        format!("--advertise-client-urls={}", names.client_url(serial)),
        format!("--listen-peer-urls={scheme}://{wildcard}:{PEER_PORT}"),
        format!("--initial-advertise-peer-urls={}", names.peer_url(serial)),
        format!("--listen-metrics-urls=http://{wildcard}:{METRICS_PORT}"),
    ];
    arguments.extend(max_learners_argument(cluster));
    if names.has_tls() {
        arguments.extend(tls_arguments(names));
    }

    match start {
        Start::Bootstrap { token } => {
            arguments.push("--initial-cluster-state=new".to_owned());
            arguments.push(format!("--initial-cluster={}={}", names.member(serial), names.peer_url(serial)));
            arguments.push(format!("--initial-cluster-token={token:016x}"));
        }
        Start::Join { through } => {
            let urls: Vec<_> = through.iter().map(|serial| names.peer_url(*serial)).collect();
            arguments.push(format!("--join={}", urls.join(",")));
        }
        Start::Resume { cluster, member } => {
            arguments.push("--resume=true".to_owned());
            arguments.extend(cluster.map(|id| format!("--expect-cluster-id={:x}", id.0)));
            arguments.extend(member.map(|id| format!("--expect-member-id={:x}", id.0)));
        }
        Start::Recover { .. } => unreachable!("this mode builds its own arguments"),
    }

    let mut set = |flag: &str, value: Option<String>| arguments.extend(value.map(|value| format!("--{flag}={value}")));
    set("quota-backend-bytes", server.quota_bytes.map(|bytes| bytes.to_string()));
    if let Some(retention) = &server.auto_compaction {
        let by_number = retention.bytes().all(|byte| byte.is_ascii_digit());
        set("auto-compaction-mode", Some(if by_number { "revision" } else { "periodic" }.to_owned()));
        set("auto-compaction-retention", Some(retention.clone()));
    }
    set("heartbeat-interval", server.heartbeat_ms.map(|ms| ms.to_string()));
    set("election-timeout", server.election_ms.map(|ms| ms.to_string()));
    set("max-request-bytes", server.max_request_bytes.map(|bytes| bytes.to_string()));
    set("log-level", server.log_level.clone());

    arguments.extend(feature_arguments(cluster));
    // The first Pod runs before authentication is enabled, and may hold restored data, so it requires certificates.
    if matches!(start, Start::Bootstrap { .. }) {
        arguments.retain(|argument| argument != CLIENT_CERT_OPTIONAL);
    }
    arguments.extend(server.extra_args.iter().cloned());
    arguments
}

/// Returns the address to listen on. It is part of the template hash, so another choice would restart members.
pub(super) fn wildcard(cluster: &ConclaveCluster) -> &'static str {
    if cluster.spec.service.ip_families.iter().any(|family| family == "IPv6") { "[::]" } else { "0.0.0.0" }
}

/// Returns the flags of the features that are set outside `spec.server`. By default there are none.
fn feature_arguments(cluster: &ConclaveCluster) -> Vec<String> {
    let mut arguments = front_ends::arguments(cluster);
    if cluster.spec.tls.client_certificates == ClientCertificates::Optional {
        arguments.push(CLIENT_CERT_OPTIONAL.to_owned());
    }
    arguments
}

/// Returns the TLS flags. Both ports use the same certificate and CAs. The peer port still rejects client certificates,
/// which lack the members' host name.
fn tls_arguments(names: Names<'_>) -> Vec<String> {
    let mut arguments = Vec::new();
    for port in ["", "peer-"] {
        arguments.extend([
            format!("--{port}cert-file={CERTIFICATES_DIR}/{CERTIFICATE}"),
            format!("--{port}key-file={CERTIFICATES_DIR}/{KEY}"),
            format!("--{port}trusted-ca-file={CERTIFICATES_DIR}/{TRUSTED}"),
            format!("--{port}client-cert-auth=true"),
        ]);
    }
    arguments.push(format!("--peer-cert-allowed-hostname={}", names.shared_member_host()));
    // Matching a peer's address with its certificate needs a reverse lookup, which not every DNS server supports.
    arguments.push("--peer-skip-client-san-verification=true".to_owned());
    arguments
}

/// Returns the environment that points `kubectl exec … -- conclavectl` at the local member.
fn conclavectl_environment() -> Vec<EnvVar> {
    let set = |name: &str, value: String| EnvVar {
        name: format!("CONCLAVECTL_{name}"),
        value: Some(value),
        value_from: None,
    };
    vec![
        set("ENDPOINTS", format!("https://localhost:{CLIENT_PORT}")),
        set("CACERT", format!("{CERTIFICATES_DIR}/{TRUSTED}")),
        set("CERT", format!("{CERTIFICATES_DIR}/{CERTIFICATE}")),
        set("KEY", format!("{CERTIFICATES_DIR}/{KEY}")),
    ]
}

pub(super) fn data_volume(names: Names<'_>, serial: Serial) -> Volume {
    let claim = PersistentVolumeClaimVolumeSource { claim_name: names.member(serial), read_only: None };
    Volume { name: DATA_VOLUME.to_owned(), persistent_volume_claim: Some(claim), ..Volume::default() }
}

fn volumes(names: Names<'_>, serial: Serial) -> Vec<Volume> {
    let mut volumes = vec![data_volume(names, serial)];
    if needs_tmp_volume(&names.0.spec.pod) {
        let empty_dir = Some(EmptyDirVolumeSource::default());
        volumes.push(Volume { name: TMP_VOLUME.to_owned(), empty_dir, ..Volume::default() });
    }
    if names.has_tls() {
        volumes.push(tls_volume(names.0, CERTIFICATES, names.members_secret(), Some(0o440)));
    }
    volumes
}

/// Returns whether the user mounts the volume `tmp` without defining it, as old resources may do. Other Pods get no
/// such volume, because a plain `kubectl drain` refuses to evict a Pod with an `emptyDir`.
fn needs_tmp_volume(pod: &PodSpecPart) -> bool {
    let of_sidecars = pod.sidecars.iter().flat_map(|sidecar| sidecar.volume_mounts.iter().flatten());
    of_sidecars.chain(&pod.volume_mounts).any(|mount| mount.name == TMP_VOLUME)
        && pod.volumes.iter().all(|volume| volume.name != TMP_VOLUME)
}
