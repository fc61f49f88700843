//! `lock`.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
    process::Command,
    time::Duration,
};

use conclave_wire::v3lockpb::{LockRequest, lock_client::LockClient};

use super::{
    Session, bytes, program, rpc,
    session::{Held, Holding},
};
use crate::{
    cli::{Globals, Lock},
    client::{Deadline, Repeat},
    failure::Failure,
    print::Printable,
};

const EXPIRED: &str = "session expired";

pub(super) async fn run(globals: &Globals, args: Lock) -> Result<(), Failure> {
    let mut words = args.args.into_iter();
    let Some(name) = words.next() else {
        return Err(Failure::bad_args("lock takes a lock name argument and an optional command to execute"));
    };
    let session = Session::new(globals)?;
    let mut held = Held::new(&session, args.ttl).await?;
    let done = hold(&session, &mut held, name, words.collect(), args.kill_after).await;
    held.close().await;
    done
}

async fn hold(
    session: &Session,
    held: &mut Held,
    name: OsString,
    words: Vec<OsString>,
    kill_after: Duration,
) -> Result<(), Failure> {
    let (name, mut client) = (bytes(name), session.client());
    let request = async |lease| {
        // Safe to repeat: a lease has one key in the queue.
        let locked =
            rpc!(client, by Deadline::NEVER, Repeat::Yes, LockClient.lock, LockRequest { name: name.clone(), lease })?;
        Ok((locked.key, locked.header.unwrap_or_default().revision))
    };
    let (found, revision) = held.acquire(&name, request).await?;
    let kv = found.kvs[0].clone();
    if words.is_empty() {
        session.print(&Printable::Get(found))?;
        return held.hold(&kv, EXPIRED).await;
    }
    let prepare = |command: &mut Command| {
        command.env("ETCD_LOCK_KEY", OsStr::from_bytes(&kv.key));
        command.env("ETCD_LOCK_REV", revision.to_string());
        command.env("CONCLAVE_LOCK_TOKEN", kv.create_revision.to_string());
    };
    program::check_status(program::supervise(held, &name, &Holding::Key(&kv), &words, kill_after, prepare).await?)
}
