//! How Rust's leader loops follow a handover.

use std::{future::pending, sync::Arc, time::Duration};

use anyhow::{Context, Result, ensure};
use conclave_client::{Client, Error, Leader, Options, Successor};
use conclave_tests::{
    client::{TIMEOUT, in_time},
    delay::delay,
};
use tokio::{
    sync::{mpsc, oneshot},
    task::JoinHandle,
};

use super::{late_requests::Relay, start};

/// One call of a candidate's work, which returns the text that is sent to `finish`.
struct Term {
    leader: Arc<Leader>,
    finish: oneshot::Sender<Result<&'static str, Error>>,
}

struct Loop {
    terms: mpsc::UnboundedReceiver<Term>,
    stop: oneshot::Sender<()>,
    result: JoinHandle<Result<Option<&'static str>, Error>>,
}

#[derive(Clone, Copy)]
enum Method {
    Lead,
    LeadUntil,
}

impl Loop {
    fn start(client: &Client, method: Method) -> Self {
        let ((elected, terms), (stop, stopped)) = (mpsc::unbounded_channel(), oneshot::channel());
        let work = move |leader| {
            let (finish, finished) = oneshot::channel();
            let _ = elected.send(Term { leader, finish });
            async move { if let Ok(result) = finished.await { result } else { pending().await } }
        };
        let client = client.clone();
        let result = tokio::spawn(async move {
            match method {
                Method::Lead => client.lead("l", "", work).await.map(Some),
                Method::LeadUntil => client.lead_until("l", "", stopped, work).await,
            }
        });
        Self { terms, stop, result }
    }

    async fn next_term(&mut self) -> Result<Term> {
        in_time("a term", self.terms.recv()).await?.context("the loop has ended")
    }
}

async fn ensure_still_holds(client: &Client, successor: Successor) -> Result<()> {
    let outcome = client.hand_over("l", successor, Duration::from_secs(1)).await;
    ensure!(outcome.as_ref().is_err_and(|error| error.to_string().contains("but still holds")), "{outcome:?}");
    Ok(())
}

#[tokio::test]
async fn lead_until_resigns_after_its_work_has_returned_and_campaigns_again() -> Result<()> {
    let (_server, machine) = start().await?;
    let client = &machine.client;
    let mut a = Loop::start(client, Method::LeadUntil);
    let first = a.next_term().await?;
    let mut b = Loop::start(client, Method::LeadUntil);
    let b_token = machine.wait_for_candidate_after(first.leader.guard().token()).await?;
    let mut c = Loop::start(client, Method::LeadUntil);
    let c_token = machine.wait_for_candidate_after(b_token).await?;

    let finish_first = async {
        in_time("the request", first.leader.stop_requested()).await?;
        ensure_still_holds(client, Successor::Token(c_token)).await?;
        ensure!(first.leader.should_stop());
        first.leader.guard().put("saved", "").await?;
        let b_token = machine.wait_for_candidate_after(c_token).await?;
        let _ = first.finish.send(Err(Error::Conflict));
        Ok(b_token)
    };
    let to_c = async { anyhow::Ok(client.hand_over("l", Successor::Token(c_token), TIMEOUT).await?) };
    let (done, b_token) = tokio::try_join!(to_c, finish_first)?;
    let second = c.next_term().await?;
    assert_eq!([done.holder.token, second.leader.guard().token()], [c_token; 2]);
    machine.wait_for_timeline("handed over").await?;

    // The first leader's error is discarded. The result of a candidate that was also asked to stop is not.
    machine.wait_for_candidate_after(b_token).await?;
    ensure_still_holds(client, Successor::FirstWaiter).await?;
    drop(c.stop);
    let _ = second.finish.send(Ok("stopped"));
    assert_eq!(in_time("the stop", c.result).await???, Some("stopped"));

    let _ = b.next_term().await?.finish.send(Ok("done"));
    a.next_term().await.map(drop)
}

#[tokio::test]
async fn lead_drops_its_work_and_waits_for_the_tasks_that_have_the_leader() -> Result<()> {
    hand_over_from_task(Duration::ZERO).await
}

#[tokio::test]
#[ignore = "long: the task outlasts the session's TTL"]
async fn lead_waits_for_a_slow_task_without_a_limit() -> Result<()> {
    hand_over_from_task(Duration::from_secs(12)).await
}

async fn hand_over_from_task(step_time: Duration) -> Result<()> {
    let (_server, machine) = start().await?;
    let mut a = Loop::start(&machine.client, Method::Lead);
    let Term { leader, mut finish } = a.next_term().await?;
    let token = leader.guard().token();
    let mut b = Loop::start(&machine.client, Method::Lead);
    machine.wait_for_candidate_after(token).await?;

    ensure_still_holds(&machine.client, Successor::FirstWaiter).await?;
    in_time("the work's end", finish.closed()).await?;
    delay(step_time, "the task finishes its step").await;
    ensure!(leader.should_stop() && machine.holder().await?.create_revision == token);
    drop(leader);

    let _ = b.next_term().await?.finish.send(Ok("done"));
    let _ = a.next_term().await?.finish.send(Ok("led again"));
    assert_eq!(in_time("the result", a.result).await???, Some("led again"));
    machine.wait_for_timeline("handed over").await
}

#[tokio::test]
async fn a_leader_ignores_a_request_that_was_meant_for_a_waiter() -> Result<()> {
    let (server, machine) = start().await?;
    let relay = Relay::start(server.client).await?;
    let mut a = Loop::start(&Options::new([&relay.url]).connect().await?, Method::LeadUntil);
    let term = a.next_term().await?;
    let _b = Loop::start(&machine.client, Method::LeadUntil);
    machine.wait_for_candidate_after(term.leader.guard().token()).await?;

    ensure_still_holds(&machine.client, Successor::FirstWaiter).await?;
    relay.wait_for_request().await?;

    ensure!(!term.leader.should_stop());
    Ok(())
}
