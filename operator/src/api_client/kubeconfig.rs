//! Reads kubeconfigs by kubectl's rules.

use std::{env, fs, io::ErrorKind, path::PathBuf};

use hyper::Uri;
use kube::{
    Config,
    config::{AuthInfo, Cluster, Kubeconfig, KubeconfigError},
};
use serde::{Serialize, de::DeserializeOwned};
use serde_json::{Map, Value};

use super::{Error, Options};

/// Returns the settings of the selected context, and its cluster. The cluster's CAs and proxy are yet to be applied.
pub(super) fn select(options: Options<'_>) -> Result<(Config, Cluster), Error> {
    let merged = match options.kubeconfig {
        Some(path) => Kubeconfig::read_from(path).map_err(|error| Error::Kubeconfig(error.to_string()))?,
        None => merge(&default_paths())?,
    };
    let name = options.context.or(merged.current_context.as_deref()).filter(|name| !name.is_empty());
    let name = name.ok_or_else(|| Error::Kubeconfig("the kubeconfig has no current context".to_owned()))?;

    let missing = |what: &str, name: &str| Error::Kubeconfig(format!("the kubeconfig has no {what} {name:?}"));
    let context = merged.contexts.iter().find(|named| named.name == name).and_then(|named| named.context.as_ref());
    let context = context.ok_or_else(|| missing("context", name))?;
    let cluster = merged.clusters.iter().find(|named| named.name == context.cluster);
    let cluster =
        cluster.and_then(|named| named.cluster.as_ref()).ok_or_else(|| missing("cluster", &context.cluster))?;
    let cluster = normalized(cluster)?;
    let user = merged.auth_infos.iter().find(|named| Some(&named.name) == context.user.as_ref());
    let mut user = normalized(&user.and_then(|named| named.auth_info.clone()).unwrap_or_default())?;

    read_token_file(&mut user);
    if let Some(exec) = user.exec.as_mut().filter(|exec| exec.provide_cluster_info) {
        exec.cluster =
            Some((&cluster).try_into().map_err(|error: KubeconfigError| Error::Kubeconfig(error.to_string()))?);
    }

    let server = cluster.server.as_deref().ok_or_else(|| missing("server for the cluster", &context.cluster))?;
    let mut config = Config::new(server_url(server, &cluster, &user)?);
    config.auth_info = user;
    if let Some(namespace) = context.namespace.clone().filter(|namespace| !namespace.is_empty()) {
        config.default_namespace = namespace;
    }
    Ok((config, cluster))
}

fn default_paths() -> Vec<PathBuf> {
    match env::var_os("KUBECONFIG").filter(|list| !list.is_empty()) {
        Some(list) => env::split_paths(&list).filter(|path| !path.as_os_str().is_empty()).collect(),
        None => env::home_dir().map(|home| home.join(".kube/config")).into_iter().collect(),
    }
}

/// Merges the files that exist. The first that has a name or a current context decides.
fn merge(paths: &[PathBuf]) -> Result<Kubeconfig, Error> {
    let mut merged: Option<Kubeconfig> = None;
    for path in paths {
        let invalid = |error: KubeconfigError| Error::Kubeconfig(format!("{}: {error}", path.display()));
        let mut next = match Kubeconfig::read_from(path) {
            Err(KubeconfigError::ReadConfig(error, _)) if error.kind() == ErrorKind::NotFound => continue,
            read => read.map_err(invalid)?,
        };
        // kubectl writes `current-context: ""` to a file that has none.
        next.current_context.take_if(|name| name.is_empty());
        // kube refuses to merge an empty value of these with a given one.
        next.kind = None;
        next.api_version = None;
        merged = Some(merged.unwrap_or_default().merge(next).map_err(invalid)?);
    }
    merged.ok_or_else(|| Error::Kubeconfig(format!("there is no kubeconfig at {paths:?}; set KUBECONFIG")))
}

/// Go takes an empty string for an absent field, and ignores line breaks in base64.
fn normalized<T: Serialize + DeserializeOwned>(section: &T) -> Result<T, Error> {
    let rewrite = || {
        let mut fields: Map<String, Value> = serde_json::from_value(serde_json::to_value(section)?)?;
        for (name, value) in &mut fields {
            if let Value::String(text) = value
                && (name.ends_with("-data") || name == "token")
            {
                text.retain(|character| !matches!(character, '\r' | '\n'));
            }
        }
        fields.retain(|_, value| value.as_str() != Some(""));
        serde_json::from_value(fields.into())
    };
    rewrite().map_err(|error| Error::Kubeconfig(format!("the kubeconfig is invalid: {error}")))
}

/// kubectl prefers a readable `tokenFile` to `token`, and trims its content.
fn read_token_file(user: &mut AuthInfo) {
    let Some(content) = user.token_file.as_ref().and_then(|path| fs::read_to_string(path).ok()) else { return };
    let token = content.trim();
    if !token.is_empty() {
        // Without a token, kube follows the changes of the file. That is better, but it would not trim the content.
        user.token = (token != content).then(|| token.into());
    }
}

/// A server without a scheme speaks TLS if the kubeconfig has settings for that.
fn server_url(server: &str, cluster: &Cluster, user: &AuthInfo) -> Result<Uri, Error> {
    let certificates = [
        &cluster.certificate_authority,
        &cluster.certificate_authority_data,
        &user.client_certificate,
        &user.client_certificate_data,
    ];
    let uses_tls = certificates.into_iter().any(Option::is_some) || cluster.insecure_skip_tls_verify == Some(true);
    let scheme = match (server.contains("://"), uses_tls) {
        (true, _) => "",
        (false, true) => "https://",
        (false, false) => "http://",
    };
    let url = format!("{scheme}{server}").parse();
    url.map_err(|error| Error::Kubeconfig(format!("the kubeconfig's server {server:?} is no URL: {error}")))
}
