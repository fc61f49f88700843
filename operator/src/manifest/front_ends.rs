//! Flags, ports and files of the optional front ends. An unset field adds nothing, so that a new field restarts no member.

use k8s_openapi::api::core::v1::{SecretVolumeSource, Volume, VolumeMount};

use super::{labels::Names, pod::wildcard, ports::Port};
use crate::resource::{ConclaveCluster, Console, SecretKey};

pub(super) const ZOOKEEPER: Port = Port::tcp("zookeeper", 2181);
const CONSUL: Port = Port::tcp("consul", 8500);
const XDS: Port = Port::tcp("xds", 18000);
/// Members may not bind port 53.
const DNS_PORT: u16 = 8600;
pub(super) const DNS: [Port; 2] = [Port::udp("dns", DNS_PORT), Port::tcp("dns-tcp", DNS_PORT)];

const SASL_VOLUME: &str = "zookeeper-users";
const SASL_DIR: &str = "/etc/conclave/zookeeper";

/// The ports that the client Service has besides the etcd API. DNS has its own Service.
pub(super) fn ports(cluster: &ConclaveCluster) -> impl Iterator<Item = Port> {
    let spec = &cluster.spec;
    let all = [(spec.zookeeper.enabled, ZOOKEEPER), (spec.discovery.consul, CONSUL), (spec.discovery.xds, XDS)];
    all.into_iter().filter_map(|(enabled, port)| enabled.then_some(port))
}

pub(super) fn arguments(cluster: &ConclaveCluster) -> Vec<String> {
    let discovery = &cluster.spec.discovery;
    let zookeeper = &cluster.spec.zookeeper;
    let host = wildcard(cluster);
    let url = |scheme: &str, plaintext: bool, port: Port| {
        let secure = if Names::of(cluster).has_tls() && !plaintext { "s" } else { "" };
        format!("{scheme}{secure}://{host}:{}", port.number)
    };
    let list = |items: &[String]| (!items.is_empty()).then(|| items.join(","));
    let switch = |on: bool| on.then(|| "true".to_owned());
    let console = cluster.spec.console.map(|mode| match mode {
        Console::Enabled => "on",
        Console::ReadOnly => "read-only",
        Console::Disabled => "off",
    });

    let flags = [
        ("console", console.map(str::to_owned)),
        ("listen-dns", discovery.dns.then(|| format!("{host}:{DNS_PORT}"))),
        ("dns-domain", discovery.dns_domain.clone().filter(|_| discovery.dns)),
        ("dns-allow", list(&discovery.dns_allow).filter(|_| discovery.dns)),
        ("enable-http-sd", switch(discovery.http_sd)),
        ("listen-consul-urls", discovery.consul.then(|| url("http", discovery.plaintext, CONSUL))),
        ("listen-xds-urls", discovery.xds.then(|| url("http", discovery.plaintext, XDS))),
        ("registry-anonymous-user", discovery.anonymous_user.clone()),
        ("health-checks-targets", list(&discovery.health_check_targets)),
        ("listen-zookeeper-urls", zookeeper.enabled.then(|| url("zk", zookeeper.plaintext, ZOOKEEPER))),
        ("zookeeper-allow-anonymous", switch(zookeeper.enabled && zookeeper.allow_anonymous)),
        ("zookeeper-sasl-users-file", sasl_users(cluster).map(|secret| format!("{}/{}", sasl_dir(secret), secret.key))),
    ];
    flags.into_iter().filter_map(|(flag, value)| Some(format!("--{flag}={}", value?))).collect()
}

pub(super) fn volume(cluster: &ConclaveCluster) -> Option<Volume> {
    let secret = SecretVolumeSource { secret_name: Some(sasl_users(cluster)?.name.clone()), ..Default::default() };
    Some(Volume { name: SASL_VOLUME.to_owned(), secret: Some(secret), ..Volume::default() })
}

pub(super) fn mount(cluster: &ConclaveCluster) -> Option<VolumeMount> {
    let mount_path = sasl_dir(sasl_users(cluster)?);
    Some(VolumeMount { name: SASL_VOLUME.to_owned(), mount_path, read_only: Some(true), ..VolumeMount::default() })
}

fn sasl_users(cluster: &ConclaveCluster) -> Option<&SecretKey> {
    cluster.spec.zookeeper.sasl_users_secret.as_ref().filter(|_| cluster.spec.zookeeper.enabled)
}

/// The path includes the Secret's name, so that choosing another Secret changes the flags and replaces the Pods.
fn sasl_dir(secret: &SecretKey) -> String {
    format!("{SASL_DIR}/{}", secret.name)
}
