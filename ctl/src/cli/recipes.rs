//! The recipes of the client library, for people and scripts.

use std::{ffi::OsString, time::Duration};

use clap::{Args, Subcommand};
use conclave_client::{Schedule, queue::QueueOptions, topic::TopicOptions};

use super::value;

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Recipe {
    /// Jobs that are done at least once, by one worker at a time
    #[command(
        subcommand,
        after_help = "\
Examples:
  conclavectl queue create pictures --max-attempts=3
  ls *.png | conclavectl queue put pictures
  conclavectl queue work pictures -- xargs optipng
  conclavectl queue dead pictures"
    )]
    Queue(Queue),
    /// Records in order, for groups of consumers
    #[command(
        subcommand,
        after_help = "\
Examples:
  conclavectl topic create orders --partitions=8 --keep-for=24h
  conclavectl topic append orders anna paid
  conclavectl topic consume orders billing
  conclavectl topic status orders billing"
    )]
    Topic(Topic),
    /// Which node has which keys, and what moves when nodes change
    #[command(
        subcommand,
        after_help = "\
Examples:
  conclavectl ring create users
  conclavectl ring plan users db1 db2 db3=2
  conclavectl ring owner users anna"
    )]
    Ring(Ring),
    /// Show who has the shards of an assigner
    Shards { name: String },
    /// Show the unfinished transactions of a two-phase coordinator, and on whom they wait
    Transactions { name: String },
    /// Show unfinished sagas, and what keeps them
    Sagas { name: String },
    /// Run a program on a schedule, on one of all machines where this runs
    #[command(after_help = "\
Examples:
  conclavectl cron reports '0 3 * * *' -- ./report.sh

The program finds CONCLAVE_CRON_TIME (seconds since 1970) and CONCLAVE_CRON_TOKEN. No time is run twice.")]
    Cron {
        name: String,
        /// Minute, hour, day, month and weekday in UTC; a sixth field in front is the second
        schedule: Schedule,
        #[command(flatten)]
        program: Program,
    },
    /// Wait for a permit of a rate that all machines share
    #[command(after_help = "Examples:\n  conclavectl throttle reboots 1 10m && reboot")]
    Throttle {
        name: String,
        /// So many …
        permits: u32,
        /// … in this time
        #[arg(value_name = "TIME", value_parser = millis)]
        per_ms: u32,
        /// How many may be had at once after a rest
        #[arg(long, default_value_t = 1)]
        burst: u32,
        /// Fail if there is none now
        #[arg(long)]
        now: bool,
    },
    /// Features that are on for some users, then for more
    #[command(
        subcommand,
        after_help = "\
Examples:
  conclavectl flag set shop new-cart 1 --always=anna
  conclavectl flag set shop new-cart 100 --over=6h
  conclavectl flag test shop new-cart bert"
    )]
    Flag(Flag),
}

