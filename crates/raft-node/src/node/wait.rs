//! Waits until the answer to a query meets a condition, without polling.

use std::time::{Duration, Instant};

use super::in_background;
use crate::config::capped_micros;
use crate::host::Response;
use crate::host::request::Operation;
use crate::{Error, StateMachine};

/// How long the last query may run beyond the timeout.
const GRACE: Duration = Duration::from_secs(1);

/// Ends in time also while the requests are being retried.
pub(crate) async fn wait_for<M: StateMachine, F: Future<Output = Result<Response, Error>>>(
    query: Operation,
    timeout: Duration,
    is_wanted: impl FnMut(&M::Answer) -> bool,
    submit: impl Fn(Operation) -> F,
) -> Result<Option<M::Answer>, Error> {
    let give_up = in_background(async move {
        tokio::time::sleep(timeout.saturating_add(GRACE)).await;
        let cause = "the group has not answered the query before the wait has ended";
        Err(Error::Unavailable(cause.to_owned()))
    });
    tokio::select! {
        biased;
        result = repeat::<M, F>(query, timeout, is_wanted, submit) => result,
        result = give_up => result.map(|()| None),
    }
}

/// Repeats `query` after each change. A change names the entry that the last answer has seen, so
/// none is missed between the two requests.
async fn repeat<M: StateMachine, F: Future<Output = Result<Response, Error>>>(
    query: Operation,
    timeout: Duration,
    mut is_wanted: impl FnMut(&M::Answer) -> bool,
    submit: impl Fn(Operation) -> F,
) -> Result<Option<M::Answer>, Error> {
    let started = Instant::now();
    loop {
        let response = submit(query.clone()).await?;
        if let Some(answer) = Some(response.value()?).filter(&mut is_wanted) {
            return Ok(Some(answer));
        }
        let remaining = timeout.saturating_sub(started.elapsed());
        if remaining.is_zero() {
            return Ok(None);
        }
        let change = Operation::AwaitChange {
            after: response.index,
            micros: capped_micros(remaining),
        };
        submit(change).await?;
    }
}
