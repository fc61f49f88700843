//! Decides whether a query gets a member's response, the last answer or SERVFAIL.
//!
//! Every query goes to the members, also during an outage, so the first member that returns ends it.

use std::{
    cell::{Cell, RefCell},
    io,
    net::SocketAddr,
    rc::Rc,
    sync::Arc,
    time::Duration,
};

use tokio::{sync::Semaphore, task::spawn_local, time::timeout};

use super::{
    Transport,
    last_answers::{LastAnswers, server_failure},
    upstreams::{Upstreams, is_server_failure},
};

/// How long the members have before the last answer is used. This passes over three silent members.
const ANSWER_TIMEOUT: Duration = Duration::from_millis(900);
/// The same after a query has failed. A caller may need several lookups in a row.
const OUTAGE_ANSWER_TIMEOUT: Duration = Duration::from_millis(250);
/// Queries that got the last answer, and still wait for a member in order to replace it.
const MAX_REFRESHES: usize = 16;
/// Queries that wait beyond that timeout because they have no last answer. More would keep the others from being read.
const MAX_LATE_QUERIES: usize = 96;

pub(super) struct Relay {
    upstreams: Rc<Upstreams>,
    last_answers: RefCell<LastAnswers>,
    /// A query has gone unanswered since the last response.
    is_in_outage: Cell<bool>,
    refreshes: Arc<Semaphore>,
    late_queries: Semaphore,
}

impl Relay {
    pub(super) fn new(upstreams: Rc<Upstreams>) -> Rc<Self> {
        Rc::new(Self {
            upstreams,
            last_answers: RefCell::default(),
            is_in_outage: Cell::new(false),
            refreshes: Arc::new(Semaphore::new(MAX_REFRESHES)),
            late_queries: Semaphore::new(MAX_LATE_QUERIES),
        })
    }

    /// Fails only for a message that is no valid query. Without a response, a resolver would wait for its own timeout.
    pub(super) async fn respond(self: &Rc<Self>, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
        self.find_response(query, transport).await.or_else(|error| server_failure(query).ok_or(error))
    }

    async fn find_response(self: &Rc<Self>, query: &[u8], transport: Transport) -> io::Result<Vec<u8>> {
        let answer_timeout = if self.is_in_outage.get() { OUTAGE_ANSWER_TIMEOUT } else { ANSWER_TIMEOUT };
        let mut asking = Box::pin(Rc::clone(self).ask_members(query.to_vec(), transport));
        let failure = match timeout(answer_timeout, &mut asking).await {
            Ok(Ok(response)) if !is_server_failure(&response) => return Ok(response),
            timely => timely.ok(),
        };

        self.is_in_outage.set(true);
        let last_answer = self.last_answers.borrow().replay(query, transport);
        match (last_answer, failure) {
            (Some(answer), Some(_)) => Ok(answer),
            (None, Some(failure)) => failure,
            (Some(answer), None) => {
                // Members that are only slow must still replace the answer.
                if let Ok(permit) = Arc::clone(&self.refreshes).try_acquire_owned() {
                    spawn_local(async move {
                        let _ = asking.await;
                        drop(permit);
                    });
                }
                Ok(answer)
            }
            (None, None) => {
                let _permit = self.late_queries.try_acquire().map_err(io::Error::other)?;
                asking.await
            }
        }
    }

    async fn ask_members(self: Rc<Self>, query: Vec<u8>, transport: Transport) -> io::Result<Vec<u8>> {
        let exchange = async |server: SocketAddr| transport.exchange(server, &query).await;
        let response = self.upstreams.ask(exchange, /* all_at_once */ self.is_in_outage.get()).await?;
        if !is_server_failure(&response) {
            self.is_in_outage.set(false);
            self.last_answers.borrow_mut().record(&response);
        }
        Ok(response)
    }
}
