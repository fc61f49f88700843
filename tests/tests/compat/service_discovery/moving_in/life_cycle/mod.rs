//! Takes machines through random sequences of the steps in their lives, with authentication and TLS. At every revision
//! of the store, a failing instance must be out of service, and a healthy one in service.
//!
//! `LIFE_CYCLE_SEED` makes the long test run only that seed.

mod host;
mod site;
mod watcher;

use std::{env, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_tests::delay::delay;
use rand::{RngExt, SeedableRng, seq::SliceRandom};
use rand_chacha::ChaCha8Rng;

use host::Host;
use site::Site;

/// Longer than a node stays alive without a heartbeat.
const BEYOND_TTL: Duration = Duration::from_secs(14);

#[derive(Clone, Copy, Debug)]
enum Step {
    Edit,
    MistypedEdit,
    /// The service that passes and the one that fails change places.
    SwitchRoles,
    RestartApplication,
    RestartAgent,
    CleanReboot,
    NewToken,
    Rename,
    /// Retirement, and the first boot of a successor.
    Replace,
    BriefOutage,
    PowerLoss,
    TokenDeletedEarly,
    LongOutage,
}

const QUICK_STEPS: [Step; 12] = [
    Step::Edit,
    Step::Edit,
    Step::Edit,
    Step::MistypedEdit,
    Step::SwitchRoles,
    Step::RestartApplication,
    Step::RestartAgent,
    Step::CleanReboot,
    Step::NewToken,
    Step::Rename,
    Step::Replace,
    Step::BriefOutage,
];
/// Each of these waits for a TTL.
const SLOW_STEPS: [Step; 3] = [Step::PowerLoss, Step::TokenDeletedEarly, Step::LongOutage];

async fn take(step: Step, host: &mut Host, site: &mut Site, random: &mut ChaCha8Rng) -> Result<()> {
    match step {
        Step::Edit => {
            host.edit(random);
            host.reload(site, None)?.ok()?;
        }
        Step::MistypedEdit => {
            host.edit(random);
            let mistakes =
                [("timeout", "timout"), ("checks", "cheks"), (&*site.service_token, "x"), (&*host.token.secret, "x")];
            let reply = host.reload(site, Some(mistakes[random.random_range(..mistakes.len())]))?;
            ensure!(reply.status == 500, "{reply:?}");
            // The next reload or start applies the corrected edit.
            host.write_files(site, None)?;
        }
        Step::SwitchRoles => {
            site.watcher.allow_changes(&host.file_instances());
            host.switch_roles();
        }
        Step::RestartApplication => {
            site.watcher.allow_changes(&[host.program_instance()]);
            host.restart_application(site)?;
        }
        Step::RestartAgent => host.restart_agent(site)?,
        Step::CleanReboot | Step::PowerLoss => {
            host.shut_down(site, matches!(step, Step::CleanReboot)).await?;
            host.switch_roles();
            host.boot(site)?;
        }
        Step::NewToken | Step::TokenDeletedEarly => {
            let former = std::mem::replace(&mut host.token, site.agent_token().await?);
            site.delete(&former).await?;
            if matches!(step, Step::TokenDeletedEarly) {
                delay(BEYOND_TTL, "the node must stay alive without its token").await;
            }
            host.reload(site, None)?.ok()?;
        }
        Step::Rename => {
            let former = host.node.clone();
            host.node.push('x');
            host.restart_agent(site)?;
            site.wait_until_removed(&former)?;
        }
        Step::Replace => {
            host.retire(site, random.random()).await?;
            *host = Host::first_boot(site, random).await?;
        }
        Step::BriefOutage => {
            site.kill_members()?;
            site.start_members().await?;
        }
        Step::LongOutage => {
            site.watcher.allow_changes(&[host.program_instance()]);
            site.kill_members()?;
            delay(BEYOND_TTL, "time without a leader must not count").await;
            host.restart_application(site)?;
            site.start_members().await?;
        }
    }
    host.settle(site).await
}

async fn run(seed: u64, members: usize, mut steps: Vec<Step>) -> Result<()> {
    let mut random = ChaCha8Rng::seed_from_u64(seed);
    let mut site = Site::start(members).await?;
    let mut hosts = [Host::first_boot(&mut site, &mut random).await?, Host::first_boot(&mut site, &mut random).await?];

    steps.shuffle(&mut random);
    for (number, step) in steps.iter().enumerate() {
        let host = &mut hosts[random.random_range(..2_usize)];
        let outcome = Box::pin(take(*step, host, &mut site, &mut random)).await;
        outcome.with_context(|| format!("seed {seed}, steps {:?}\n{}", &steps[..=number], host.final_log()))?;
    }
    Ok(())
}

#[tokio::test(flavor = "multi_thread")]
async fn discovery_is_right_through_a_short_life() -> Result<()> {
    run(0, 1, QUICK_STEPS.to_vec()).await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "long: several seeds, with steps that outlast the liveness check"]
async fn discovery_is_right_through_many_lives() -> Result<()> {
    let chosen = env::var("LIFE_CYCLE_SEED").ok().map(|seed| seed.parse::<u64>()).transpose()?;
    for seed in chosen.map_or(1..=4, |seed| seed..=seed) {
        run(seed, 3, [&QUICK_STEPS.repeat(3)[..], &SLOW_STEPS].concat()).await?;
    }
    Ok(())
}
