//! `get`: reads a key or a range.

use std::ffi::OsString;

use conclave_wire::etcdserverpb::{
    self as pb,
    kv_client::KvClient,
    range_request::{SortOrder, SortTarget},
};

use crate::{
    arguments::{Span, serializable},
    cli::{Get, Globals},
    client::{Client, Deadline, Fault, Repeat, rpc},
    failure::{Failure, code},
    invocation::Invocation,
    moments::{Disagreement, revision_at},
    print::{Format, Printable},
};

pub(super) async fn run(globals: &Globals, args: Get) -> Result<(), Failure> {
    let Get { stream, count_only, print_value_only: values_only, at, .. } = args;
    let mut request = request(args)?;
    let mut invocation = Invocation::new(globals)?;
    let mut client = invocation.client();
    if let Some(time) = at {
        request.revision = revision_at(&mut client, time, Disagreement::UseOlder).await?;
    }

    let deadline = client.deadline();
    let sent = if stream {
        streamed(&mut client, deadline, request).await
    } else {
        fetch_all(&mut client, deadline, request).await
    };
    let response = sent?;

    // As in etcdctl, the output flags are checked only after the request has succeeded.
    if count_only && invocation.printer.format != Format::Fields {
        return Err(Failure::bad_args("--count-only is only for `--write-out=fields`"));
    }
    if values_only {
        if invocation.printer.format != Format::Simple {
            return Err(Failure::bad_args("print-value-only is only for `--write-out=simple`"));
        }
        invocation.printer.values_only = true;
    }
    invocation.print(&Printable::Get(response))
}

async fn fetch_all(
    client: &mut Client,
    deadline: Deadline,
    request: pb::RangeRequest,
) -> Result<pb::RangeResponse, Fault> {
    rpc!(client, by deadline, Repeat::Yes, KvClient.range, request)
}

/// Merges a streamed response. The last chunk carries the header, count and `more`.
async fn streamed(
    client: &mut Client,
    deadline: Deadline,
    request: pb::RangeRequest,
) -> Result<pb::RangeResponse, Fault> {
    let mut parts = rpc!(client, by deadline, Repeat::Yes, KvClient.range_stream, request)?;
    let mut merged = pb::RangeResponse::default();
    loop {
        let part = deadline.limit(parts.message()).await.ok_or(Fault::Deadline { connect_error: None })?;
        let Some(part) = part.map_err(Fault::Status)? else { return Ok(merged) };
        let part = part.range_response.unwrap_or_default();
        merged.kvs.extend(part.kvs);
        merged.header = part.header.or(merged.header);
        merged.more |= part.more;
        merged.count = merged.count.max(part.count);
    }
}

/// Builds the request, validating arguments in etcdctl's order.
pub(super) fn request(args: Get) -> Result<pb::RangeRequest, Failure> {
    let mut words = args.args.into_iter();
    let Some(key) = words.next() else {
        return Err(Failure::bad_args("get command needs one argument as key and an optional argument as range_end"));
    };
    let span = Span::of(args.prefix, args.from_key)?;
    if args.keys_only && args.count_only {
        return Err(Failure::bad_args("`--keys-only` and `--count-only` cannot be set at the same time, choose one"));
    }
    let serializable = serializable(&args.consistency)?;
    let end: Option<OsString> = words.next();
    let (key, range_end) = span.range(key, end)?;
    let (sort_order, sort_target) = sorting(&args.order, &args.sort_by)?;
    check_bounds("Create", args.min_create_rev, args.max_create_rev)?;
    check_bounds("Mod", args.min_mod_rev, args.max_mod_rev)?;

    Ok(pb::RangeRequest {
        key,
        range_end,
        limit: args.limit,
        revision: args.rev.max(0),
        sort_order: sort_order as i32,
        sort_target: sort_target as i32,
        serializable,
        keys_only: args.keys_only,
        count_only: args.count_only,
        min_mod_revision: args.min_mod_rev.max(0),
        max_mod_revision: args.max_mod_rev.max(0),
        min_create_revision: args.min_create_rev.max(0),
        max_create_revision: args.max_create_rev.max(0),
    })
}

fn sorting(order: &str, by: &str) -> Result<(SortOrder, SortTarget), Failure> {
    let sort_order = match order.to_uppercase().as_str() {
        "" => SortOrder::None,
        "ASCEND" => SortOrder::Ascend,
        "DESCEND" => SortOrder::Descend,
        _ => {
            return Err(Failure::new(code::BAD_FEATURE, format!("bad sort order {order}"))
                .hint("--order is ASCEND or DESCEND."));
        }
    };
    let target = match by.to_uppercase().as_str() {
        "" | "KEY" => SortTarget::Key,
        "CREATE" => SortTarget::Create,
        "MODIFY" => SortTarget::Mod,
        "VALUE" => SortTarget::Value,
        "VERSION" => SortTarget::Version,
        _ => {
            return Err(Failure::new(code::BAD_FEATURE, format!("bad sort target {by}"))
                .hint("--sort-by is CREATE, KEY, MODIFY, VALUE or VERSION."));
        }
    };
    // This is the default order. Requesting it explicitly makes a server read all keys before applying the limit.
    let sort_order =
        if target == SortTarget::Key && sort_order == SortOrder::Ascend { SortOrder::None } else { sort_order };
    Ok((sort_order, target))
}

fn check_bounds(description: &str, min: i64, max: i64) -> Result<(), Failure> {
    if max > 0 && min > max {
        let text = format!("getMin{description}Rev(={min}) > getMax{description}Rev(={max})");
        return Err(Failure::new(code::BAD_FEATURE, text));
    }
    Ok(())
}
