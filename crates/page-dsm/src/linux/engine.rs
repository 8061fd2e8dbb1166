//! Runs the service: on its own thread, and on threads of the application while they wait for a
//! page.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use super::events::{Ready, WaitMode, Waiter};
use super::region::{RegionError, Shared};
use super::service::Service;
use super::statistics::Moment;
use crate::{Access, PageId};

/// The service, and the state that threads need to run it.
#[derive(Debug)]
pub(super) struct Engine {
    pub(super) shared: Arc<Shared>,
    state: Mutex<State>,
    /// Signalled after a thread has run the service.
    changed: Condvar,
}

#[derive(Debug)]
struct State {
    service: Option<Service>,
    /// An error on a thread of the application, with which the service thread ends.
    failure: Option<RegionError>,
    /// The page for which a thread of the application waits while it receives messages.
    leader: Option<PageId>,
    /// Number of other threads that wait until one has run the service.
    followers: usize,
}

type Guard<'a> = MutexGuard<'a, State>;

impl Engine {
    pub(super) fn new(shared: Arc<Shared>, service: Service) -> Self {
        Self {
            shared,
            state: Mutex::new(State {
                service: Some(service),
                failure: None,
                leader: None,
                followers: 0,
            }),
            changed: Condvar::new(),
        }
    }

    /// Runs the service until the node has left. After an error, no page is valid.
    pub(super) fn run(&self) -> Result<Vec<Moment>, RegionError> {
        // However this function ends, the connections end with it, so that the other nodes notice.
        let _end = End(self);
        let ended = self.serve();
        if ended.is_err() {
            self.shared.break_all();
        }
        ended
    }

    fn serve(&self) -> Result<Vec<Moment>, RegionError> {
        let mut pause = WaitMode::Poll;
        loop {
            let ready = self.shared.events.wait(Waiter::Service, pause);
            let mut state = self.lock();
            if let Some(failure) = state.failure.take() {
                return Err(failure);
            }
            let service = state.service.as_mut().ok_or(RegionError::Ended)?;
            service.run_once(ready.map_err(RegionError::Memory)?, true)?;
            if service.is_over {
                return Ok(service.history());
            }
            pause = service.wait_mode();
            self.publish(&state)?;
        }
    }

    /// Makes the results of the service thread visible to the threads of the application.
    fn publish(&self, state: &State) -> Result<(), RegionError> {
        if state.followers > 0 {
            self.changed.notify_all();
        }
        let service = state.service.as_ref();
        // A right that was granted may be revoked already: then the thread must request it again.
        let is_done = |page| service.is_none_or(|service| !service.is_wanted(page));
        if state.leader.is_some_and(is_done) {
            let woken = self.shared.events.wake_thread();
            woken.map_err(RegionError::Memory)?;
        }
        Ok(())
    }

    /// Runs the service on the calling thread, which lacks a right to a page. Returns `true` if the
    /// access can be retried, and `false` if the service has ended.
    pub(super) fn serve_inline(&self, page: PageId, access: Option<Access>) -> bool {
        let mut state = self.lock();
        let service = state.service.as_ref();
        if service.is_none_or(|service| service.is_broken(page)) {
            return false;
        }
        let mut is_new = true;
        loop {
            let Some(service) = &mut state.service else {
                return false;
            };
            let access = access.unwrap_or_else(|| service.missing(page));
            if std::mem::take(&mut is_new) {
                service.count_fault(access);
            }
            let asked = service.want(page, access);
            if service.allows(page, access) {
                return true;
            }
            if let Err(error) = asked {
                state.failure.get_or_insert(error);
            }
            state = self.wait(state, page);
            if let Some(service) = &state.service
                && service.allows(page, access)
            {
                self.hand_back(service);
                return true;
            }
        }
    }

    /// Lets the service thread continue the work that a thread of the application leaves.
    fn hand_back(&self, service: &Service) {
        if !service.unread.is_empty() || service.is_over || service.has_loss() {
            // This only fails if the process has run out of descriptors, and then the service
            // thread fails, too.
            let _ = self.shared.events.notify();
        }
    }

    /// Waits for messages and processes them, or until another thread has done so.
    fn wait<'a>(&'a self, mut state: Guard<'a>, page: PageId) -> Guard<'a> {
        let needs_service = state.failure.is_some()
            || state
                .service
                .as_ref()
                .is_none_or(|service| service.is_over || service.has_loss());
        if needs_service {
            // This only fails without descriptors, and then the service thread fails by itself.
            let _ = self.shared.events.notify();
        }
        if needs_service || state.leader.is_some() {
            return self.follow(state);
        }
        let pause = (state.service.as_mut()).map_or(WaitMode::Not, Service::wait_mode);
        state.leader = Some(page);
        drop(state);
        let ready = self.shared.events.wait(Waiter::Thread, pause);
        let mut state = self.lock();
        state.leader = None;
        if let Some(service) = &mut state.service {
            let turned = ready
                .map_err(RegionError::Memory)
                .and_then(|ready: Ready| service.run_once(ready, false));
            if let Err(error) = turned {
                state.failure.get_or_insert(error);
            }
        }
        if state.followers > 0 {
            self.changed.notify_all();
        }
        state
    }

    fn follow<'a>(&'a self, mut state: Guard<'a>) -> Guard<'a> {
        state.followers += 1;
        let waited = self.changed.wait(state);
        let mut state = waited.unwrap_or_else(PoisonError::into_inner);
        state.followers -= 1;
        state
    }

    fn lock(&self) -> Guard<'_> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

struct End<'a>(&'a Engine);

impl Drop for End<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.service = None;
        // Waiting threads see that the service has ended.
        let _ = self.0.publish(&state);
    }
}
