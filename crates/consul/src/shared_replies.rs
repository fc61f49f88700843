//! Lets queries with the same question share a reply, while it is being encoded or sent.

use std::{
    cell::RefCell,
    collections::HashMap,
    hash::Hash,
    sync::{Arc, Weak},
};

use bytes::Bytes;
use conclave_state::memory::attach;
use tokio::sync::OnceCell;

use crate::reply::Error;

/// `Q` must include everything that a reply depends on. Only queries and responses own a reply, so it needs no memory
/// beyond their charge.
pub(crate) struct SharedReplies<Q>(RefCell<HashMap<Q, Weak<OnceCell<Bytes>>>>);

impl<Q> Default for SharedReplies<Q> {
    fn default() -> Self {
        Self(RefCell::default())
    }
}

impl<Q: Eq + Hash> SharedReplies<Q> {
    /// Returns the reply to `question`. It calls `encode` only if no other query has that reply or is encoding it.
    pub(crate) async fn get<F: Future<Output = Result<Bytes, Error>>>(
        &self,
        question: Q,
        encode: impl FnOnce() -> F,
    ) -> Result<Bytes, Error> {
        let shared = self.join(question);
        let body = shared.get_or_try_init(encode).await?.clone();
        Ok(attach(body, shared))
    }

    fn join(&self, question: Q) -> Arc<OnceCell<Bytes>> {
        let mut replies = self.0.borrow_mut();
        if let Some(reply) = replies.get(&question).and_then(Weak::upgrade) {
            return reply;
        }

        if replies.len() == replies.capacity() {
            replies.retain(|_, reply| reply.strong_count() > 0);
        }
        let reply = Arc::default();
        replies.insert(question, Arc::downgrade(&reply));
        reply
    }
}
