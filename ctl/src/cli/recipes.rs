//! Arguments of the commands that expose the client library's recipes.

use std::{ffi::OsString, time::Duration};

use clap::{Args, Subcommand};
use conclave_client::Schedule;

use super::{Supervision, value};

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Recipe {
    /// Manage job queues; each job runs at least once, on one worker at a time
    #[command(
        subcommand,
        after_help = "\
Examples:
  conclavectl queue create pictures --max-attempts=3
  ls *.png | conclavectl queue put pictures
  conclavectl queue work pictures -- xargs -d '\\n' optipng
  conclavectl queue dead pictures"
    )]
    Queue(Queue),
    /// Manage topics: ordered records for consumer groups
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
    /// Assign keys to nodes and plan moves between them
    #[command(
        subcommand,
        after_help = "\
Examples:
  conclavectl ring create users
  conclavectl ring plan users db1 db2 db3=2
  conclavectl ring owner users anna"
    )]
    Ring(Ring),
    /// Show the owner of each shard of an assigner
    Shards { name: String },
    /// Show unfinished two-phase transactions and the participants that they wait for
    Transactions { name: String },
    /// Show unfinished sagas and their last errors
    Sagas { name: String },
    /// Run a program on a schedule, on one machine at a time, or show its last run
    #[command(after_help = "\
Examples:
  conclavectl cron reports '0 3 * * *' -- ./report.sh
  conclavectl cron reports                     show the last run and its result

