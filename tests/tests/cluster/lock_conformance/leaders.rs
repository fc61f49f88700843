//! The behaviour that `docs/clients/sessions.md` promises, with each client's default timing.

use std::{fs, os::unix::process::ExitStatusExt, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::Keys;
use conclave_tests::delay::delay;
use futures::future::try_join_all;
use rustix::process::Signal;

use super::{Language, NEW_PASSWORD, World, candidate::Candidate};

const LONGER_THAN_THE_GRACE: Duration = Duration::from_secs(7);
pub(super) const LONGER_THAN_THE_TTL: Duration = Duration::from_secs(12);
const LOST_LOCK_EXIT_CODE: i32 = 75;

/// An election whose candidates all use one language.
#[derive(Clone)]
pub(super) struct Election<'a> {
    pub(super) world: &'a World,
    pub(super) language: Language,
    pub(super) name: String,
    urls: Vec<String>,
}

impl<'a> Election<'a> {
    pub(super) fn new(world: &'a World, language: Language) -> Self {
        Self { world, language, name: format!("locks/{language:?}"), urls: world.cluster.urls() }
    }

    /// Returns a separate election in the same language.
    pub(super) fn case(self, case: &str) -> Self {
        Self { name: format!("{}-{case}", self.name), ..self }
    }

    /// Makes the candidates connect to a relay or balancer.
    pub(super) fn through(self, url: &str) -> Self {
        Self { urls: vec![url.to_owned()], ..self }
    }

    fn join(&self, user: &str, files: &[(&str, &str)]) -> Result<Candidate> {
        Candidate::start(self.language, &self.urls, user, &self.name, files)
    }

    pub(super) async fn leader(&self, user: &str, files: &[(&str, &str)]) -> Result<Candidate> {
        let leader = self.join(user, files)?;
        leader.until("work began", 1).await?;
        Ok(leader)
    }

    async fn standby(&self, user: &str, files: &[(&str, &str)]) -> Result<Candidate> {
        let standby = self.join(user, files)?;
        self.world.queue(&self.name, 2).await.with_context(|| format!("{:?}", standby.output()))?;
        Ok(standby)
    }

    async fn candidates(&self) -> Result<usize> {
        Ok(self.world.client.list(&Keys::prefix(format!("{}/", self.name))).await?.kvs.len())
    }

    pub(super) async fn expect_first_term(&self, leader: &Candidate) -> Result<()> {
        let output = leader.output()?;
        ensure!(output.matches("work began").count() == 1 && !output.contains("work is ending"), "{output}");
        ensure!(self.candidates().await? == 1, "{output}");
        Ok(())
    }

    /// Stops a leader, which must still be in its first term.
    pub(super) async fn end_first_term(&self, leader: &Candidate) -> Result<()> {
        self.expect_first_term(leader).await?;
        leader.signal(Signal::TERM)?;
        leader.until("work returned", 1).await?;
        ensure!(leader.exit_status().await?.success(), "{}", leader.output()?);
        Ok(())
    }

    /// After a loss, a library leads again. `conclavectl lock` tells its caller instead.
    pub(super) async fn resumes_or_reports(&self, former_leader: &Candidate) -> Result<()> {
        if self.language != Language::Shell {
            return former_leader.until("work began", 2).await;
        }
        let status = former_leader.exit_status().await?;
        ensure!(status.code() == Some(LOST_LOCK_EXIT_CODE), "{status}: {}", former_leader.output()?);
        Ok(())
    }
}

/// Runs a case in all languages at once.
pub(super) async fn in_each_language<'a, T>(
    world: &'a World,
    case: impl AsyncFn(Election<'a>) -> Result<T>,
) -> Result<Vec<T>> {
    let case = &case;
    let runs = Language::ALL.map(|language| async move {
        case(Election::new(world, language)).await.with_context(|| format!("{language:?}"))
    });
    try_join_all(runs).await
}

pub(super) async fn blocked_work(world: &World) -> Result<()> {
    let runs = in_each_language(world, async |election| {
        let leader = election.leader("", &[("block", "")]).await?;
        delay(LONGER_THAN_THE_TTL, "a session without heartbeats would expire").await;
        ensure!(election.candidates().await? == 1, "{}", leader.output()?);

        fs::remove_file(leader.file("block"))?;
        election.end_first_term(&leader).await
    });
    runs.await.map(drop)
}

