//! Fuzzes certificate files, CRL files and peer certificates.

use std::{os::fd::AsRawFd as _, path::PathBuf};

use base64::{Engine as _, engine::general_purpose::STANDARD};
use rustix::fs::{MemfdFlags, memfd_create};
use rustls::pki_types::CertificateDer;

use super::{certificate::CertificateInfo, files::File, revoked::Revoked};

/// The first byte selects whether the rest is a complete file or the content of a PEM block.
pub fn certificates(input: &[u8]) {
    let Some((&selector, rest)) = input.split_first() else { return };
    let file = match selector % 3 {
        0 => rest.to_vec(),
        1 => pem_encode("CERTIFICATE", rest),
        _ => pem_encode("X509 CRL", rest),
    };

    // The loaders need a path, so put the bytes in an in-memory file.
    let memory = memfd_create("certificates", MemfdFlags::CLOEXEC).expect("a file in memory");
    rustix::io::write(&memory, &file).expect("memory takes it");
    let file = File::new("--file", &PathBuf::from(format!("/proc/self/fd/{}", memory.as_raw_fd())));

    let chain = file.certificates().unwrap_or_else(|_| vec![CertificateDer::from(rest)]);
    let readable = chain.iter().all(|one| CertificateInfo::read(one).is_ok());
    assert_eq!(file.describe(&chain, /* is_ca */ true).is_ok(), readable);

    // These may fail, but must not panic.
    let _ = super::leaf::Leaf::new(rest);
    let _ = super::der::integer_pair(rest);
    let _ = file.ca_certificates();
    let _ = file.common_name();
    if let Ok(revoked) = Revoked::load(&file) {
        let _ = revoked.check(&chain);
    }
}

fn pem_encode(label: &str, der: &[u8]) -> Vec<u8> {
    format!("-----BEGIN {label}-----\n{}\n-----END {label}-----\n", STANDARD.encode(der)).into_bytes()
}