The program gets CONCLAVE_CRON_TIME (seconds since 1970) and CONCLAVE_CRON_TOKEN. No scheduled time runs twice.
Runs never overlap, so one that hangs blocks the schedule on all machines until --time-limit stops it.")]
    #[command(mut_arg("words", |words| words.required(false).requires("schedule")))]
    Cron {
        name: String,
        /// Minute, hour, day, month and weekday in UTC, optionally preceded by the second
        #[arg(requires = "words")]
        schedule: Option<Schedule>,
        /// Stop a run that takes longer than this, and record it as failed; 0 sets no limit [default: 0]
        #[arg(long, value_name = "DURATION", value_parser = value::duration, requires = "words")]
        time_limit: Option<Duration>,
        #[command(flatten)]
        program: Program,
    },
    /// Wait for a permit from a shared rate limiter
    #[command(after_help = "Examples:\n  conclavectl throttle reboots 1 10m && reboot")]
    Throttle {
        name: String,
        /// Number of permits per TIME
        permits: u32,
        /// Length of the period, such as 10m
        #[arg(value_name = "TIME", value_parser = millis)]
        per_ms: u32,
        /// Number of permits that can accumulate while idle [default: the stored value, or 1]
        #[arg(long)]
        burst: Option<u32>,
        /// Fail instead of waiting
        #[arg(long)]
        now: bool,
    },
    /// Manage feature flags with gradual rollout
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
    /// Time until another machine takes over if this one is unreachable, such as 30 or 30s; the program is stopped first
    #[arg(long, default_value = "10", value_parser = value::seconds)]
    pub(crate) ttl: i64,
    #[command(flatten)]
    pub(crate) supervision: Supervision,
    /// Exit after this many runs
    #[arg(long)]
    pub(crate) count: Option<u64>,
    #[arg(value_name = "PROGRAM", last = true, required = true)]
    pub(crate) words: Vec<OsString>,
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Queue {
    /// Create a queue, or change only the given limits
    Create {
        name: String,
        /// Maximum number of jobs, including claimed and dead ones [new queue: 100000]
        #[arg(long)]
        max_jobs: Option<u32>,
        /// Attempts before a job becomes a dead letter [new queue: 5]
        #[arg(long)]
        max_attempts: Option<u32>,
        /// How long a claim lasts unless it is extended [new queue: 30s]
        #[arg(long, value_parser = millis)]
        visibility: Option<u32>,
        /// How long the key of `put --once` is remembered [new queue: 1h]
        #[arg(long, value_parser = millis)]
        remember: Option<u32>,
    },
    /// Add a job, or one per non-blank line of the standard input, and print the IDs
    Put {
        name: String,
        body: Option<OsString>,
        /// Priority from 0 to 255; higher runs first
        #[arg(long, default_value_t = 0)]
        priority: u8,
        /// Time before the job may run
        #[arg(long, default_value = "0s", value_parser = value::duration)]
        delay: Duration,
        /// Skip the job if one with this key was added recently
        #[arg(long, value_name = "KEY", requires = "body")]
        once: Option<String>,
    },
    /// Run a program for each job, with its body as input; it is done if the program succeeds
    #[command(after_help = "\
Examples:
  conclavectl queue work pictures -- xargs -d '\\n' optipng

The program gets CONCLAVE_JOB_ID, CONCLAVE_JOB_ATTEMPT and CONCLAVE_JOB_TOKEN. Its claim is extended while it runs.")]
    Work {
        name: String,
        /// Delay before a failed job runs again
        #[arg(long, default_value = "5s", value_parser = value::duration)]
        retry_in: Duration,
        #[command(flatten)]
        program: Program,
    },
    /// Count the jobs of a queue by state
    Status { name: String },
    /// Show the jobs whose attempts are used up
    Dead { name: String },
    /// Queue a dead letter again and reset its attempts
    Revive { name: String, id: String },
    /// Delete a dead letter
    Discard { name: String, id: String },
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Topic {
    /// Create a topic, or change only the given limits
    Create {
        name: String,
        /// Number of partitions, which limits the consumers of a group; cannot be changed [new topic: 16]
        #[arg(long)]
        partitions: Option<u32>,
        /// Retention limit per partition [new topic: 100000]
        #[arg(long)]
        keep_records: Option<u64>,
        /// Retention limit per partition [new topic: 67108864]
        #[arg(long)]
        keep_bytes: Option<u64>,
        /// Maximum age of a record [new topic: 168h]
        #[arg(long, value_parser = value::duration)]
        keep_for: Option<Duration>,
        /// Also drop records that a group has not committed, or that no group reads, instead of refusing appends [new topic: true if a limit is lowered]
        #[arg(long, default_missing_value = "true", num_args = 0..=1, require_equals = true, value_parser = value::boolean)]
        drop_unread: Option<bool>,
    },
    /// Append a value, or each non-blank line of the standard input, to the partition of a key
    Append {
        name: String,
        #[arg(value_name = "KEY")]
        record_key: OsString,
        value: Option<OsString>,
    },
    /// Join a consumer group, and print its records or run a program for each batch of them
    #[command(after_help = "\
Examples:
  conclavectl topic consume orders billing
  conclavectl topic consume orders billing -w json -- ./bill.py

The program reads up to 64 records of one partition from its standard input, one per line. They are committed if it succeeds.
It gets CONCLAVE_TOPIC_PARTITION, CONCLAVE_TOPIC_OFFSET and CONCLAVE_TOPIC_TOKEN.
Without a program, records are committed once they are printed, so a pipe needs --at-most-once or --count.")]
    #[command(mut_arg("count", |count| count.help("Exit after this many records are committed")))]
    #[command(mut_arg("words", |words| words.required(false)))]
    Consume {
        name: String,
        group: String,
        /// Delay before a failed batch runs again; other partitions continue meanwhile
        #[arg(long, default_value = "5s", value_parser = value::duration)]
        retry_in: Duration,
        /// Allow printing into a pipe, although its reader loses records if it crashes
        #[arg(long, conflicts_with = "words")]
        at_most_once: bool,
        #[command(flatten)]
        program: Program,
    },
    /// Show the offsets of each partition, and the lag of a group
    Status { name: String, group: Option<String> },
    /// Set the offset of a group in a partition
    Seek { name: String, group: String, partition: u32, offset: u64 },
    /// Remove a group that has no consumer, so that the topic no longer keeps records for it
    RemoveGroup { name: String, group: String },
    /// Delete expired records from partitions that get no appends
    Trim { name: String },
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Ring {
    /// Create a ring
    Create {
        name: String,
        /// Number of slots; allow ten or more per future node, because it cannot be changed [default: 256]
        #[arg(long)]
        slots: Option<u32>,
    },
    /// Set the nodes of a ring and show the slots that must move
    Plan {
        name: String,
        /// A node without a weight keeps its weight; a new or drained one gets 1
        #[arg(value_name = "NODE[=WEIGHT]", required = true, value_parser = node)]
        nodes: Vec<(String, Option<u32>)>,
        /// Show the moves without saving the plan
        #[arg(long)]
        dry_run: bool,
    },
    /// Show the slots that have not moved yet
    Moves { name: String },
    /// Record that a slot's data has reached its new node
    Moved { name: String, slot: u32, node: String },
    /// Show the node that owns a key
    Owner {
        name: String,
        #[arg(value_name = "KEY")]
        placed: OsString,
    },
}

#[derive(Clone, Debug, Subcommand)]
pub(crate) enum Flag {
    /// Enable a feature for a percentage of subjects
    Set {
        name: String,
        flag: String,
        percent: f64,
        /// Ramp from the current percentage over this time
        #[arg(long, value_parser = millis)]
        over: Option<u32>,
        /// Subjects that always get the feature; replaces the previous list
        #[arg(long, value_delimiter = ',')]
        always: Option<Vec<String>>,
        /// Subjects that never get the feature; replaces the previous list
        #[arg(long, value_delimiter = ',')]
        never: Option<Vec<String>>,
    },
    /// Remove a flag, which disables the feature
    Remove { name: String, flag: String },
    /// List the flags of a service
    List { name: String },
    /// Show whether a feature is enabled for a subject
    Test { name: String, flag: String, subject: String },
}

fn millis(text: &str) -> Result<u32, String> {
    value::duration(text)?.as_millis().try_into().map_err(|_| "it must be below 49 days".to_owned())
}

fn node(text: &str) -> Result<(String, Option<u32>), String> {
    let Some((name, weight)) = text.rsplit_once('=') else { return Ok((text.to_owned(), None)) };
    Ok((name.to_owned(), Some(weight.parse().map_err(|_| "the weight must be an integer")?)))
}
