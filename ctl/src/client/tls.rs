//! Builds the TLS configuration from flags.

use std::{path::Path, sync::Arc};

use conclave_client::{Encryption, Endpoint, rereading};
use conclave_net::tls::{self, File, Pair, TlsFlags, TrustPolicy};
use rustls::ClientConfig;

use crate::{cli::Globals, failure::Failure};

/// Returns `None` if no flag or endpoint requires TLS.
pub(super) fn config(globals: &Globals) -> Result<Option<Arc<ClientConfig>>, Failure> {
    let has_files = [&globals.cacert, &globals.cert, &globals.key].iter().any(|file| !file.is_empty());
    let flags_need_tls = has_files || !globals.insecure_transport || globals.insecure_skip_tls_verify;
    let mut endpoints = globals.endpoints.iter().filter_map(|text| Endpoint::parse(text.trim()).ok());
    if !flags_need_tls && !endpoints.any(|target| target.tls == Encryption::Always) {
        return Ok(None);
    }

    let file = |flag: &str, path: &str| File::new(flag, Path::new(path));
    let trust_policy = if globals.insecure_skip_tls_verify {
        TrustPolicy::Any
    } else if globals.cacert.is_empty() {
        TrustPolicy::System
    } else {
        TrustPolicy::File(file("--cacert", &globals.cacert))
    };
    let presented = match (globals.cert.is_empty(), globals.key.is_empty()) {
        (true, true) => None,
        (false, false) => Some(Pair { certificate: file("--cert", &globals.cert), key: file("--key", &globals.key) }),
        _ => {
            return Err(Failure::bad_args(format!(
                "KeyFile and CertFile must both be present[key: {}, cert: {}]",
                globals.key, globals.cert
            ))
            .hint("Set both --cert and --key."));
        }
    };

    // The next two steps replace the verifier and the certificate with ones that follow their files.
    let presenting = |pair: Option<&Pair>| tls::client_config(&TlsFlags::default(), &TrustPolicy::Any, pair);
    let mut config = presenting(None).map_err(Failure::bad_args)?;
    rereading::trust(&mut config, &[Path::new(&globals.cacert)], move || trust_policy.verifier(&TlsFlags::default()))
        .map_err(Failure::bad_args)?;
    let files = [&globals.cert, &globals.key].map(Path::new);
    rereading::identity(&mut config, &files, move || presenting(presented.as_ref())).map_err(Failure::bad_args)?;
    config.alpn_protocols = vec![b"h2".to_vec()];
    Ok(Some(Arc::new(config)))
}

/// Returns a configuration that skips verification, for probing. Never send sensitive data with it.
pub(crate) fn skip_verification() -> Option<ClientConfig> {
    tls::client_config(&TlsFlags::default(), &TrustPolicy::Any, None).ok()
}
