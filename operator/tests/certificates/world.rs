//! Models an API server with Secrets, members that load them at arbitrary times, and clients.

use std::collections::BTreeMap;

use conclave_operator::{
    certificates::{CertificateState, Next, Unusable, credentials, next, progress_of, withheld_users},
    manifest::with_lifetime_of_disks,
    members::Loaded,
    observe::Objects,
    plan::{CaFingerprint, Serial},
    resource::{ConclaveCluster, ConclaveOperation, Phase},
};
use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::ResourceExt;
use ring::digest::{SHA256, digest};
use rustls::pki_types::{CertificateDer, pem::PemObject};
use serde_json::{Value, json};

use super::handshake::handshake;

const NOW_S: u64 = 1_790_000_000;

pub(crate) struct World {
    pub(crate) objects: Objects,
    pub(crate) now_s: u64,
    /// The Secret that each member has loaded.
    members: BTreeMap<Serial, Secret>,
    /// The Secret of a client that never reloads its files.
    pub(crate) old_client: Option<Secret>,
    /// Whether members must trust the operator at every step.
    pub(crate) is_known: bool,
    /// A delivered copy that cannot be renewed.
    pub(crate) outdated_copy: Option<&'static str>,
    pub(crate) is_auth_on: bool,
}

impl World {
    pub(crate) fn new(tls: &Value) -> Self {
        let spec = serde_json::from_value(json!({ "version": "0.4.1", "tls": tls })).unwrap();
        let mut cluster = ConclaveCluster::new("orders", spec);
        cluster.metadata.namespace = Some("shop".to_owned());
        let objects = Objects {
            cluster,
            pods: Vec::new(),
            claims: Vec::new(),
            secrets: Vec::new(),
            operations: Vec::new(),
            users: Vec::new(),
            nodes: BTreeMap::new(),
        };
        Self {
            objects,
            now_s: NOW_S,
            members: BTreeMap::new(),
            old_client: None,
            is_known: true,
            outdated_copy: None,
            is_auth_on: true,
        }
    }

    pub(crate) fn secret(&self, name: &str) -> Secret {
        self.objects.secret(name).unwrap().clone()
    }

    pub(crate) fn sync_ca_owner(&mut self) {
        let aligned = with_lifetime_of_disks(&self.objects.cluster, self.secret("orders-authority"));
        self.objects.secrets.retain(|old| old.name_any() != aligned.name_any());
        self.objects.secrets.push(aligned);
    }

    pub(crate) fn start_members(&mut self, count: u32) {
        let given = self.secret("orders-members");
        self.members = (0..count).map(|serial| (Serial(serial), given.clone())).collect();
    }

    pub(crate) fn request_rotation(&mut self, client_seconds: i32) {
        let task = json!({ "rotateAuthority": { "clientSeconds": client_seconds } });
        let operation: ConclaveOperation = serde_json::from_value(json!({
            "apiVersion": "conclave.dev/v1alpha1",
            "kind": "ConclaveOperation",
            "metadata": { "name": "another", "uid": "one" },
            "spec": { "cluster": "orders", "task": task },
        }))
        .unwrap();
        self.objects.operations = vec![operation];
    }

    pub(crate) fn progress(&self) -> Phase {
        progress_of(&self.objects.operations[0], &self.objects, self.now_s).phase
    }

    pub(crate) fn next(&self, loaded: Option<&BTreeMap<Serial, Option<Loaded>>>) -> Result<Next, Unusable> {
        let withheld = withheld_users(&self.objects, |_| self.is_auth_on);
        next(&self.objects, "lab.example", self.now_s, loaded, self.outdated_copy, &withheld)
    }

    /// Reconciles until nothing is left to do, and returns the reason for each step.
    pub(crate) fn settle(&mut self) -> Vec<&'static str> {
        let (mut reasons, mut loaded) = (Vec::new(), None);
        loop {
            match self.next(loaded.as_ref()).unwrap() {
                Next::Write { secret, reason } => {
                    self.objects.secrets.retain(|old| old.name_any() != secret.name_any());
                    self.objects.secrets.push(*secret);
                    reasons.push(reason);
                    loaded = None;
                    self.check();
                }
                Next::QueryMembers => {
                    loaded = Some(self.members.iter().map(|(serial, has)| (*serial, Some(read(has)))).collect())
                }
                Next::Idle(CertificateState::Valid { until_s }) => {
                    assert!(until_s > self.now_s);
                    return reasons;
                }
                Next::Idle(CertificateState::Rotating(description)) => {
                    loaded = None;
                    self.wait(&description);
                    self.check();
                }
            }
        }
    }

    /// Lets a member load its new files, or waits for clients.
    fn wait(&mut self, description: &str) {
        let given = self.secret("orders-members");
        match self.members.values_mut().find(|has| has.data != given.data) {
            Some(behind) => {
                assert!(description.contains("to load"), "{description}");
                *behind = given;
            }
            None if self.outdated_copy.is_some_and(|copy| description.contains(copy)) => self.now_s += 60,
            None => {
                assert!(description.contains("clients"), "{description}");
                self.now_s += 3_600;
            }
        }
    }

    /// Checks that all parties can connect to each other.
    pub(crate) fn check(&self) {
        let host = "orders-0.orders-peers.shop.svc";
        // Members that have loaded the same files would repeat the same handshakes.
        let mut members: Vec<_> = self.members.iter().collect();
        members.dedup_by_key(|(_, secret)| secret.data.clone());

        for &(serial, member) in &members {
            for &(_, other) in &members {
                self.handshake(other, member, host).unwrap_or_else(|error| panic!("a member to {serial}: {error}"));
            }
            if !self.is_known {
                continue;
            }
            self.handshake(&self.operator(), member, host)
                .unwrap_or_else(|error| panic!("the operator to {serial}: {error}"));
            let client = self.secret("orders-client");
            self.handshake(&client, member, "orders").unwrap_or_else(|error| panic!("a client to {serial}: {error}"));
            // The old client works until its CA is removed.
            let given = read(&self.secret("orders-members")).trusted;
            if let Some(old) = self.old_client.as_ref().filter(|old| read(old).trusted.is_subset(&given)) {
                self.handshake(old, member, "orders")
                    .unwrap_or_else(|error| panic!("an old client to {serial}: {error}"));
            }
        }
    }

    /// Checks that both sides accept each other at the current time.
    pub(crate) fn handshake(&self, client: &Secret, server: &Secret, host: &str) -> Result<(), rustls::Error> {
        handshake(self.now_s, client, server, host)
    }

    fn operator(&self) -> Secret {
        let presented = credentials(&self.objects, self.now_s).unwrap();
        let data = [("ca.crt", presented.trusted), ("tls.crt", presented.certificate), ("tls.key", presented.key)];
        let data = data.map(|(name, text)| (name.to_owned(), ByteString(text.into_bytes())));
        Secret { data: Some(data.into()), ..Secret::default() }
    }
}

/// Returns the Secret's contents as a member would report them.
fn read(secret: &Secret) -> Loaded {
    let fingerprints = |name: &str| {
        let text = secret.data.as_ref().unwrap()[name].0.clone();
        CertificateDer::pem_slice_iter(&text)
            .map(|one| digest(&SHA256, &one.unwrap()).as_ref().try_into().unwrap())
            .collect::<Vec<[u8; 32]>>()
    };
    Loaded {
        presented: fingerprints("tls.crt")[0],
        trusted: fingerprints("ca.crt").into_iter().map(CaFingerprint).collect(),
    }
}