#[derive(Clone, Debug, Args)]
pub(crate) struct Program {
    /// Seconds after which others go on if this machine is not heard of; the program is stopped before
    #[arg(long, default_value_t = 10)]
    pub(crate) ttl: i64,
    /// End after so many runs
    #[arg(long)]
    pub(crate) count: Option<u64>,
    #[arg(value_name = "PROGRAM", last = true, required = true)]
    pub(crate) words: Vec<OsString>,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Queue {
    /// Make a queue, or give it these limits
    Create {
        name: String,
        /// Waiting, claimed and dead ones together
        #[arg(long, default_value_t = QueueOptions::default().max_jobs)]
        max_jobs: u32,
        /// Before a job is a dead letter
        #[arg(long, default_value_t = QueueOptions::default().max_attempts)]
        max_attempts: u32,
        /// How long a claim lasts unless it is extended
        #[arg(long, default_value = "30s", value_parser = millis)]
        visibility: u32,
        /// How long the key of `put --once` is known
        #[arg(long, default_value = "1h", value_parser = millis)]
        remember: u32,
    },
    /// Put a job, or each line of the standard input as one; show their ids
    Put {
        name: String,
        body: Option<OsString>,
        /// Higher ones go first, up to 255
        #[arg(long, default_value_t = 0)]
        priority: u8,
        /// It is not run before
        #[arg(long, default_value = "0s", value_parser = value::duration)]
        delay: Duration,
        /// Unless a job of this key was put lately
        #[arg(long, value_name = "KEY", requires = "body")]
        once: Option<String>,
    },
    /// Run a program for each job, with its body as input; it is done if the program succeeds
    #[command(
        after_help = "The program finds CONCLAVE_JOB_ID, CONCLAVE_JOB_ATTEMPT and CONCLAVE_JOB_TOKEN. Its claim is extended while it runs."
    )]
    Work {
        name: String,
        /// When a job that failed is run again
        #[arg(long, default_value = "5s", value_parser = value::duration)]
        retry_in: Duration,
        #[command(flatten)]
        program: Program,
    },
    /// Count its jobs
    Status { name: String },
    /// Show the jobs whose attempts are used up
    Dead { name: String },
    /// Give a dead letter all attempts anew
    Revive { name: String, id: String },
    /// Remove a dead letter for good
    Discard { name: String, id: String },
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Topic {
    /// Make a topic, or give it these limits
    Create {
        name: String,
        /// As many consumers can share the work; it cannot be changed
        #[arg(long, default_value_t = TopicOptions::default().partitions)]
        partitions: u32,
        /// In each partition
        #[arg(long, default_value_t = TopicOptions::default().keep_records)]
        keep_records: u64,
        /// In each partition
        #[arg(long, default_value_t = TopicOptions::default().keep_bytes)]
        keep_bytes: u64,
        /// Older records are dropped
        #[arg(long, default_value = "168h", value_parser = value::duration)]
        keep_for: Duration,
    },
    /// Append a value, or each line of the standard input, to the partition of a key
    Append {
        name: String,
        #[arg(value_name = "KEY")]
        record_key: OsString,
        value: Option<OsString>,
    },
    /// Show records as one of a group, and commit what was shown
    Consume {
        name: String,
        group: String,
        /// End after so many
        #[arg(long)]
        count: Option<usize>,
    },
    /// Show each partition, and where a group stands in it
    Status { name: String, group: Option<String> },
    /// Have a group go on at an offset
    Seek { name: String, group: String, partition: u32, offset: u64 },
    /// Drop what is too old, where nobody appends
    Trim { name: String },
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Ring {
    /// Make a ring
    Create {
        name: String,
        /// Ten or more for each node that there may ever be; it cannot be changed
        #[arg(long, default_value_t = 256)]
        slots: u32,
    },
    /// Say which nodes there are to be, and show what has to move
    Plan {
        name: String,
        #[arg(value_name = "NODE[=WEIGHT]", required = true, value_parser = node)]
        nodes: Vec<(String, u32)>,
        /// Only show it
        #[arg(long)]
        dry_run: bool,
    },
    /// Show what still has to move
    Moves { name: String },
    /// Say that the data of a slot is at the node to which it is to go
    Moved { name: String, slot: u32, node: String },
    /// Show who has a key
    Owner {
        name: String,
        #[arg(value_name = "KEY")]
        placed: OsString,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Flag {
    /// Turn a feature on for so many of 100
    Set {
        name: String,
        flag: String,
        percent: f64,
        /// Go there evenly from the present share
        #[arg(long, value_parser = millis)]
        over: Option<u32>,
        /// Who has it in any case, in the place of those before
        #[arg(long, value_delimiter = ',')]
        always: Option<Vec<String>>,
        /// Who has it in no case, in the place of those before
        #[arg(long, value_delimiter = ',')]
        never: Option<Vec<String>>,
    },
    /// It is off for everybody then
    Remove { name: String, flag: String },
    /// Show all of a service
    List { name: String },
    /// Show whether somebody has it
    Test { name: String, flag: String, subject: String },
}

fn millis(text: &str) -> Result<u32, String> {
    value::duration(text)?.as_millis().try_into().map_err(|_| "it must be below 49 days".to_owned())
}

fn node(text: &str) -> Result<(String, u32), String> {
    let (name, weight) = text.rsplit_once('=').unwrap_or((text, "1"));
    Ok((name.to_owned(), weight.parse().map_err(|_| "a weight is a whole number")?))
}
