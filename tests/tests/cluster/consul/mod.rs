//! Consul's keys, sessions and tokens.

mod keys;
mod lock_history;
mod sessions;
mod tokens;
mod wake_ups;

use anyhow::{Result, ensure};
use conclave_tests::{
    cluster::Cluster,
    consul::Connection,
    consul_keys::KeyClient,
    drop_in::retry_until_ok,
    process::{Kind, metric, succeed},
};

/// A cluster of one member, and a client of its Consul port.
struct Member {
    cluster: Cluster,
    consul: KeyClient,
}

impl Member {
    async fn start() -> Result<Self> {
        let mut cluster = Cluster::plan(Kind::Conclave, 1, 0)?;
        let consul = KeyClient::plan(&mut cluster, 0)?;
        cluster.flags.push("--bcrypt-cost=4".to_owned());
        cluster.start_member(0).await?;
        cluster.wait_for_feature_level(4).await?;
        Ok(Self { cluster, consul })
    }

    async fn ctl(&self, line: &str) -> Result<String> {
        succeed(self.cluster.conclavectl(0, line)?).await
    }

    /// Starts a query at its current index, and waits until it is blocked. `path` must have a query string.
    fn block(&self, client: &KeyClient, path: &str) -> Result<Connection> {
        let before = self.blocked()?;
        let index = client.call("GET", path, "")?.index;
        let connection = client.send("GET", &format!("{path}&index={index}"), "")?;
        self.wait_for_blocked(before + 1.0).map(|()| connection)
    }

    fn blocked(&self) -> Result<f64> {
        metric(self.cluster.members[0].client, "conclave_consul_blocked_queries")
    }

    fn wait_for_blocked(&self, expected: f64) -> Result<()> {
        retry_until_ok(|| {
            let found = self.blocked()?;
            ensure!(found == expected, "{found} queries are blocked instead of {expected}");
            Ok(())
        })
    }
}
