//! The command lines and certificates that kubeadm and Bitnami use for etcd.

use std::{net::SocketAddr, path::Path};

use anyhow::Result;
use rcgen::ExtendedKeyUsagePurpose::ClientAuth;

use crate::{
    drop_in::Program,
    pki::{CertOptions, Issued},
    process::free_ports,
    secured::{Ctl, TestCerts},
};

/// kubeadm's etcd setup for one node.
pub struct Kubeadm {
    pub certs: TestCerts,
    /// The client certificate for probes and administrators.
    pub health: Issued,
    /// Client addresses for the local node and for other nodes.
    pub clients: [SocketAddr; 2],
    pub metrics: SocketAddr,
    pub args: Vec<String>,
}

impl Kubeadm {
    /// Kubernetes' `cmd/kubeadm/app/phases/{certs,etcd}`, flag by flag in its order.
    ///
    /// # Errors
    /// If a certificate cannot be made.
    pub fn new(program: &Program) -> Result<Self> {
        const NODE: &str = "control-plane-1";
        let certs = TestCerts::new()?;
        let of_node = |local: SocketAddr| SocketAddr::from(([127, 0, 0, 2], local.port()));
        let ((local, peer), (metrics, _)) = (free_ports()?, free_ports()?);
        let (client, peer) = (of_node(local), of_node(peer));
        let options = CertOptions {
            common_name: NODE,
            hosts: vec![NODE, "localhost", "127.0.0.2", "127.0.0.1"],
            ..CertOptions::default()
        };
        let (server, member) = (certs.ca.issue("server", &options)?, certs.ca.issue("peer", &options)?);
        let options = CertOptions {
            common_name: "kube-etcd-healthcheck-client",
            hosts: Vec::new(),
            usages: vec![ClientAuth],
            ..CertOptions::default()
        };
        let health = certs.ca.issue("healthcheck-client", &options)?;
        let ca = certs.ca.file.display();
        let args = vec![
            format!("--advertise-client-urls=https://{client}"),
            format!("--cert-file={}", server.certificate.display()),
            "--client-cert-auth=true".to_owned(),
            format!("--data-dir={}", program.at("var-lib-etcd").display()),
            "--feature-gates=InitialCorruptCheck=true".to_owned(),
            format!("--initial-advertise-peer-urls=https://{peer}"),
            format!("--initial-cluster={NODE}=https://{peer}"),
            format!("--key-file={}", server.key.display()),
            format!("--listen-client-urls=https://{local},https://{client}"),
            format!("--listen-metrics-urls=http://{metrics}"),
            format!("--listen-peer-urls=https://{peer}"),
            format!("--name={NODE}"),
            format!("--peer-cert-file={}", member.certificate.display()),
            "--peer-client-cert-auth=true".to_owned(),
            format!("--peer-key-file={}", member.key.display()),
            format!("--peer-trusted-ca-file={ca}"),
            "--snapshot-count=10000".to_owned(),
            format!("--trusted-ca-file={ca}"),
            "--watch-progress-notify-interval=5s".to_owned(),
        ];
        Ok(Self { certs, health, clients: [local, client], metrics, args })
    }

    /// etcdctl on the node, with this certificate.
    #[must_use]
    pub fn ctl(&self, cert: &Issued) -> Ctl {
        Ctl::new(self.clients[0], &self.certs, Some(cert))
    }
}

/// Variables that Bitnami's chart sets but etcd does not define.
pub const BITNAMI_ONLY_VARIABLES: [(&str, &str); 6] = [
    ("ETCD_ON_K8S", "yes"),
    ("ETCD_START_FROM_SNAPSHOT", "no"),
    ("ETCD_DISASTER_RECOVERY", "no"),
    ("ETCD_ROOT_PASSWORD", "s3cret-of-root"),
    ("ETCD_CLUSTER_DOMAIN", "etcd-headless.default.svc.cluster.local"),
    ("ETCD_INIT_SNAPSHOTS_DIR", "/init-snapshot"),
];

/// The environment of bitnami's chart, with certificates for clients and members.
#[must_use]
pub fn bitnami(data: &Path, certs: &TestCerts, client: SocketAddr, peer: SocketAddr) -> Vec<(&'static str, String)> {
    let file = |path: &Path| path.display().to_string();
    let (certificate, key) = (file(&certs.good.certificate), file(&certs.good.key));
    let ca = file(&certs.ca.file);
    let own = [
        ("ETCD_NAME", "etcd-0".to_owned()),
        ("ETCD_DATA_DIR", file(data)),
        ("ETCD_LOG_LEVEL", "info".to_owned()),
        ("ETCD_ADVERTISE_CLIENT_URLS", format!("https://{client}")),
        ("ETCD_LISTEN_CLIENT_URLS", format!("https://{client}")),
        ("ETCD_INITIAL_ADVERTISE_PEER_URLS", format!("https://{peer}")),
        ("ETCD_LISTEN_PEER_URLS", format!("https://{peer}")),
        ("ETCD_INITIAL_CLUSTER", format!("etcd-0=https://{peer}")),
        ("ETCD_INITIAL_CLUSTER_TOKEN", "etcd-cluster-k8s".to_owned()),
        ("ETCD_INITIAL_CLUSTER_STATE", "new".to_owned()),
        ("ETCD_AUTO_COMPACTION_MODE", "periodic".to_owned()),
        ("ETCD_AUTO_COMPACTION_RETENTION", "10".to_owned()),
        ("ETCD_AUTO_TLS", "false".to_owned()),
        ("ETCD_CERT_FILE", certificate.clone()),
        ("ETCD_KEY_FILE", key.clone()),
        ("ETCD_CLIENT_CERT_AUTH", "true".to_owned()),
        ("ETCD_TRUSTED_CA_FILE", ca.clone()),
        ("ETCD_PEER_AUTO_TLS", "false".to_owned()),
        ("ETCD_PEER_CERT_FILE", certificate),
        ("ETCD_PEER_KEY_FILE", key),
        ("ETCD_PEER_CLIENT_CERT_AUTH", "true".to_owned()),
        ("ETCD_PEER_TRUSTED_CA_FILE", ca),
    ];
    own.into_iter().chain(BITNAMI_ONLY_VARIABLES.map(|(name, value)| (name, value.to_owned()))).collect()
}
