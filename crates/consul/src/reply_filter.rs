//! Applies `?filter` to the entries of a reply while it is encoded.

use std::sync::{Arc, OnceLock};

use bytes::Bytes;
use conclave_api::JsonReply;
use serde::Serialize;
use serde_json::json;

use crate::{Consul, filter::Filter, reply::Error};

/// The `?filter` expression of one request. The default keeps every entry.
#[derive(Default)]
pub(crate) struct ReplyFilter {
    filter: Option<Filter>,
    /// The first error from evaluating the filter. `keeps` runs inside iterators and cannot return it, so
    /// [`Consul::encode_filtered`] reports it after the encoding.
    failure: OnceLock<String>,
}

impl ReplyFilter {
    pub(crate) fn parse(expression: &str) -> Result<Arc<Self>, Error> {
        let filter = (!expression.is_empty()).then(|| Filter::parse(expression)).transpose();
        Ok(Arc::new(Self {
            filter: filter.map_err(|error| Error::internal(error.to_string()))?,
            failure: OnceLock::new(),
        }))
    }

    pub(crate) fn keeps_all(&self) -> bool {
        self.filter.is_none()
    }

    pub(crate) fn keeps(&self, entry: &impl Serialize) -> bool {
        let Some(filter) = &self.filter else { return true };
        if self.failure.get().is_some() {
            return false;
        }
        match filter.matches(&json!(entry)) {
            Ok(is_match) => is_match,
            Err(error) => {
                self.failure.get_or_init(|| error.to_string());
                false
            }
        }
    }
}

impl Consul {
    /// Encodes a reply on a reader thread. It fails if the filter does not fit one of the entries.
    pub(crate) async fn encode_filtered(
        &self,
        filter: Arc<ReplyFilter>,
        write: impl Fn(&mut JsonReply, &ReplyFilter) + Send + Sync + 'static,
    ) -> Result<Bytes, Error> {
        let shared = Arc::clone(&filter);
        let body = self.access.json_reply(move |out| write(out, &shared)).await?;
        filter.failure.get().map_or(Ok(body), |failure| Err(Error::internal(failure)))
    }
}
