//! The settings of the service registry and of xDS.

use std::path::PathBuf;

use conclave_net::url::{Endpoint, Url};

use super::Values;

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RegistryConfig {
    pub listen_xds: Vec<Endpoint>,
    pub anonymous_user: Option<String>,
    pub max_instances: usize,
    pub max_probes: usize,
    pub max_watchers: usize,
    pub probe_methods: Vec<String>,
    pub probe_ca_file: Option<PathBuf>,
}

pub(super) fn check(values: &Values<'_>) -> Result<RegistryConfig, String> {
    let count = |name: &str| match values.size(name)? {
        0 => Err(format!("--{name} must be >0")),
        count => Ok(count),
    };
    let listen_xds = values.endpoints("listen-xds-urls")?;
    listen_xds.iter().filter_map(Endpoint::network).try_for_each(Url::check_bindable)?;

    let methods = values.text("health-checks-methods").to_ascii_uppercase();
    let probe_methods: Vec<_> = methods.split_terminator(',').map(|method| method.trim().to_owned()).collect();
    if let Some(method) = probe_methods.iter().find(|method| method.parse::<http::Method>().is_err()) {
        return Err(format!("--health-checks-methods: {method:?} is not an HTTP method"));
    }

    Ok(RegistryConfig {
        probe_methods,
        probe_ca_file: Some(values.text("health-checks-ca-file")).filter(|path| !path.is_empty()).map(PathBuf::from),
        listen_xds,
        anonymous_user: Some(values.text("registry-anonymous-user")).filter(|user| !user.is_empty()),
        max_instances: count("registry-max-instances")?,
        max_probes: count("registry-max-probes")?,
        max_watchers: count("registry-max-watchers")?,
    })
}
