//! The settings of the service registry and of xDS.

use conclave_net::url::{Endpoint, Url};

use super::Values;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryConfig {
    pub listen_xds: Vec<Endpoint>,
    pub anonymous_user: Option<String>,
    pub max_instances: usize,
    pub max_probes: usize,
    pub max_watchers: usize,
}

pub(super) fn check(values: &Values<'_>) -> Result<RegistryConfig, String> {
    let count = |name: &str| match values.size(name)? {
        0 => Err(format!("--{name} must be >0")),
        count => Ok(count),
    };
    let listen_xds = values.endpoints("listen-xds-urls")?;
    listen_xds.iter().filter_map(Endpoint::network).try_for_each(Url::check_bindable)?;
    Ok(RegistryConfig {
        listen_xds,
        anonymous_user: Some(values.text("registry-anonymous-user")).filter(|user| !user.is_empty()),
        max_instances: count("registry-max-instances")?,
        max_probes: count("registry-max-probes")?,
        max_watchers: count("registry-max-watchers")?,
    })
}
