//! `del`: deletes a key or a range.

use std::{io::IsTerminal, os::unix::ffi::OsStrExt, time::Duration};

use conclave_wire::etcdserverpb::{self as pb, kv_client::KvClient};

use super::revert::{Commands, Scope};
use crate::{
    arguments::{Span, ZERO_BYTE},
    cli::{Del, Globals},
    client::{Repeat, rpc},
    failure::Failure,
    invocation::Invocation,
    print::{Printable, quote},
};

/// Time to cancel a range delete, as in etcdctl.
const PAUSE: Duration = Duration::from_secs(2);

pub(super) async fn run(globals: &Globals, args: Del) -> Result<(), Failure> {
    let is_prefix = args.prefix;
    let request = request(args)?;
    let scope = enclosing_scope(&request, is_prefix);
    let invocation = Invocation::new(globals)?;
    let response = rpc!(invocation.client(), Repeat::No, KvClient.delete_range, request)?;
    let revision = response.header.unwrap_or_default().revision;
    let has_deleted = response.deleted > 0;
    invocation.print(&Printable::Del(response))?;

    // Scripts get only etcdctl's output.
    if has_deleted && std::io::stderr().is_terminal() {
        let undo = Commands::new(globals, scope).undo(revision, revision, /* is_exact */ true);
        eprintln!("Deleted at revision {revision}. To undo it:\n  {undo}");
    }
    Ok(())
}

/// Returns the key or the longest prefix that covers the deleted range.
fn enclosing_scope(request: &pb::DeleteRangeRequest, is_prefix: bool) -> Scope {
    let pb::DeleteRangeRequest { key, range_end, .. } = request;
    if range_end.is_empty() {
        return Scope::Key(key.clone());
    }
    let length = if is_prefix {
        key.len()
    } else if range_end == ZERO_BYTE {
        0
    } else {
        key.iter().zip(range_end.iter()).take_while(|(first, end)| first == end).count()
    };
    Scope::Prefix(key.slice(..length))
}

/// Builds the request, validating arguments in etcdctl's order.
pub(super) fn request(args: Del) -> Result<pb::DeleteRangeRequest, Failure> {
    if args.args.is_empty() || args.args.len() > 2 {
        return Err(Failure::bad_args("del command needs one argument as key and an optional argument as range_end"));
    }
    let span = Span::of(args.prefix, args.from_key)?;
    let mut words = args.args.into_iter();
    let key = words.next().expect("counted above");
    let end = words.next();
    if args.prefix && key.is_empty() && end.is_none() {
        return Err(Failure::bad_args("the prefix is empty, so this would delete every key")
            .hint("Check for an unset variable. If you mean every key, use `conclavectl del --from-key ''`."));
    }
    if let (Some(end), Span::Given, false) = (&end, span, args.range) {
        eprintln!(
            "Warning: Keys between {} and {} will be deleted. Please interrupt the command within next 2 seconds to \
             cancel. You can provide `--range` flag to avoid the delay.",
            quote(key.as_bytes()),
            quote(end.as_bytes())
        );
        std::thread::sleep(PAUSE);
    }
    let (key, range_end) = span.range(key, end)?;
    Ok(pb::DeleteRangeRequest { key, range_end, prev_kv: args.prev_kv })
}
