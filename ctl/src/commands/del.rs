//! `del`: deletes a key or a range.

use std::{os::unix::ffi::OsStrExt, time::Duration};

use conclave_wire::etcdserverpb::{self as pb, kv_client::KvClient};

use super::{Invocation, Span, rpc};
use crate::{
    cli::{Del, Globals},
    client::Repeat,
    failure::Failure,
    print::{Printable, quote},
};

/// Time to cancel a range delete, as in etcdctl.
const PAUSE: Duration = Duration::from_secs(2);

pub(super) async fn run(globals: &Globals, args: Del) -> Result<(), Failure> {
    let request = request(args)?;
    let invocation = Invocation::new(globals)?;
    let response = rpc!(invocation.client(), Repeat::No, KvClient.delete_range, request)?;
    invocation.print(&Printable::Del(response))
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
