//! Range.

use std::sync::Arc;

use bytes::Bytes;
use conclave_proto::etcdserverpb as pb;

use super::{
    Api,
    encode::RangeReply,
    frame::{self, Framed},
    metadata::Metadata,
    status::Status,
};
use crate::{
    error::Error,
    mvcc::{self, KeyRange, Published, Query, ReadView},
    state::{self, Request},
};

/// A list this long is read on the runtime: at about 0.2-0.3 µs a key it costs less than two hand-overs to a thread
/// would delay everybody else's calls. It is also the page size of kube-apiserver, twice.
const INLINE_LIMIT: usize = 1000;

pub(super) async fn range(api: &Api, message: Bytes, metadata: Metadata) -> Result<Framed, Status> {
    let request: pb::RangeRequest = frame::decode(message)?;
    state::check_range(&request)?;
    let status = api.handle.status();
    if status.learner && !request.serializable {
        return Err(Error::NotSupportedForLearner.into());
    }
    let asked = Request::Range { key: &request.key, range_end: &request.range_end };
    let view = api.reading(&metadata, request.serializable, &asked).await?;
    let query = state::query(&request)?;
    let header = api.header(view.position.revision, status.term);
    if let Some(reply) =
        Effort::of(&query, &view).at_once(&view, |view| read(api.handle.published(), view, &query, &header))
    {
        return reply?.finish();
    }
    let published = api.handle.published().clone();
    make_long(api, move || read(&published, &view, &query, &header)?.finish()).await
}

/// Makes a reply where it delays nobody, if there is room for it until its client has it.
pub(super) async fn make_long(
    api: &Api,
    make: impl FnOnce() -> Result<Framed, Status> + Send + 'static,
) -> Result<Framed, Status> {
    let room = Arc::clone(&api.rooms.replies);
    let made = api.readers.run(move || {
        room.check()?;
        let reply = make()?;
        let held = room.hold(reply.len());
        Ok(reply.with(held))
    });
    made.await?
}

/// How long a read takes, beside the time that handing it to a thread would take.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Effort {
    /// No longer.
    Lookup,
    /// No longer, unless many keys were deleted there lately: 100,000 of them take 20 ms to step over.
    Scan,
    Long,
}

impl Effort {
    pub(super) fn of(query: &Query, view: &ReadView) -> Self {
        let current = query.revision.0 == 0 || query.revision == view.position.revision;
        let filtered = query.sort.is_some()
            || [query.min_mod, query.max_mod, query.min_create, query.max_create].iter().any(|bound| bound.0 != 0);
        let few = query.count_only || (1..=INLINE_LIMIT).contains(&query.limit);
        match &query.range {
            KeyRange::One(_) => Self::Lookup,
            // At the current revision the count index answers; at a past one every key is looked at.
            _ if current && !filtered && few => Self::Scan,
            _ => Self::Long,
        }
    }

    /// Reads on the runtime. None: it is long, or has turned out to be, and is left to [`make_long`].
    pub(super) fn at_once<T>(self, view: &ReadView, read: impl FnOnce(&ReadView) -> T) -> Option<T> {
        match self {
            Self::Lookup => Some(read(view)),
            Self::Scan => view.view.hastily(|hasty| read(&ReadView { view: hasty, ..*view })),
            Self::Long => None,
        }
    }
}

fn read(
    published: &Published,
    view: &ReadView,
    query: &Query,
    header: &pb::ResponseHeader,
) -> Result<RangeReply, Error> {
    /// A key and a value of the sizes that services mostly keep (Kubernetes: about 1 KiB).
    const LIKELY: usize = 1024;
    let mut reply = RangeReply::new(LIKELY);
    reply.header(header);
    mvcc::read_past(published, view, query.revision, |view| {
        let summary = mvcc::range(&view.view, view.position, query, &mut |version| reply.push(version))?;
        reply.summary(summary);
        Ok(())
    })?;
    Ok(reply)
}
