//! The CA Secret, which only the operator needs.
//!
//! It holds the certificate and key of the *desired* CA and, during a rotation, those of the *former* CA.

use std::collections::BTreeMap;

use k8s_openapi::{ByteString, api::core::v1::Secret};
use kube::ResourceExt;

use super::{
    Unusable,
    authority::{CertificateAuthority, Pair, Subject},
    identity::{CertificateInfo, text},
};
use crate::{
    manifest::{CERTIFICATE, KEY},
    plan,
};

const FORMER_CERTIFICATE: &str = "former.crt";
const FORMER_KEY: &str = "former.key";
/// Annotation holding the UID of the last operation that requested a CA rotation.
const REQUEST: &str = "conclave.dev/request";

pub(super) struct StoredCas {
    /// The CA that should sign certificates.
    pub(super) desired: CertificateAuthority,
    /// The previous CA, kept until it is no longer trusted.
    pub(super) former: Option<CertificateAuthority>,
    /// The UID of the last `ConclaveOperation` that started a rotation.
    pub(super) request: Option<String>,
}

impl StoredCas {
    pub(super) fn read(secret: &Secret) -> Result<Self, Unusable> {
        let read = |certificate, key| {
            CertificateAuthority::read(Pair { certificate: text(secret, certificate)?, key: text(secret, key)? })
        };
        let desired = read(CERTIFICATE, KEY).ok_or_else(|| Unusable::Authority(secret.name_any()))?;
        let request = secret.annotations().get(REQUEST).cloned();
        Ok(Self { desired, former: read(FORMER_CERTIFICATE, FORMER_KEY), request })
    }

    pub(super) fn write(&self, secret: &mut Secret) {
        let mut data = BTreeMap::new();
        let mut insert = |name: &str, pem: &str| {
            data.insert(name.to_owned(), ByteString(pem.as_bytes().to_vec()));
        };
        insert(CERTIFICATE, &self.desired.pair.certificate);
        insert(KEY, &self.desired.pair.key);
        if let Some(former) = &self.former {
            insert(FORMER_CERTIFICATE, &former.pair.certificate);
            insert(FORMER_KEY, &former.pair.key);
        }
        secret.data = Some(data);

        if let Some(uid) = &self.request {
            secret.annotations_mut().insert(REQUEST.to_owned(), uid.clone());
        }
    }

    /// Returns the PEM certificates of the desired CA and any former one. A new member Secret starts by trusting these.
    pub(super) fn trusted(&self) -> BTreeMap<plan::CaFingerprint, String> {
        let all = [Some(&self.desired), self.former.as_ref()].into_iter().flatten();
        all.map(|ca| (plan::CaFingerprint(ca.info.fingerprint), ca.pair.certificate.clone())).collect()
    }

    /// Returns whether the key of the CA that issued `cert` is still available.
    pub(super) fn has_issuer_of(&self, cert: &CertificateInfo) -> bool {
        self.is_former(cert) || self.desired.info.name == cert.issuer
    }

    fn is_former(&self, cert: &CertificateInfo) -> bool {
        self.former.as_ref().is_some_and(|former| former.info.name == cert.issuer)
    }

    /// Issues a certificate. The former CA signs it if that CA also issued `same_issuer_as`. Otherwise the desired CA
    /// signs it, and during a rotation is cross-signed by the former one, for peers that do not trust it yet.
    pub(super) fn sign(
        &self,
        subject: Subject<'_>,
        same_issuer_as: Option<&CertificateInfo>,
        now_s: u64,
    ) -> Result<Pair, rcgen::Error> {
        match &self.former {
            Some(former) if same_issuer_as.is_some_and(|cert| self.is_former(cert)) => {
                former.sign(subject, None, now_s)
            }
            former => self.desired.sign(subject, former.as_ref(), now_s),
        }
    }
}
