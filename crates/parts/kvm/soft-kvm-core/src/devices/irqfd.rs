//! `KVM_IRQFD`: eventfds that raise a GSI, and the thread that polls them.

use std::ffi::c_int;
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use kvm_bindings::{KVM_IRQFD_FLAG_DEASSIGN, KVM_IRQFD_FLAG_RESAMPLE, kvm_irqfd};
use parking_lot::{Condvar, Mutex};

use crate::devices::irqchip::{IrqSource, Irqchip};
use crate::sys::eventfd::EventFd;
use crate::sys::signals::BlockedSignals;
use crate::{Caller, IoctlResult, require};

#[derive(Debug)]
struct Irqfd {
    event: EventFd,
    gsi: u32,
    /// With this eventfd, the GSI stays asserted until the guest acknowledges the interrupt.
    resample: Option<Arc<EventFd>>,
}

#[derive(Debug, Default)]
struct State {
    irqfds: Vec<Arc<Irqfd>>,
    /// The number of flushes requested. `completed` counts those that the polling thread has
    /// finished.
    requested: u64,
    completed: u64,
    is_closed: bool,
}

#[derive(Debug)]
struct Shared {
    /// The irqfds' state. Lock it before `irqchip`.
    state: Mutex<State>,
    irqchip: Arc<Mutex<Irqchip>>,
    wakeup: EventFd,
    flushed: Condvar,
}

/// The irqfds of a VM.
#[derive(Debug)]
pub(crate) struct Irqfds {
    shared: Arc<Shared>,
    thread: Option<JoinHandle<()>>,
}

impl Irqfds {
    pub(crate) fn new(irqchip: Arc<Mutex<Irqchip>>) -> Result<Self, c_int> {
        let shared = Arc::new(Shared {
            state: Mutex::default(),
            irqchip,
            wakeup: EventFd::new()?,
            flushed: Condvar::new(),
        });
        let polled = Arc::clone(&shared);
        // Block all signals while spawning. The new thread inherits the mask, and so never receives
        // a signal meant for the VMM.
        let _blocked = BlockedSignals::new(u64::MAX);
        let builder = thread::Builder::new().name("soft-kvm irqfd".to_owned());
        let thread = builder
            .spawn(move || polled.poll())
            .map_err(|_| libc::EAGAIN)?;
        Ok(Self {
            shared,
            thread: Some(thread),
        })
    }

    pub(crate) fn change(&self, request: &kvm_irqfd, caller: &dyn Caller) -> IoctlResult {
        require(request.flags & !(KVM_IRQFD_FLAG_DEASSIGN | KVM_IRQFD_FLAG_RESAMPLE) == 0)?;
        let event = EventFd::duplicate(caller, request.fd.cast_signed())?;
        if request.flags & KVM_IRQFD_FLAG_DEASSIGN != 0 {
            self.deassign(&event, request.gsi);
        } else {
            self.assign(event, request, caller)?;
        }
        self.shared.wakeup.signal();
        Ok(0)
    }

    fn assign(&self, event: EventFd, request: &kvm_irqfd, caller: &dyn Caller) -> IoctlResult {
        let mut state = self.shared.state.lock();
        if state.irqfds.iter().any(|old| old.event.is_same(&event)) {
            return Err(libc::EBUSY);
        }
        let (gsi, mut resample) = (request.gsi, None);
        if request.flags & KVM_IRQFD_FLAG_RESAMPLE != 0 {
            let event = Arc::new(EventFd::duplicate(
                caller,
                request.resamplefd.cast_signed(),
            )?);
            self.shared
                .irqchip
                .lock()
                .add_resampler(gsi, Arc::clone(&event))?;
            resample = Some(event);
        }
        state.irqfds.push(Arc::new(Irqfd {
            event,
            gsi,
            resample,
        }));
        Ok(0)
    }

    fn deassign(&self, event: &EventFd, gsi: u32) {
        self.flush();
        let mut state = self.shared.state.lock();
        let matches = |old: &mut Arc<Irqfd>| old.gsi == gsi && old.event.is_same(event);
        for old in state.irqfds.extract_if(.., matches) {
            if let Some(resample) = &old.resample {
                self.shared.irqchip.lock().remove_resampler(gsi, resample);
            }
        }
    }

    /// Waits until every irqfd that was signalled before this call has been delivered to the
    /// interrupt controllers. Without this, a snapshot could miss an interrupt.
    pub(crate) fn flush(&self) {
        let mut state = self.shared.state.lock();
        state.requested += 1;
        let own = state.requested;
        self.shared.wakeup.signal();
        self.shared
            .flushed
            .wait_while(&mut state, |state| state.completed < own);
    }
}

impl Drop for Irqfds {
    fn drop(&mut self) {
        self.shared.state.lock().is_closed = true;
        self.shared.wakeup.signal();
        // Join the thread, so that the VM's descriptors are closed when `close` returns.
        let _ = self.thread.take().map(JoinHandle::join);
    }
}

impl Shared {
    fn poll(&self) {
        let mut state = self.state.lock();
        while !state.is_closed {
            let (irqfds, requested) = (state.irqfds.clone(), state.requested);
            let timeout = if state.completed < requested { 0 } else { -1 };
            drop(state);
            let events = irqfds
                .iter()
                .map(|irqfd| &irqfd.event)
                .chain([&self.wakeup]);
            let mut polled: Vec<_> = events.map(EventFd::pollfd).collect();
            // SAFETY: the pointer and the length both come from `polled`.
            unsafe { libc::poll(polled.as_mut_ptr(), polled.len() as libc::nfds_t, timeout) };
            if polled[irqfds.len()].revents != 0 {
                self.wakeup.take();
            }
            state = self.state.lock();
            for (irqfd, polled) in irqfds.iter().zip(polled) {
                // Do not read an eventfd that was deassigned during the poll, because the VMM owns
                // its counter again.
                let is_assigned = || state.irqfds.iter().any(|other| Arc::ptr_eq(other, irqfd));
                if polled.revents & libc::POLLIN != 0 && is_assigned() && irqfd.event.take() {
                    let mut irqchip = self.irqchip.lock();
                    match irqfd.resample {
                        Some(_) => irqchip.set_gsi(irqfd.gsi, IrqSource::Resampler, true),
                        None => irqchip.pulse(irqfd.gsi, IrqSource::Vmm),
                    };
                }
            }
            state.completed = requested;
            self.flushed.notify_all();
        }
    }
}
