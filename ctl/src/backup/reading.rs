//! Reads and verifies a backup.

use bytes::Bytes;
use conclave_state::snapshot::{Broken, Passing};
use ring::digest::{Context, SHA256};

use super::{
    manifest::Manifest,
    name::Part,
    place::{Object, Place},
    taking::{count, hex},
    trouble::Doing,
};
use crate::failure::{Failure, code};

/// Bytes per request. The next chunk is prefetched during verification.
pub(super) const PIECE: u64 = 8 << 20;

/// Streams a backup to `each` and verifies it against the manifest. The bytes are valid only if this succeeds.
///
/// # Errors
/// Fails if the backup is missing, corrupt or differs from its manifest, or if `each` fails.
pub(crate) async fn read(
    place: &Place,
    manifest: &Manifest,
    mut each: impl FnMut(&[u8], u64) -> Result<(), Failure>,
) -> Result<(), Failure> {
    place.may_read(manifest)?;
    let name = manifest.parsed_name();
    let bad = |why: &str| {
        Failure::new(code::ERROR, format!("{name} in {}: {why}", place.shown()))
            .hint("Do not restore it. Take another backup, and keep the older ones.")
    };
    let object = place.look(&name.object(Part::Archive)).await?.ok_or_else(|| bad("its snapshot is missing"))?;
    if object.bytes != manifest.archive.bytes {
        return Err(bad(&format!("its snapshot has {} bytes instead of {}", object.bytes, manifest.archive.bytes)));
    }
    let (mut judge, mut digest, mut keys) = (Passing::new(), Context::new(&SHA256), 0);
    let mut ahead = fetch(place, &object, 0);
    let (mut at, mut opener) = (0, place.keys.opener());
    while at < object.bytes {
        let piece = ahead.await.expect("the task neither panics nor is aborted");
        let piece = piece.map_err(|error| place.failed(Doing::Reading, &error))?;
        at += piece.len() as u64;
        ahead = fetch(place, &object, at);
        digest.update(&piece);
        let piece = opener.pass(piece, at == object.bytes).map_err(|why| bad(&why.to_string()))?;
        judge.push(&piece, &mut |records| count(&mut keys, &records)).map_err(|why| bad(&why.to_string()))?;
        each(&piece, object.bytes - at)?;
    }
    ahead.abort();
    let meta = judge.finish(&mut |records| count(&mut keys, &records)).map_err(|why| bad(&why.to_string()))?;
    if hex(digest.finish().as_ref()) != manifest.archive.sha256 {
        return Err(bad("its snapshot does not match the manifest's SHA-256"));
    }
    let says = (manifest.cluster.as_str(), manifest.revision, manifest.index, manifest.term, manifest.keys);
    let cluster = format!("{:016x}", meta.cluster.0);
    if says != (cluster.as_str(), meta.revision.0, meta.index.0, meta.term.0, keys) {
        return Err(bad(&Broken::Another.to_string()));
    }
    Ok(())
}

/// Starts fetching the chunk at `from`. It is empty at the end of the object.
fn fetch(place: &Place, object: &Object, from: u64) -> tokio::task::JoinHandle<object_store::Result<Bytes>> {
    let (place, object, to) = (place.clone(), object.clone(), (from + PIECE).min(object.bytes));
    tokio::spawn(async move { if from < to { place.piece(&object, from, to).await } else { Ok(Bytes::new()) } })
}
