//! Hands many responses to the application's runtime with one wakeup.
//!
//! Waking a task from another thread costs a system call each time. A task on that runtime wakes
//! the callers instead.

use std::mem;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::runtime;
use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::Error;
use crate::host::Response;

/// The number of responses from which the relay is cheaper than waking each caller.
const RESPONSES_MIN: usize = 4;
/// After this time, the event loop delivers the responses itself. A caller may block the runtime
/// while it waits.
const PATIENCE: Duration = Duration::from_millis(20);

type Delivery = (
    oneshot::Sender<Result<Response, Error>>,
    Result<Response, Error>,
);

pub(super) struct Relay {
    runtime: runtime::Handle,
    collected: Vec<Delivery>,
    relayed: Arc<Mutex<Vec<Delivery>>>,
    /// When to deliver the relayed responses, unless the runtime has done so.
    pub(super) deadline: Option<Instant>,
}

impl Relay {
    pub(super) fn new(runtime: runtime::Handle) -> Self {
        Self {
            runtime,
            collected: Vec::new(),
            relayed: Arc::default(),
            deadline: None,
        }
    }

    pub(super) fn push(&mut self, delivery: Delivery) {
        self.collected.push(delivery);
    }

    pub(super) fn flush(&mut self, now: Instant) {
        if self.deadline.take_if(|at| *at <= now).is_some() {
            deliver_relayed(&self.relayed);
        }
        if self.collected.len() < RESPONSES_MIN {
            return deliver(self.collected.drain(..));
        }
        let mut relayed = self.relayed.lock();
        let has_task = !relayed.is_empty();
        relayed.append(&mut self.collected);
        drop(relayed);
        if !has_task {
            let relayed = self.relayed.clone();
            self.runtime.spawn(async move { deliver_relayed(&relayed) });
            self.deadline = Some(now + PATIENCE);
        }
    }
}

impl Drop for Relay {
    fn drop(&mut self) {
        deliver_relayed(&self.relayed);
        deliver(self.collected.drain(..));
    }
}

fn deliver_relayed(relayed: &Mutex<Vec<Delivery>>) {
    let deliveries = mem::take(&mut *relayed.lock());
    deliver(deliveries);
}

fn deliver(deliveries: impl IntoIterator<Item = Delivery>) {
    for (sender, result) in deliveries {
        let _caller_has_gone = sender.send(result);
    }
}
