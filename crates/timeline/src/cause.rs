//! Decides why a key ended, and puts that into words.

use conclave_node::handle::notes::SINCE_ELECTION;
use conclave_state::state::EndedKey;
use conclave_wire::conclave::{
    admin::v1::{ClientIdentity, Ending, ending::Cause},
    raft::v1::Note,
};

/// `may_be_from_restore` is set if the key was restored or recovered a short time ago.
pub(crate) fn of(
    ended: &EndedKey,
    note: Option<&Note>,
    owner: Option<&ClientIdentity>,
    may_be_from_restore: bool,
) -> Ending {
    let sender = note.and_then(|note| note.client.as_ref());
    let stated = note.and_then(|note| note.expired.get(&ended.lease.0).or(note.ending.as_ref()));
    match (stated, sender, owner) {
        (Some(stated), ..) if may_be_from_restore && is_unrenewed_since_election(stated) => ending(Cause::Restore, ""),
        (Some(stated), ..) => {
            // Anybody who may delete a key can state a cause.
            let is_owner = |sender: &&ClientIdentity| owner.is_some_and(|owner| has_same_origin(sender, owner));
            let by = sender.filter(|sender| stated.cause() == Cause::Deleted || !is_owner(sender));
            Ending { by: by.cloned(), ..stated.clone() }
        }
        _ if ended.is_replaced => ending(Cause::Unknown, "another write replaced its key"),
        (None, None, _) => ending(Cause::Unknown, ""),
        // etcd's clients release a lock with an ordinary deletion. A client that names its process has a session, which
        // states its releases, and deletes only its former endpoint records.
        (None, Some(sender), Some(owner))
            if has_same_origin(sender, owner) && (owner.pid == 0 || ended.is_endpoint) =>
        {
            ending(Cause::Released, "deleted from the holder's address")
        }
        (None, Some(_), None) if ended.lease.0 != 0 || !ended.is_endpoint => {
            ending(Cause::Unknown, "deleted, perhaps by its holder")
        }
        (None, Some(sender), _) => Ending { by: Some(sender.clone()), ..ending(Cause::Deleted, "") },
    }
}

/// The port does not count, because a client may have reconnected.
fn has_same_origin(a: &ClientIdentity, b: &ClientIdentity) -> bool {
    let [ip_a, ip_b] = [a, b].map(|client| client.address.rsplit_once(':').map(|(ip, _port)| ip));
    a.user == b.user && ip_a == ip_b
}

fn is_unrenewed_since_election(ending: &Ending) -> bool {
    ending.cause() == Cause::LeaseNotRenewed && ending.detail == SINCE_ELECTION
}

fn ending(cause: Cause, detail: &str) -> Ending {
    Ending { cause: cause.into(), detail: detail.to_owned(), ..Ending::default() }
}

pub(crate) fn is_abnormal(ending: &Ending) -> bool {
    !matches!(ending.cause(), Cause::Unknown | Cause::Released | Cause::HandedOver)
}

/// Returns the ending with its text, and without the parts that only root may see.
pub(crate) fn for_reader(mut ending: Ending, is_root: bool) -> Ending {
    ending.by.take_if(|_| !is_root);
    ending.text = match ending.cause() {
        Cause::Unknown => "unknown",
        Cause::Released => "released",
        Cause::ProgramExited => "program exited",
        Cause::ProgramKilled => "program killed",
        Cause::FailedCheck => "failed its check",
        Cause::ConnectionClosed => "connection closed",
        Cause::FellSilent => "fell silent",
        Cause::LeaseNotRenewed => "lease not renewed",
        Cause::Deleted => "deleted or revoked",
        Cause::Restore => "lease not renewed after a restore",
        Cause::HandedOver => "handed over",
    }
    .to_owned();

    if !ending.detail.is_empty() {
        ending.text.extend([if ending.detail == SINCE_ELECTION { " " } else { ": " }, &ending.detail]);
    }

    let (user, address) = ending.by.as_ref().map_or(("", ""), |by| (&by.user, &by.address));
    let parts = [(" by ", user), (" from ", address)].into_iter().filter(|(_, part)| !part.is_empty());
    let sender: String = parts.flat_map(<[&str; 2]>::from).collect();
    if ending.cause() == Cause::Deleted && ending.detail.is_empty() {
        ending.text += &sender;
    } else if !sender.is_empty() {
        ending.text += &format!(" (sent{sender})");
    }
    ending
}
