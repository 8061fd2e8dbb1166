//! Runs the event loop, on the service thread or on a faulting application thread.
//!
//! Faulting threads use the leader/followers pattern: one polls the sockets, and the others wait on
//! a condition variable.

use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};

use super::events::{Ready, WaitMode, Waiter};
use super::region::{RegionError, Shared};
use super::service::Service;
use super::statistics::AccessEvent;
use crate::{Access, PageId};

/// Wraps the event loop (`Service`) so that several threads can take turns running it.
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
    /// An error from an application thread, which the service thread returns when it next runs.
    failure: Option<RegionError>,
    /// The page that the polling application thread waits for, if there is such a thread.
    leader: Option<PageId>,
    /// Number of faulting threads that wait on the condition variable.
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

    /// Runs the event loop until the node has left. If the loop fails, all pages are poisoned.
    pub(super) fn run(&self) -> Result<Vec<AccessEvent>, RegionError> {
        // The guard closes the connections on any exit, including a panic, so that peers detect it.
        let _guard = ShutdownGuard(self);
        let ended = self.serve();
        if ended.is_err() {
            self.shared.poison_all();
        }
        ended
    }

    fn serve(&self) -> Result<Vec<AccessEvent>, RegionError> {
        let mut mode = WaitMode::Poll;
        loop {
            let ready = self.shared.events.wait(Waiter::Service, mode);
            let mut state = self.lock();
            if let Some(failure) = state.failure.take() {
                return Err(failure);
            }
            let service = state.service.as_mut().ok_or(RegionError::Ended)?;
            service.run_once(ready.map_err(RegionError::Memory)?, true)?;
            if service.is_stopped {
                return Ok(service.history());
            }
            mode = service.choose_wait_mode();
            self.wake_waiters(&state)?;
        }
    }

    /// Wakes faulting threads so that they can check whether the service thread has resolved their
    /// faults.
    fn wake_waiters(&self, state: &State) -> Result<(), RegionError> {
        if state.followers > 0 {
            self.changed.notify_all();
        }
        let service = state.service.as_ref();
        // Wake the leader as soon as its request is no longer pending. If access has already been
        // revoked again, the leader must wake up to repeat the request.
        let is_done = |page| service.is_none_or(|service| !service.is_requested(page));
        if state.leader.is_some_and(is_done) {
            let woken = self.shared.events.wake_thread();
            woken.map_err(RegionError::Memory)?;
        }
        Ok(())
    }

    /// Resolves a fault on `page` by running the event loop on the faulting thread. Returns `true`
    /// if the access can be retried, and `false` if the page is already poisoned or the service has
    /// ended.
    pub(super) fn serve_inline(&self, page: PageId, access: Option<Access>) -> bool {
        let mut state = self.lock();
        let service = state.service.as_ref();
        if service.is_none_or(|service| service.is_poisoned(page)) {
            return false;
        }
        let mut is_first_attempt = true;
        loop {
            let Some(service) = &mut state.service else {
                return false;
            };
            let access = access.unwrap_or_else(|| service.infer_fault_access(page));
            if std::mem::take(&mut is_first_attempt) {
                service.count_fault(access);
            }
            let requested = service.request_access(page, access);
            if service.allows(page, access) {
                return true;
            }
            if let Err(error) = requested {
                state.failure.get_or_insert(error);
            }
            state = self.wait(state, page);
            if let Some(service) = &state.service
                && service.allows(page, access)
            {
                self.wake_service_if_needed(service);
                return true;
            }
        }
    }

    /// Wakes the service thread if a faulting thread leaves work unfinished.
    fn wake_service_if_needed(&self, service: &Service) {
        if !service.unread.is_empty() || service.is_stopped || service.has_unreported_loss() {
            // The fault handler has no way to report a failed wake-up.
            let _ = self.shared.events.notify();
        }
    }

    /// Waits for progress. The leader polls the sockets and processes messages itself, while a
    /// follower sleeps until another thread has done so.
    fn wait<'a>(&'a self, mut state: Guard<'a>, page: PageId) -> Guard<'a> {
        let needs_service = state.failure.is_some()
            || state
                .service
                .as_ref()
                .is_none_or(|service| service.is_stopped || service.has_unreported_loss());
        if needs_service {
            // The fault handler has no way to report a failed wake-up.
            let _ = self.shared.events.notify();
        }
        if needs_service || state.leader.is_some() {
            return self.wait_as_follower(state);
        }
        let mode = (state.service.as_mut()).map_or(WaitMode::Skip, Service::choose_wait_mode);
        // Poll without the lock, so that the service thread can still handle commands and timers.
        state.leader = Some(page);
        drop(state);
        let ready = self.shared.events.wait(Waiter::Thread, mode);
        let mut state = self.lock();
        state.leader = None;
        if let Some(service) = &mut state.service {
            let result = ready
                .map_err(RegionError::Memory)
                .and_then(|ready: Ready| service.run_once(ready, false));
            if let Err(error) = result {
                state.failure.get_or_insert(error);
            }
        }
        if state.followers > 0 {
            self.changed.notify_all();
        }
        state
    }

    fn wait_as_follower<'a>(&'a self, mut state: Guard<'a>) -> Guard<'a> {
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

struct ShutdownGuard<'a>(&'a Engine);

impl Drop for ShutdownGuard<'_> {
    fn drop(&mut self) {
        let mut state = self.0.lock();
        state.service = None;
        // Wake the waiting threads, so that they notice that the service has ended.
        let _ = self.0.wake_waiters(&state);
    }
}
