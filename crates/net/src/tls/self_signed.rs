//! Generates certificates for `--auto-tls` and `--peer-auto-tls`, and keeps them in the data directory as etcd does.

use std::{
    fs,
    io::Write,
    os::unix::fs::{DirBuilderExt, OpenOptionsExt},
    path::{Path, PathBuf},
    time::{Duration, SystemTime},
};

use rcgen::{CertificateParams, DnType, ExtendedKeyUsagePurpose, KeyPair, KeyUsagePurpose};
use rustls::pki_types::UnixTime;

use super::{certificate::CertificateInfo, error::TlsError, files::File};

const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
/// Upper bound on the validity period.
const MAX_YEARS: u64 = 1000;

/// Returns the certificate and key paths in a directory, generating both if they are missing or expired.
///
/// # Errors
/// Fails if they cannot be generated or written.
pub fn make(dir: &Path, hosts: Vec<String>, years: u64) -> Result<(PathBuf, PathBuf), TlsError> {
    let certificate = dir.join("cert.pem");
    let key = dir.join("key.pem");
    if key.exists() && is_valid_now(&certificate) {
        return Ok((certificate, key));
    }

    let failed = |path: &Path| {
        let path = path.to_owned();
        move |error: std::io::Error| TlsError::Write { path, error }
    };
    fs::DirBuilder::new().recursive(true).mode(0o700).create(dir).map_err(failed(dir))?;
    let (pem, secret) = generate(hosts, years).map_err(TlsError::Generate)?;
    // Write the key first. After a crash in between, the next start finds no valid certificate and regenerates both.
    write(&key, &secret).map_err(failed(&key))?;
    write(&certificate, &pem).map_err(failed(&certificate))?;
    tracing::warn!(target: "conclave", file = %certificate.display(), years, "automatically generate certificates");
    Ok((certificate, key))
}

fn is_valid_now(path: &Path) -> bool {
    let Ok(certificates) = File::new("--auto-tls", path).certificates() else { return false };
    CertificateInfo::read(&certificates[0]).is_ok_and(|info| info.check_time(UnixTime::now()).is_ok())
}

/// Returns a new certificate and its key, in PEM form.
fn generate(hosts: Vec<String>, years: u64) -> Result<(String, String), rcgen::Error> {
    let mut params = CertificateParams::new(hosts)?;
    let now = SystemTime::now();
    // Backdate to tolerate clock skew.
    params.not_before = (now - Duration::from_secs(60)).into();
    params.not_after = (now + YEAR * u32::try_from(years.min(MAX_YEARS)).expect("the value was range-checked")).into();
    params.distinguished_name = rcgen::DistinguishedName::new();
    params.distinguished_name.push(DnType::OrganizationName, "conclave");
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let key = KeyPair::generate()?;
    Ok((params.self_signed(&key)?.pem(), key.serialize_pem()))
}

fn write(path: &Path, text: &str) -> std::io::Result<()> {
    let mut file = fs::OpenOptions::new().write(true).create(true).truncate(true).mode(0o600).open(path)?;
    file.write_all(text.as_bytes())?;
    file.sync_all()
}
