//! Queries of keys and sessions: consistency, permissions and blocking.
//!
//! An answer's *index* is the revision of the last change to the selected data. A client that sends the index it has
//! seen blocks until there is a higher one.

use std::{pin::pin, sync::Arc, time::Duration};

use conclave_api::{Principal, ReadMeter};
use conclave_state::{auth::Access, mvcc::ReadView};
use http::{HeaderValue, StatusCode, header};
use tokio::time::{Instant, sleep_until};

use super::{
    changes::{Subject, Subscription},
    permissions::Permissions,
    selection::{Answer, Selection},
};
use crate::{
    Consul,
    params::Params,
    reply::{self, Error, Reply},
};

/// The longest wait if the client's index is above the answer's. Such an index comes from another cluster or from
/// before a restore, so the client needs the current data. Answering at once would make a client that never lowers its
/// index spin.
const FOREIGN_INDEX_WAIT: Duration = Duration::from_secs(1);

struct Query<'a> {
    consul: &'a Consul,
    selection: Arc<Selection>,
    params: &'a Params,
    principal: &'a Principal,
}

impl Consul {
    pub(crate) async fn query_store(&self, selection: Arc<Selection>, params: &Params, principal: &Principal) -> Reply {
        self.check_not_cut_off(params)?;

        let handle = self.access.handle();
        // Catch up with the leader, unless the client accepts stale data. If such a client's index is ahead of this
        // member, try to catch up anyway, to learn whether the member lags or the index is from another cluster.
        let mut may_lag = false;
        if !self.may_be_stale(params) {
            handle.linearizable().await?;
        } else if params.index > handle.read_view().position.revision.0 {
            let has_leader = handle.status().leader.is_some();
            let has_caught_up = has_leader && handle.linearizable().await.is_ok();
            may_lag = !has_caught_up;
        }

        let is_raw = matches!(*selection, Selection::Key { raw: true, .. });
        let query = Query { consul: self, selection, params, principal };
        let shared_answer = if params.index > 0 { query.wait_for_change(may_lag).await? } else { None };
        let Answer { index, body } = match shared_answer {
            Some(answer) => answer,
            None => query.answer().await?,
        };

        let is_found = body.is_some();
        let mut response = self.indexed(body.unwrap_or_default(), index);
        if !is_found {
            *response.status_mut() = StatusCode::NOT_FOUND;
            response.headers_mut().remove(header::CONTENT_TYPE);
        } else if is_raw {
            // A browser must not run a stored value as a page.
            reply::mark_as_text(response.headers_mut());
            response.headers_mut().insert(header::CONTENT_SECURITY_POLICY, HeaderValue::from_static("sandbox"));
        }
        Ok(response)
    }
}

impl Query<'_> {
    fn authorized_view(&self) -> Result<(Arc<ReadView>, Permissions), Error> {
        let view = self.consul.access.handle().read_view();
        let permissions = Permissions::load(&view, self.principal)?;
        match &*self.selection {
            Selection::Key { key, .. } if !permissions.allow_key(Access::Read, key.as_bytes()) => {
                Err(Error::denied(&format!("this needs read permission on the key {:?}", format!("/consul/kv/{key}"))))
            }
            _ => Ok((view, permissions)),
        }
    }

    async fn index_and_subject(&self) -> Result<(i64, Subject), Error> {
        let (view, _) = self.authorized_view()?;
        let selection = Arc::clone(&self.selection);
        let read = move |view: &ReadView, meter: &mut ReadMeter| Ok(selection.index_and_subject(view, meter));
        let (found, _) = self.consul.access.read_store(&view, read).await?;
        Ok(found)
    }

    async fn answer(&self) -> Result<Answer, Error> {
        let (view, permissions) = self.authorized_view()?;
        let selection = Arc::clone(&self.selection);
        let read = move |view: &ReadView, meter: &mut ReadMeter| selection.answer(view, &permissions, meter);
        let (answer, _) = self.consul.access.read_store(&view, read).await?;
        Ok(answer)
    }

    /// Blocks until the index exceeds the client's or the time is up. If a change ends the wait, this returns the
    /// answer that the woken queries share. After `None`, the caller must read the answer itself.
    ///
    /// `may_lag` says that this member is behind the client's index and could not catch up. That index may then be
    /// valid, so [`FOREIGN_INDEX_WAIT`] does not apply.
    async fn wait_for_change(&self, may_lag: bool) -> Result<Option<Answer>, Error> {
        let Self { consul, params, .. } = self;
        // The jitter spreads out the next requests of clients that woke up together.
        let max_jitter = params.wait / 16;
        let mut deadline = Instant::now() + params.wait + max_jitter.mul_f64(rand::random());
        let mut subject = self.selection.subject();
        loop {
            // Subscribe before reading, so that no change falls in between.
            let subscription = consul.changes.subscribe(&consul.access, subject.clone());
            let (index, current_subject) = self.index_and_subject().await?;
            if index > params.index {
                return Ok(None);
            }
            if current_subject != subject {
                subject = current_subject;
                continue;
            }
            if index < params.index && !may_lag {
                deadline = deadline.min(Instant::now() + FOREIGN_INDEX_WAIT);
            }

            let change_revision = consul.access.waiting(pin!(self.block(&subscription, deadline))).await?;
            match change_revision {
                // Boxed, to keep the future of a blocked query small.
                Some(revision) if revision > params.index => {
                    return Box::pin(self.answer_after(&subscription, revision)).await.map(Some);
                }
                // The client has seen this change, or its revision is unknown. Read the index again.
                Some(_) => {}
                None => return Ok(None),
            }
        }
    }

    /// Returns the revision of the next change, which is 0 if it is unknown, or `None` at the deadline or at shutdown.
    async fn block(&self, subscription: &Subscription<'_>, deadline: Instant) -> Result<Option<i64>, Error> {
        let access = &self.consul.access;
        // Until it returns, the query counts towards the limit on watchers and the gauge of blocked queries.
        let _counted = (access.watch_permit()?, self.consul.metrics.blocked());
        let revision = tokio::select! {
            biased;
            error = self.consul.unable_to_answer(self.params) => return Err(error),
            () = sleep_until(deadline) => {
                // A member that has just been cut off would also see no change, so catch up before answering.
                if !self.consul.may_be_stale(self.params) {
                    Box::pin(access.handle().linearizable()).await?;
                }
                None
            }
            revision = subscription.changed() => Some(revision),
            () = access.stopping() => None,
        };
        // Fails if the caller's credentials became invalid during the wait.
        access.refresh(self.principal)?;
        Ok(revision)
    }

    /// Reads the answer after a change. Queries with the same selection and permissions share one read.
    async fn answer_after(&self, subscription: &Subscription<'_>, revision: i64) -> Result<Answer, Error> {
        let user = {
            let (_, permissions) = self.authorized_view()?;
            permissions.limited_user().map(str::to_owned)
        };
        let shared = subscription.shared_answer((Selection::clone(&self.selection), user));
        let answer = shared.get_or_try_init(|| self.answer()).await?;
        // An etcd client's deletion leaves no tombstone, so the stored index can miss it.
        Ok(Answer { index: answer.index.max(revision), body: answer.body.clone() })
    }
}
