//! Listen and advertise addresses, and the initial members.

use std::collections::BTreeMap;

use conclave_net::{
    initial_cluster::{InitialClusterError, members_of, named_members, texts},
    url::{Endpoint, Url},
};

use super::{Config, Values, default_host};

/// This member's listen and advertise addresses.
pub(super) struct Addresses {
    pub(super) listen_client_http: Vec<Endpoint>,
    pub(super) listen_client: Vec<Endpoint>,
    pub(super) listen_peer: Vec<Endpoint>,
    pub(super) listen_metrics: Vec<Endpoint>,
    pub(super) advertise_client: Vec<Endpoint>,
    pub(super) advertise_peer: Vec<Endpoint>,
    /// The initial members' peer URLs by name. An error is stored, because only the first start needs the list.
    pub(super) initial_cluster: Result<BTreeMap<String, Vec<Endpoint>>, InitialClusterError>,
    pub(super) seed_urls: Vec<String>,
}

impl Addresses {
    pub(super) fn check(values: &Values<'_>) -> Result<Self, String> {
        let listen_client = values.endpoints("listen-client-urls")?;
        let listen_peer = values.endpoints("listen-peer-urls")?;
        let listen_metrics = values.endpoints("listen-metrics-urls")?;
        let listen_client_http = values.endpoints("listen-client-http-urls")?;
        let for_clients = listen_client.iter().chain(&listen_metrics).chain(&listen_client_http);
        for_clients.chain(&listen_peer).filter_map(Endpoint::network).try_for_each(Url::check_bindable)?;

        // A config file may omit the advertise URLs and keep the default.
        let explicit = values.provided.is_set("listen-client-urls") && !values.provided.from_file;
        if explicit && !values.provided.is_set("advertise-client-urls") {
            return Err("--advertise-client-urls is required when --listen-client-urls is set explicitly".to_owned());
        }
        let mut advertise_client = values.endpoints("advertise-client-urls")?;
        let mut advertise_peer = values.endpoints("initial-advertise-peer-urls")?;

        // A member that listens on `0.0.0.0` advertises this host's address in place of the default `localhost` URL.
        if let ([Endpoint::Network(url)], Some(Endpoint::Network(listen))) =
            (&mut advertise_client[..], listen_client.first())
        {
            default_host::guess(url, "http://localhost:2379", listen);
        }
        if let ([Endpoint::Network(url)], Some(Endpoint::Network(listen))) =
            (&mut advertise_peer[..], listen_peer.first())
        {
            default_host::guess(url, "http://localhost:2380", listen);
        }
        advertise_client.iter().chain(&advertise_peer).try_for_each(Endpoint::check_reachable)?;

        let initial_cluster = if values.provided.v2_discovery {
            Err(InitialClusterError::V2Discovery)
        } else {
            members_of(&values.text("name"), &values.text("initial-cluster"), &advertise_peer)
        };

        // A restart ignores errors in `--initial-cluster`, and does not need this member's own entry.
        let listed = named_members(&values.text("initial-cluster")).unwrap_or_default();
        let mut seeds: Vec<_> = listed.into_values().flatten().chain(values.endpoints("join")?).collect();
        seeds.retain(|url| !advertise_peer.contains(url));

        Ok(Self {
            listen_client_http,
            listen_client,
            listen_peer,
            listen_metrics,
            advertise_client,
            advertise_peer,
            initial_cluster,
            seed_urls: texts(&seeds),
        })
    }
}

impl Config {
    /// Returns the network addresses of all this member's listeners.
    pub(crate) fn listen_urls(&self) -> impl Iterator<Item = &Url> {
        let listeners = [
            &self.listen_client,
            &self.listen_client_http,
            &self.listen_peer,
            &self.listen_metrics,
            &self.zookeeper.listen,
            &self.registry.listen_xds,
            &self.front_ends.listen_consul,
        ];
        listeners.into_iter().flatten().filter_map(Endpoint::network).chain(&self.front_ends.listen_dns)
    }
}
