//! The previous release's `conclavectl` shares a rate limit and a schedule with this one.

use std::collections::BTreeSet;

use anyhow::{Result, ensure};
use conclave_tests::{
    etcdctl::Bare,
    process::{Kind, Options, Server},
    release::Release,
};

fn start() -> Result<(Server, Bare, Bare)> {
    let programs = Release::LATEST.programs()?;
    let server = Server::start(Kind::Conclave, &Options::default())?;
    let released = Bare::new(server.client).by(programs.join("conclavectl"));
    let current = Bare::conclavectl(server.client)?;
    Ok((server, released, current))
}

#[test]
fn both_versions_draw_from_one_bucket_across_a_change_of_its_rate() -> Result<()> {
    let (_server, released, current) = start()?;
    let take = |ctl: &Bare, permits| ctl.run(&["throttle", "l", permits, "24h", "--burst=6", "--now"], "");
    let mut granted = 0;
    for (ctl, permits) in [(&released, "1"), (&current, "1"), (&released, "1"), (&current, "9")] {
        granted += u32::from(take(ctl, permits)?.success);
    }
    ensure!(granted == 4, "{granted} of the first four permits were granted");

    for ctl in [&released, &current, &released, &current] {
        granted += u32::from(take(ctl, "9")?.success);
    }
    ensure!(granted == 6, "{granted} permits were granted from a burst of 6");
    Ok(())
}

#[test]
fn versions_that_alternate_between_two_rates_get_no_more_than_the_higher() -> Result<()> {
    let (_server, released, current) = start()?;
    let mut granted = 0;
    for _ in 0..6 {
        for (ctl, permits) in [(&current, "100"), (&released, "1")] {
            granted += u32::from(ctl.run(&["throttle", "l", permits, "24h", "--now"], "")?.success);
        }
    }
    ensure!(granted == 1, "{granted} permits were granted");
    Ok(())
}

#[test]
fn no_time_runs_twice_while_the_versions_take_turns() -> Result<()> {
    let (_server, released, current) = start()?;
    let run_twice = |ctl: &Bare, schedule| {
        ctl.succeed(["cron", "c", schedule, "--count=2", "--", "printenv", "CONCLAVE_CRON_TIME"], "")
    };
    let run_each = |ctl: &Bare, schedules: [&'static str; 2]| -> Result<String> {
        schedules.into_iter().map(|schedule| run_twice(ctl, schedule)).collect()
    };

    let output = std::thread::scope(|scope| {
        let earlier = scope.spawn(|| run_each(&released, ["* * * * * *"; 2]));
        let later = run_each(&current, ["* * * * * *", "*/2 * * * * *"]);
        anyhow::Ok(earlier.join().expect("the thread does not panic")? + &later?)
    })?;
    ensure!(output.lines().collect::<BTreeSet<_>>().len() == 8, "{output}");
    Ok(())
}
