//! Locks and elections.

use std::{ffi::OsString, time::Duration};

use chrono::{DateTime, Utc};
use clap::{
    Args,
    builder::{NonEmptyStringValueParser, Resettable},
};
use conclave_net::url::Url;

use super::{CheckTarget, Probing, Supervision, probe, time, value};

/// `lock`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl lock deploy                      hold it until this command is stopped
  conclavectl lock deploy -- ./deploy.sh -v    run a program while it is held
  conclavectl lock --no-wait backup -- ./backup.sh
  conclavectl lock scheduler --check=http://127.0.0.1:8080/health -- ./scheduler
  conclavectl lock web-leader -- conclavectl service register web :8080 --check=/health -- ./web

The program gets ETCD_LOCK_KEY, ETCD_LOCK_REV and the fencing token CONCLAVE_LOCK_TOKEN in its environment. Its exit
code becomes this command's. Signals go to the program. The lock is released when it and its background processes,
including daemons, have exited. The helpers of GnuPG and OpenSSH do not count.

If the lock is lost, about to expire or handed over, or if --check fails, all are stopped and the exit code is 75. If
this command is killed, so are they.

If the program is `conclavectl service register`, its --check is also this command's, unless this one has its own.
That check keeps its interval and timeout. The start period and thresholds are this command's, and by default at least
those of the inner command. An inner --stop-after is then refused.")]
#[command(mut_arg("failures_before_critical", |count| {
    count.help("Consecutive failed probes after which the program is stopped [default: 3]")
}))]
// The options of a check also apply to one that is adopted from a nested command.
#[command(mut_args(|option| {
    if option.get_help_heading() == Some("With --check") { option.requires(Resettable::<clap::Id>::Reset) } else { option }
}))]
#[command(mut_arg("kill_after", |limit| limit.default_value(None).help(
    "Time from a forwarded SIGTERM, SIGINT or SIGQUIT until the program is killed; 0 waits indefinitely \
     [default: 10s, or the --drain and --kill-after of a nested registration]"
)))]
pub(crate) struct Lock {
    /// NAME, and optionally a program with its arguments
    #[arg(value_name = "NAME [PROGRAM ARG...]")]
    pub(crate) args: Vec<OsString>,
    /// TTL of the lock's session, such as 30 or 30s; the program survives an outage of a third of this time
    #[arg(long, default_value = "10", value_parser = value::seconds)]
    pub(crate) ttl: i64,
    /// Exit with code 73 if another client holds the lock
    #[arg(long, conflicts_with = "wait")]
    pub(crate) no_wait: bool,
    /// Exit with code 73 if the lock is not granted within this time [default: wait indefinitely]
    #[arg(long, value_name = "DURATION", value_parser = value::duration)]
    pub(crate) wait: Option<Duration>,
    /// Serve a readiness probe that passes while the lock is held or awaited, such as `http://0.0.0.0:8081`, and wait for a cluster that is down
    #[arg(long, value_name = "URL", value_parser = http_url)]
    pub(crate) ready_url: Option<Url>,
    /// Stop the program if this health check fails: http(s)://HOST:PORT/PATH, tcp://HOST:PORT, grpc://HOST:PORT or exec:COMMAND
    #[arg(long, value_name = "TARGET", value_parser = probe::target)]
    pub(crate) check: Option<CheckTarget>,
    /// Time that the program has to pass --check for the first time; failed probes count from that pass, or after this time [default: 1m]
    #[arg(long, value_name = "DURATION", value_parser = value::duration)]
    pub(crate) start_period: Option<Duration>,
    /// Pass SIGQUIT on without taking it for a request to stop, as for a JVM's thread dump
    #[arg(long)]
    pub(crate) pass_quit: bool,
    #[command(flatten)]
    pub(crate) supervision: Supervision,
    #[command(flatten)]
    pub(crate) probing: Probing,
}

pub(super) fn http_url(text: &str) -> Result<Url, &'static str> {
    Url::parse(text).ok().filter(|url| !url.tls && !url.host.is_empty()).ok_or("expected http://HOST:PORT")
}

/// `locks`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl locks                            all locks, each with its first holder
  conclavectl locks deploy                     the first 50 holders and waiters of one lock
  conclavectl timeline deploy                  its earlier holders
  conclavectl locks /leaders/billing           the queue of a ZooKeeper lock, or the locks below that znode

Host, process, user and time are known for connected Conclave clients. Others show their lease and the first 120 bytes of their value.
Only root sees ZooKeeper's locks. Their first entry is shown, because the clients' recipe decides which entries hold the lock.")]
pub(crate) struct Locks {
    /// The lock or election whose queue to show
    pub(crate) name: Option<OsString>,
}

/// `handover`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl handover scheduler               to the first standby
  conclavectl handover scheduler --to=app-2    to the standby on that host

The holder stops its work, and then releases the lock. The standbys before the successor move to the end of the queue.
All of them must be leader loops of Conclave's packages, or `lock` with a program and without --wait or --no-wait.
Otherwise nothing changes, and the exit code is 1.")]
pub(crate) struct Handover {
    /// The lock or election
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    pub(crate) name: String,
    #[arg(hide = true)]
    pub(crate) args: Vec<String>,
    /// Host of the successor, as `locks NAME` shows it [default: the first standby]
    #[arg(long, value_name = "HOST", value_parser = NonEmptyStringValueParser::new())]
    pub(crate) to: Option<String>,
    /// Token of the successor, if several standbys share a host
    #[arg(long, value_name = "TOKEN", value_parser = clap::value_parser!(i64).range(1..), conflicts_with = "to")]
    pub(crate) to_token: Option<i64>,
    /// Exit with code 1 if the successor does not hold the lock within this time; a holder that was asked still steps down
    #[arg(long, value_name = "DURATION", default_value = "60s", value_parser = value::duration)]
    pub(crate) wait: Duration,
}

/// `timeline`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl timeline scheduler --since=12h   each holder: start, end, host, process, token, and the cause of its end
  conclavectl timeline scheduler --at=03:12    who held it then
  conclavectl timeline payments -w json        the instances of a service

A TIME is 03:12 (the latest past one), \"2027-01-08 03:12\", 2027-01-08T03:12:00Z, or a duration ago such as 90m or 2d.
Times without a zone are in this machine's, which TZ overrides.")]
pub(crate) struct Timeline {
    /// A lock, an election, a service, or a key that Consul's clients lock
    pub(crate) name: OsString,
    /// Leave out the holders and instances that ended before this time
    #[arg(long, value_name = "TIME", value_parser = time)]
    pub(crate) since: Option<DateTime<Utc>>,
    /// Show only the holders or instances at this time
    #[arg(long, value_name = "TIME", value_parser = time, conflicts_with = "since")]
    pub(crate) at: Option<DateTime<Utc>>,
    /// Maximum number of holders or instances, up to 1000; the latest are shown
    #[arg(long, default_value = "100", value_parser = clap::value_parser!(u32).range(1..=1_000))]
    pub(crate) limit: u32,
}

/// `elect`
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Examples:
  conclavectl elect scheduler host-7           lead until this command is stopped
  conclavectl elect scheduler --listen         show the current leader and each change")]
pub(crate) struct Elect {
    /// NAME, and the value to publish as its leader
    #[arg(value_name = "NAME [PROPOSAL]")]
    pub(crate) args: Vec<OsString>,
    /// Follow the leader instead of campaigning
    #[arg(long, short = 'l')]
    pub(crate) listen: bool,
}
