//! Arguments of the monitoring, benchmark and diagnosis commands.

use std::time::Duration;

use clap::{Args, Subcommand};

use super::value;

/// Alternative metrics endpoints.
#[derive(Clone, Debug, Args)]
pub(crate) struct Metrics {
    /// Metrics URLs, separated by commas, if they differ from the client URLs
    #[arg(long, value_name = "URLS", value_delimiter = ',')]
    pub(crate) metrics_urls: Vec<String>,
}

/// `doctor`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl doctor --endpoints=https://m1:2379 --cacert=ca.pem
  conclavectl doctor -w json | jq -r '.findings[] | select(.weight != \"note\") | .what'

Exits with 1 if there is a current or imminent problem, and otherwise with 0.
It changes nothing, reads at most 10,000 keys or 32 MB, and follows changes for two seconds.")]
pub(crate) struct Doctor {
    #[command(flatten)]
    pub(crate) metrics: Metrics,
}

/// `top`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl top
  conclavectl top --keys                       and which keys change most
  conclavectl top --clients                    and which clients cost most
  conclavectl top --once                       one table, over the last second
  conclavectl top -w json | jq .changes        one object a line

Keys: q quits, the arrows left and right choose the column to sort by, k shows or hides which keys change.
Rates and times are those since the last refresh. Columns without a metric are omitted.")]
pub(crate) struct Top {
    /// Print one table and exit; the default when the output is not a terminal
    #[arg(long)]
    pub(crate) once: bool,
    /// Refresh interval
    #[arg(long, default_value = "1s", value_parser = value::duration)]
    pub(crate) every: Duration,
    /// Show the prefixes that change most; this watches every key
    #[arg(long)]
    pub(crate) keys: bool,
    /// Show the clients that cost most, over all protocols; needs the root role
    #[arg(long)]
    pub(crate) clients: bool,
    #[command(flatten)]
    pub(crate) metrics: Metrics,
}

/// `check …`
#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Check {
    /// Check that the cluster sustains a write rate for a minute
    #[command(after_help = "\
Loads: s is 150 writes a second, m 1,000, l 8,000, xl 15,000.

Example:
  conclavectl check perf --load=m --auto-compact")]
    Perf {
        #[arg(hide = true)]
        args: Vec<String>,
        #[command(flatten)]
        run: CheckRun,
        /// Prefix of the test keys; must be unused
        #[arg(long, default_value = "/etcdctl-check-perf/")]
        prefix: String,
    },
    /// Measure the memory that the first endpoint needs for a number of keys
    #[command(after_help = "\
Loads: s is 10,000 keys of 1 kB, m 100,000, l 1,000,000, xl 3,000,000.

Example:
  conclavectl check datascale --load=s --auto-compact --auto-defrag")]
    Datascale {
        #[arg(hide = true)]
        args: Vec<String>,
        #[command(flatten)]
        run: CheckRun,
        /// Prefix of the test keys; must be unused
        #[arg(long, default_value = "/etcdctl-check-datascale/")]
        prefix: String,
        #[command(flatten)]
        metrics: Metrics,
    },
}

#[derive(Clone, Debug, Args)]
pub(crate) struct CheckRun {
    /// Size of the load: s, m, l or xl
    #[arg(long, default_value = "s")]
    pub(crate) load: String,
    /// Compact the history afterwards
    #[arg(long)]
    pub(crate) auto_compact: bool,
    /// Defragment the members in --endpoints afterwards
    #[arg(long)]
    pub(crate) auto_defrag: bool,
}

/// `bench`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl bench put                        50 clients write as fast as possible
  conclavectl bench put --rate=2000            2,000 writes a second, regardless of latency
  conclavectl bench get --seconds=60 --value-size=4096 -w json
  conclavectl bench lock --keys=1              all clients contend for one lock

Request types: put writes a key; get reads one; txn compares, writes and reads a key; watch writes a key and waits for
its event; lease grants and revokes a lease; lock acquires and releases a lock.

With --rate, latency counts from when a request was due, so it includes queueing. The keys have their own prefix and are
deleted at the end, even after an interrupt. Do not run this against a cluster that serves production traffic.")]
pub(crate) struct Bench {
    /// Type of request
    #[arg(value_name = "put|get|txn|watch|lease|lock")]
    pub(crate) args: Vec<String>,
    /// Number of concurrent requests
    #[arg(long, default_value = "50")]
    pub(crate) clients: usize,
    /// Number of connections, spread over the endpoints
    #[arg(long, default_value = "5")]
    pub(crate) connections: usize,
    /// Duration of the run, such as 30 or 30s
    #[arg(long, default_value = "10", value_parser = run_seconds)]
    pub(crate) seconds: u32,
    /// Requests per second; 0 for no limit
    #[arg(long, default_value = "0")]
    pub(crate) rate: f64,
    /// Number of distinct keys or locks
    #[arg(long, default_value = "10000")]
    pub(crate) keys: u64,
    /// Key size in bytes, without the prefix
    #[arg(long, default_value = "16")]
    pub(crate) key_size: usize,
    /// Value size in bytes
    #[arg(long, default_value = "256")]
    pub(crate) value_size: usize,
    /// Consistency of get: l (linearizable) or s (serializable)
    #[arg(long, default_value = "l")]
    pub(crate) consistency: String,
}

fn run_seconds(text: &str) -> Result<u32, String> {
    u32::try_from(value::seconds(text)?).map_err(|_| format!("it must be between 0 and {} seconds", u32::MAX))
}
