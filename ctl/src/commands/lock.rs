//! `lock`: holds a lock until a signal arrives, or while a program runs.

use std::{
    ffi::{OsStr, OsString},
    os::unix::ffi::OsStrExt,
    process::Command,
    time::Duration,
};

use bytes::Bytes;

use super::{
    Session, bytes, program,
    session::{Holder, Holding},
};
use crate::{
    cli::{Globals, Lock},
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
    let mut holder = Holder::new(&session, args.ttl).await?;
    let done = hold(&session, &mut holder, name, words.collect(), args.kill_after).await;
    holder.close().await;
    done
}

async fn hold(
    session: &Session,
    holder: &mut Holder,
    name: OsString,
    words: Vec<OsString>,
    kill_after: Duration,
) -> Result<(), Failure> {
    let name = bytes(name);
    let (guard, found) = holder.acquire(session, &name, Bytes::new()).await?;
    if words.is_empty() {
        session.print(&Printable::Get(found))?;
        return holder.hold(&guard, EXPIRED).await;
    }
    let prepare = |command: &mut Command| {
        command.env("ETCD_LOCK_KEY", OsStr::from_bytes(guard.key()));
        command.env("ETCD_LOCK_REV", guard.revision().to_string());
        command.env("CONCLAVE_LOCK_TOKEN", guard.token().to_string());
    };
    program::check_status(program::supervise(holder, &name, &Holding::Lock(&guard), &words, kill_after, prepare).await?)
}
