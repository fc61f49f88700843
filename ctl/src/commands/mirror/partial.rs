//! Detects a `--prefix` that covers only a part of Consul's data or of the service registry.
//!
//! That is no error, because the values alone may be wanted, or another mirror may copy the rest.

use conclave_client::Error;

use super::copy::{Mirror, common_keys, has_keys};

/// Keys under `prefix` are complete only together with those under `needs`.
struct Dependency {
    prefix: &'static [u8],
    needs: &'static [u8],
    warning: &'static str,
}

const DEPENDENCIES: [Dependency; 3] = [
    Dependency {
        prefix: b"/consul/kv/",
        needs: b"/consul/~state/",
        warning: "Consul's keys lose their flags and locks, which are outside --prefix; omit the flag to keep them",
    },
    Dependency {
        prefix: b"/consul/~state/checked/",
        needs: b"conclave/registry/",
        warning: "some Consul sessions need health checks outside --prefix. Without those, the destination ends the \
                  sessions, and releases or deletes their keys; omit the flag to keep them",
    },
    Dependency {
        prefix: b"conclave/registry/",
        // A service's records are under its own name.
        needs: b"",
        warning: "service instances lose their health, because their records are outside --prefix; omit the flag to \
                  keep it",
    },
];

/// Returns a warning for each kind of data that the source has, and that the mirror copies only in part.
pub(super) async fn warnings(mirror: &Mirror) -> Result<Vec<String>, Error> {
    let mut warnings = Vec::new();
    for Dependency { prefix, needs, warning } in DEPENDENCIES {
        if !needs.starts_with(&mirror.prefix)
            && let Some(copied) = common_keys(prefix, &mirror.prefix)
            && has_keys(&mirror.source, &copied).await?
        {
            warnings.push(warning.to_owned());
        }
    }
    Ok(warnings)
}
