//! Loads the certificates of a kubeconfig. They are read and verified as in Go, which accepts more than rustls does.

use std::path::Path;

use base64::{Engine, engine::general_purpose::STANDARD};
use conclave_net::tls::{self, File, Pair, TlsFlags, TrustPolicy};
use kube::{
    Config,
    client::ConfigExt,
    config::{AuthInfo, Cluster},
};
use rustls::ClientConfig;
use secrecy::ExposeSecret;

use super::Error;

pub(super) fn client_config(config: &Config, cluster: &Cluster) -> Result<ClientConfig, Error> {
    let data = cluster.certificate_authority_data.as_deref();
    let trust = match file("certificate-authority", data, cluster.certificate_authority.as_deref())? {
        _ if cluster.insecure_skip_tls_verify == Some(true) => TrustPolicy::Any,
        Some(file) => TrustPolicy::File(file),
        None => TrustPolicy::System,
    };

    // Only kube can get a certificate from an `exec` command. It also presents an expired one, as kubectl does, so that
    // a token beside it still counts. The empty list keeps it from loading the system's CAs.
    let mut only_identity = config.clone();
    only_identity.root_cert = Some(Vec::new());
    match only_identity.rustls_client_config() {
        Ok(loaded) => {
            let mut client = tls::client_config(&TlsFlags::default(), &trust, None)?;
            client.client_auth_cert_resolver = loaded.client_auth_cert_resolver;
            Ok(client)
        }
        // kube refuses X.509 version 1, P-521, and PEM files with other sections.
        Err(error) => {
            let pair = pair(&config.auth_info)?.ok_or(error)?;
            Ok(tls::client_config(&TlsFlags::default(), &trust, Some(&pair))?)
        }
    }
}

fn pair(user: &AuthInfo) -> Result<Option<Pair>, Error> {
    let certificate =
        file("client-certificate", user.client_certificate_data.as_deref(), user.client_certificate.as_deref())?;
    let key =
        file("client-key", user.client_key_data.as_ref().map(ExposeSecret::expose_secret), user.client_key.as_deref())?;
    Ok(certificate.zip(key).map(|(certificate, key)| Pair { certificate, key }))
}

/// Takes the field `FIELD-data`, or else the path in `FIELD`.
fn file(field: &str, data: Option<&str>, path: Option<&str>) -> Result<Option<File>, Error> {
    let Some(data) = data else { return Ok(path.map(|path| File::new(field, Path::new(path)))) };
    let field = format!("{field}-data");
    let content =
        STANDARD.decode(data).map_err(|_| Error::Kubeconfig(format!("the kubeconfig's {field} is not base64")))?;
    Ok(Some(File::embedded(&field, &content)))
}
