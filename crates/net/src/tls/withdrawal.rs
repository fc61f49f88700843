//! Detects that the certificate of an open connection has been revoked, or that its CA has left the trusted file.
//!
//! # Invariants
//!
//! - Expiry ends nothing: a chain is verified as of its handshake.
//! - An unreadable or half-written file ends nothing: the last valid list and the last settled CAs apply.

use std::{
    fmt,
    sync::{Arc, Weak},
};

use rustls::pki_types::{CertificateDer, UnixTime};

use super::{
    certificate::CertificateInfo,
    error::InvalidCertificate,
    loaded::BuiltConfig,
    revoked::Revoked,
    trust::{CertificateRole, Trust, TrustedCas},
};
use crate::reload::{Live, State};

/// Repeats the checks of a handshake when their files change.
pub(super) struct RevocationCheck {
    list: Option<ListCheck>,
    cas: Option<CaCheck>,
    is_logged: bool,
}

impl RevocationCheck {
    /// Returns `None` if there is nothing to check.
    pub(super) fn new(list: Option<Arc<Live<Revoked>>>, cas: Option<CaCheck>) -> Option<Self> {
        let list = list.map(|list| ListCheck { list, accepted_by: Weak::new() });
        (list.is_some() || cas.is_some()).then_some(Self { list, cas, is_logged: false })
    }

    /// Checks the connection's `chain` against the files that have changed since the last call.
    pub(super) fn repeat(&mut self, chain: &[CertificateDer<'_>]) -> Result<(), InvalidCertificate> {
        let listed = self.list.as_mut().map_or(Ok(()), |list| list.repeat(chain));
        let verdict = listed.and_then(|()| self.cas.as_mut().map_or(Ok(()), |cas| cas.repeat(chain)));
        if let Err(reason) = &verdict
            && !self.is_logged
        {
            self.is_logged = true;
            tracing::warn!(target: "conclave", error = %reason, "closing an open connection");
        }
        verdict
    }
}

impl fmt::Debug for RevocationCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("RevocationCheck").finish_non_exhaustive()
    }
}

struct ListCheck {
    list: Arc<Live<Revoked>>,
    /// The version of the list that last accepted the chain.
    accepted_by: Weak<Revoked>,
}

impl ListCheck {
    fn repeat(&mut self, chain: &[CertificateDer<'_>]) -> Result<(), InvalidCertificate> {
        let list = &self.list.recent().value;
        if self.accepted_by.as_ptr() != Arc::as_ptr(list) {
            list.check(chain)?;
            self.accepted_by = Arc::downgrade(list);
        }
        Ok(())
    }
}

pub(super) struct CaCheck {
    cas: TrustedCas,
    role: CertificateRole,
    handshake_time: UnixTime,
    /// The CAs that last accepted the chain.
    accepted_by: Arc<Trust>,
    /// The settled CAs at that time. They decide nothing, because they may lack a CA that had just been added.
    settled: Arc<BuiltConfig<Trust>>,
}

impl CaCheck {
    /// Call right after the handshake, with the `state` of `cas` that it used.
    pub(super) fn new(cas: &TrustedCas, state: &State<BuiltConfig<Trust>>, role: CertificateRole) -> Self {
        Self {
            cas: Arc::clone(cas),
            role,
            handshake_time: UnixTime::now(),
            accepted_by: Arc::clone(&state.value.config),
            settled: Arc::clone(&state.settled),
        }
    }

    fn repeat(&mut self, chain: &[CertificateDer<'_>]) -> Result<(), InvalidCertificate> {
        let settled = &self.cas.recent().settled;
        if Arc::ptr_eq(settled, &self.settled) {
            return Ok(());
        }

        // The first test spares thousands of connections a signature check when a CA is only added.
        let trust = &settled.config;
        let (leaf, intermediates) = chain.split_first().ok_or(InvalidCertificate::EmptyChain)?;
        if !trust.includes(&self.accepted_by)
            && !trust.still_accepts(leaf, intermediates, self.handshake_time, self.role)
        {
            return Err(InvalidCertificate::NoLongerTrusted { subject: CertificateInfo::read(leaf)?.subject });
        }

        self.accepted_by = Arc::clone(trust);
        self.settled = Arc::clone(settled);
        Ok(())
    }
}
