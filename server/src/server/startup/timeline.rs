//! Starts the journal behind the timeline, unless `--timeline-bytes` is 0.

use std::sync::Arc;

use conclave_node::{
    datadir::Identity,
    startup::{Node, NodeConfig},
    timeline_feed::TimelineFeed,
};
use conclave_timeline::Journal;
use tokio::runtime::Runtime;

use crate::{config::Config, server::thread_failed};

/// The queue from the node to the journal. It must exist before the node, which must run before the journal.
pub(crate) struct Feed(Option<Arc<TimelineFeed>>);

impl Feed {
    pub(crate) fn attach(config: &Config, node_config: &mut NodeConfig) -> Self {
        node_config.timeline = (config.timeline_bytes > 0).then(conclave_timeline::new_feed);
        Self(node_config.timeline.clone())
    }

    pub(crate) fn start_journal(
        self,
        config: &Config,
        identity: &Identity,
        node: &Node,
        runtime: &Runtime,
    ) -> Result<Option<Arc<Journal>>, String> {
        let Some(feed) = self.0 else { return Ok(None) };
        // A handle spawns a task, so it must be created within a runtime.
        let handle = runtime.block_on(async { node.handle() });
        Journal::start(&config.data_dir, identity, config.timeline_bytes, feed, handle).map(Some).map_err(thread_failed)
    }
}