pub(super) async fn stop(world: &World) -> Result<()> {
    let runs = in_each_language(world, async |election| {
        let leader = election.leader("", &[("linger", "")]).await?;
        let standby = election.standby("", &[]).await?;
        standby.signal(Signal::TERM)?;
        let status = standby.exit_status().await?;
        let expected_signal = (election.language == Language::Shell).then_some(Signal::TERM.as_raw());
        ensure!(status.signal() == expected_signal && status.code().unwrap_or(0) == 0, "{status}");
        ensure!(election.candidates().await? == 1, "the standby left its key to expire");

        let successor = election.standby("", &[]).await?;
        leader.signal(Signal::TERM)?;
        leader.until("work is ending", 1).await?;
        delay(LONGER_THAN_THE_GRACE, "a leader that has disconnected would be replaced").await;
        ensure!(!successor.output()?.contains("work began"), "two leaders work at once");

        fs::remove_file(leader.file("linger"))?;
        ensure!(leader.exit_status().await?.success(), "{}", leader.output()?);
        ensure!(election.candidates().await? == 1, "the leader left its key to expire");
        successor.until("work began", 1).await
    });
    runs.await.map(drop)
}

pub(super) async fn deleted_key(world: &World) -> Result<()> {
    let runs = in_each_language(world, async |election| {
        let leader = election.leader("", &[]).await?;
        world.client.delete(&Keys::prefix(format!("{}/", election.name))).await?;
        election.resumes_or_reports(&leader).await
    });
    runs.await.map(drop)
}

pub(super) async fn pause(world: &World) -> Result<()> {
    let runs = in_each_language(world, async |election| {
        let leader = election.leader("", &[]).await?;
        leader.signal(Signal::STOP)?;
        world.until_free(&election.name).await?;
        leader.signal(Signal::CONT)?;
        election.resumes_or_reports(&leader).await
    });
    runs.await.map(drop)
}

pub(super) async fn silent_member(world: &World) -> Result<()> {
    let leaders = in_each_language(world, async |election| election.leader("", &[]).await).await?;
    for member in 0..world.cluster.members.len() {
        world.cluster.server(member)?.pause(true)?;
        delay(LONGER_THAN_THE_TTL, "a session that stays with the member would expire").await;
        world.cluster.server(member)?.pause(false)?;
        world.cluster.caught_up().await?;
    }

    for (language, leader) in Language::ALL.into_iter().zip(&leaders) {
        Election::new(world, language).end_first_term(leader).await.with_context(|| format!("{language:?}"))?;
    }
    Ok(())
}

pub(super) async fn wrong_first_password(world: &mut World) -> Result<()> {
    world.enable_auth().await?;
    let runs = in_each_language(world, async |election| {
        let candidate = election.join("root", &[("password", "wrong")])?;
        ensure!(!candidate.exit_status().await?.success());
        candidate.until("authentication failed", 1).await
    });
    runs.await.map(drop)
}

/// The files are ahead of the cluster when a restart of the member makes the clients log in again.
pub(super) async fn early_password_file(world: &mut World) -> Result<()> {
    world.enable_auth().await?;
    world.add_user("app")?;
    let leaders =
        in_each_language(world, async |election| election.leader("app", &[("password", "app")]).await).await?;
    leaders.iter().try_for_each(|leader| fs::write(leader.file("password"), NEW_PASSWORD))?;

    world.cluster.kill(0)?;
    world.cluster.start_member(0).await?;
    delay(LONGER_THAN_THE_TTL, "a session that is not resumed would expire").await;
    for (language, leader) in Language::ALL.into_iter().zip(&leaders) {
        Election::new(world, language).end_first_term(leader).await.with_context(|| format!("{language:?}"))?;
    }
    Ok(())
}

/// The file gets the new password as soon as the client has reported the refusal of the old one.
pub(super) async fn prompt_password_file(world: &mut World) -> Result<()> {
    world.enable_auth().await?;
    let world = &*world;
    let runs = in_each_language(world, async |election| {
        let user = format!("{:?}", election.language);
        world.add_user(&user)?;
        let leader = election.leader(&user, &[("password", &user)]).await?;

        world.as_root(&format!("user passwd {user} --interactive=false"))?;
        leader.until("login failed", 1).await?;
        fs::write(leader.file("password"), NEW_PASSWORD)?;
        delay(LONGER_THAN_THE_TTL, "a session that is not resumed would expire").await;
        election.end_first_term(&leader).await
    });
    runs.await.map(drop)
}

/// The files get the new password only after the sessions have expired.
pub(super) async fn late_password_file(world: &mut World) -> Result<()> {
    world.enable_auth().await?;
    let world = &*world;
    let runs = in_each_language(world, async |election| {
        let user = format!("{:?}", election.language);
        world.add_user(&user)?;
        let leader = election.leader(&user, &[("password", &user)]).await?;
        let standby = election.standby(&user, &[("password", &user)]).await?;

        world.as_root(&format!("user passwd {user} --interactive=false"))?;
        standby.until("login failed", 1).await?;
        world.until_free(&election.name).await?;
        // The retries must outlast the session.
        standby.until("login failed", standby.output()?.matches("login failed").count() + 2).await?;

        fs::write(standby.file("password"), NEW_PASSWORD)?;
        standby.until("work began", 1).await?;
        election.end_first_term(&standby).await?;
        fs::write(leader.file("password"), NEW_PASSWORD)?;
        election.resumes_or_reports(&leader).await
    });
    runs.await.map(drop)
}
