//! Implements `--bootstrap-or-join`, for members that must start with the same flags all their life, as in a StatefulSet.
//!
//! | Data directory | The other initial members | The member |
//! |---|---|---|
//! | Has run | Are not asked | Resumes |
//! | Has never run | Have a quorum | Joins, which the cluster refuses until the lost member has been replaced |
//! | Has never run | Are silent, or have no quorum | Bootstraps, which needs the consent of every initial member |
//!
//! Both choices for a new directory are safe, so a lost response costs only a restart.

use std::time::Duration;

use conclave_net::{tls::Dialer, url::Endpoint};
use conclave_node::{
    datadir::{discard_unstarted_member, has_member, read_identity},
    startup::join::{JoinRequest, JoinResponse},
};
use conclave_storage::{failure::Failure, fs::RealIo};
use futures::{StreamExt, stream::FuturesUnordered};

use super::tls_setup::TlsSetup;
use crate::{
    config::{Config, Mode},
    peer,
    server::{causes, members::sorted_urls},
};

/// Members of a new cluster do not answer while they are asking too, so its first start can take this much longer.
const LOOKUP_TIMEOUT: Duration = Duration::from_secs(2);

/// Returns the mode for this start. `tls` is `None` if the certificates are yet to be generated.
pub(crate) async fn choose(config: &Config, tls: Option<&TlsSetup>) -> Result<Mode, Failure> {
    if config.mode != Mode::BootstrapOrJoin {
        return Ok(config.mode.clone());
    }
    let tls =
        tls.ok_or_else(|| "--bootstrap-or-join cannot be combined with --auto-tls or --peer-auto-tls".to_owned())?;

    let unstarted = match read_identity(&RealIo::read_only(&config.data_dir)) {
        _ if !has_member(&config.data_dir) => None,
        Ok(Some(identity)) if !identity.initialised => Some(identity.member),
        // Opening the directory reports a damaged identity.
        _ => return Ok(Mode::Resume { cluster: None, member: None }),
    };

    let initial = config.initial_cluster.as_ref().map_err(ToString::to_string)?;
    let others = initial.iter().filter(|(name, _)| **name != config.name);
    let urls: Vec<_> = others.flat_map(|(_, urls)| urls.clone()).collect();
    let Ok(Some(response)) = tokio::time::timeout(LOOKUP_TIMEOUT, look_up(config, &tls.dialer, &urls)).await else {
        return Ok(Mode::Bootstrap);
    };

    match response {
        // A refused bootstrap or a repeated restore has left the ID of the member that this one replaces.
        JoinResponse::Expected { member, .. } if unstarted.is_some_and(|stored| stored != member) => {
            tracing::info!("discarding the files of a member that never ran, to join under a new ID");
            discard_unstarted_member(&config.data_dir).map_err(|error| error.to_string())?;
        }
        // A restored directory would not ask again, and would wait for a cluster of its own.
        JoinResponse::AlreadyClaimed(member) if unstarted != Some(member) => {
            return Err(causes::already_claimed(member));
        }
        JoinResponse::Unknown(members) => {
            let known: Vec<_> = members.into_iter().flat_map(|(_, urls)| urls).collect();
            return Err(causes::unexpected(&sorted_urls(&config.advertise_peer).join(","), &known.join(",")));
        }
        _ => {}
    }
    Ok(Mode::Join(urls))
}

/// Asks all of `urls` for this member's ID, and returns the first response that a quorum has confirmed.
async fn look_up(config: &Config, dialer: &Dialer, urls: &[Endpoint]) -> Option<JoinResponse> {
    let request = JoinRequest { peer_urls: sorted_urls(&config.advertise_peer), claim: None };
    let urls = sorted_urls(urls);
    let mut replies: FuturesUnordered<_> = urls.iter().map(|url| peer::request_join(dialer, url, &request)).collect();
    while let Some(reply) = replies.next().await {
        match reply {
            Ok((_, JoinResponse::Unavailable)) | Err(_) => {}
            Ok((_, response)) => return Some(response),
        }
    }
    None
}
