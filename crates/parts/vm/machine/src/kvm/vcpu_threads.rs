//! SMP on KVM: one thread per vCPU. The thread that calls `run` owns the board and handles all
//! exits, which it receives over a channel.
//!
//! No vCPU is in guest mode between runs.

use std::cell::Cell;
use std::sync::Arc;
use std::sync::mpsc::{self, Receiver, Sender};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kvm_bindings::{KVM_SYSTEM_EVENT_RESET, KVM_SYSTEM_EVENT_SHUTDOWN};
use kvm_host::vcpu::{inject_extint, run};
use kvm_ioctls::{VcpuExit, VcpuFd};
use parking_lot::{Condvar, Mutex, MutexGuard};
use pc_board::Board;
use vmm_sys_util::signal::{Killable, SIGRTMIN};

use super::ticker::{SignalTarget, install_kick_handler};
use super::{KvmEngine, TICK, announce_if_paused, current_guest_ns, kvm_error_for_step};
use crate::stop::{EngineError, Stop};
use x86_dbt::{Mmio, PortIo};

/// The AP threads, and the exit channels of all vCPUs.
pub(super) struct VcpuThreads {
    barrier: Arc<PauseBarrier>,
    pending: Receiver<(usize, ExitRequest)>,
    responses: Vec<Sender<Vec<u8>>>,
    bsp: VcpuChannel,
    threads: Vec<JoinHandle<()>>,
}

/// A barrier that keeps the vCPUs out of guest mode while the VM is paused.
#[derive(Default)]
struct PauseBarrier {
    state: Mutex<BarrierState>,
    changed: Condvar,
}

#[derive(Default)]
struct BarrierState {
    is_open: bool,
    has_ended: bool,
    /// Number of vCPUs in, or about to enter, `KVM_RUN`.
    in_guest: usize,
    /// The BSP's thread, which exists only during a run.
    bsp: Option<SignalTarget>,
    /// The board's PIC has an interrupt for the BSP.
    has_extint: bool,
    /// The BSP has seen `has_extint`, so it needs no kick.
    is_extint_seen: bool,
}

/// An exit for the board's thread to handle.
enum ExitRequest {
    PortRead(u16, usize),
    PortWrite(u16, Vec<u8>),
    MmioRead(u64, usize),
    MmioWrite(u64, Vec<u8>),
    EndOfInterrupt(u8),
    AcknowledgePic,
    Terminate(Result<Stop, EngineError>),
}

impl VcpuThreads {
    /// [`KvmEngine::run`] for multiple vCPUs. `engine` owns the BSP.
    pub(super) fn run(
        &mut self,
        engine: &mut KvmEngine,
        board: &mut Board,
        end: Instant,
    ) -> Result<Stop, EngineError> {
        install_kick_handler().map_err(EngineError::Signal)?;
        let started = engine.started;
        let now = || current_guest_ns(started);
        let (vm, vcpu, irqchip) = (&engine.vm, &mut engine.vcpu, &mut engine.irqchip);
        let Self {
            barrier,
            pending,
            responses,
            bsp,
            threads,
        } = self;
        let barrier: &PauseBarrier = barrier;
        barrier.resume_vcpus();
        thread::scope(|scope| {
            let bsp = scope.spawn(move || {
                barrier.state().bsp = Some(SignalTarget::current());
                bsp.run_vcpu(vcpu);
                barrier.state().bsp = None;
            });
            let mut forward = |board: &mut Board| {
                barrier.set_extint(irqchip.has_extint(board));
                irqchip.forward_interrupts(vm, board)
            };
            let mut serve = |board: &mut Board, wait: Duration| {
                // Reply to the vCPU even after a failure, or its thread would block forever and
                // could not be joined.
                let forwarded = forward(board);
                let Ok((index, pending)) = pending.recv_timeout(wait) else {
                    return forwarded.map(|()| None);
                };
                board.skip_idle_to(now());
                let response = match pending.dispatch_to_board(board)? {
                    Ok(response) => response,
                    Err(stop) => return Ok(Some(stop)),
                };
                let forwarded = forwarded.and_then(|()| forward(board));
                let _ = responses[index].send(response);
                forwarded.map(|()| None)
            };
            let stop = loop {
                board.skip_idle_to(now());
                if let Some(outcome) = board.outcome() {
                    break Ok(Stop::Outcome(outcome));
                }
                if Instant::now() >= end {
                    break Ok(Stop::TimeLimit);
                }
                let left = board
                    .next_deadline()
                    .map_or(TICK, |at| Duration::from_nanos(at.saturating_sub(now())));
                match serve(board, left.min(TICK)) {
                    Ok(None) => {}
                    Ok(Some(stop)) => break Ok(stop),
                    Err(error) => break Err(error),
                }
            };
            barrier.pause_vcpus(threads);
            // The BSP may be blocked on a response and must be joined. APs can wait for the next
            // run.
            while !bsp.is_finished() {
                let _ = serve(board, MIN_KICK_INTERVAL);
            }
            stop
        })
    }

    /// Spawns a thread per AP. Each waits at the barrier until the VM runs.
    pub(super) fn start(processors: Vec<VcpuFd>) -> Result<Self, EngineError> {
        let barrier = Arc::<PauseBarrier>::default();
        let (requests, pending) = mpsc::channel();
        let channel = |index, outlives_run| {
            let (response, responses) = mpsc::channel();
            let channel = VcpuChannel {
                index,
                outlives_run,
                barrier: Arc::clone(&barrier),
                requests: requests.clone(),
                responses,
                last_run: Cell::new(None),
            };
            (response, channel)
        };
        let (response, bsp) = channel(0, false);
        let (mut responses, mut threads) = (vec![response], Vec::new());
        for (index, mut vcpu) in processors.into_iter().enumerate() {
            let (response, channel) = channel(index + 1, true);
            let named = thread::Builder::new().name(format!("processor {}", index + 1));
            let thread = named.spawn(move || channel.run_vcpu(&mut vcpu));
            threads.push(thread.map_err(EngineError::Signal)?);
            responses.push(response);
        }
        Ok(Self {
            barrier,
            pending,
            responses,
            bsp,
            threads,
        })
    }
}

impl ExitRequest {
    /// Performs the access and returns the data read, or the reason that the VM stops.
    fn dispatch_to_board(self, board: &mut Board) -> Result<Result<Vec<u8>, Stop>, EngineError> {
        let mut response = Vec::new();
        match self {
            Self::PortRead(port, length) => {
                response.resize(length, 0);
                board.port_read(port, &mut response);
            }
            Self::PortWrite(port, data) => board.port_write(port, &data),
            Self::MmioRead(address, length) => {
                response.resize(length, 0);
                board.mmio_read(address, &mut response);
            }
            Self::MmioWrite(address, data) => board.mmio_write(address, &data),
            Self::EndOfInterrupt(vector) => board.end_of_interrupt(vector),
            Self::AcknowledgePic => response.extend(board.acknowledge_pic()),
            Self::Terminate(end) => return end.map(Err),
        }
        Ok(Ok(response))
    }
}

impl Drop for VcpuThreads {
    fn drop(&mut self) {
        self.barrier.state().has_ended = true;
        self.barrier.changed.notify_all();
        // Closing the channels unblocks vCPUs that wait for a response.
        self.responses.clear();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl PauseBarrier {
    fn state(&self) -> MutexGuard<'_, BarrierState> {
        self.state.lock()
    }

    /// Signals a pending PIC interrupt to the BSP. The BSP can miss a signal, so every call kicks
    /// it until it has seen the interrupt.
    fn set_extint(&self, is_pending: bool) {
        let mut state = self.state();
        state.has_extint = is_pending;
        if is_pending
            && !state.is_extint_seen
            && let Some(bsp) = &state.bsp
        {
            let _ = bsp.kill(SIGRTMIN());
        }
    }

    fn poll_extint(&self) -> bool {
        let mut state = self.state();
        state.is_extint_seen = state.has_extint;
        state.has_extint
    }

    fn resume_vcpus(&self) {
        self.state().is_open = true;
        self.changed.notify_all();
    }

    /// Closes the barrier, then kicks all vCPUs and waits until they have left guest mode.
    fn pause_vcpus(&self, threads: &[JoinHandle<()>]) {
        let mut state = self.state();
        state.is_open = false;
        let mut backoff = MIN_KICK_INTERVAL;
        while state.in_guest > 0 {
            // Repeat the kick: a vCPU that was about to enter `KVM_RUN` misses the signal.
            for thread in threads {
                let _ = thread.kill(SIGRTMIN());
            }
            if let Some(bsp) = &state.bsp {
                let _ = bsp.kill(SIGRTMIN());
            }
            self.changed.wait_for(&mut state, backoff);
            backoff = (2 * backoff).min(MAX_KICK_INTERVAL);
        }
    }

    /// Returns whether the vCPU may enter the guest. With `outlives_run`, blocks while the VM is
    /// paused.
    fn try_enter_guest(&self, outlives_run: bool) -> bool {
        let mut state = self.state();
        while outlives_run && !state.is_open && !state.has_ended {
            self.changed.wait(&mut state);
        }
        let enters = state.is_open && !state.has_ended;
        state.in_guest += usize::from(enters);
        enters
    }

    fn leave_guest(&self) {
        self.state().in_guest -= 1;
        self.changed.notify_all();
    }
}

/// A vCPU thread's connection to the board's thread.
struct VcpuChannel {
    index: usize,
    /// Whether the thread persists between runs, as those of APs do.
    outlives_run: bool,
    barrier: Arc<PauseBarrier>,
    requests: Sender<(usize, ExitRequest)>,
    responses: Receiver<Vec<u8>>,
    /// When the vCPU last left the guest.
    last_run: Cell<Option<Instant>>,
}

impl VcpuChannel {
    fn run_vcpu(&self, vcpu: &mut VcpuFd) {
        while self.inject(vcpu) && self.barrier.try_enter_guest(self.outlives_run) {
            if let Err(error) = announce_if_paused(vcpu, self.last_run.get()) {
                self.barrier.leave_guest();
                self.request_vm_stop(Err(error));
                return;
            }
            let exit = run(vcpu);
            self.last_run.set(Some(Instant::now()));
            self.barrier.leave_guest();
            let is_handled = match exit {
                Ok((VcpuExit::IoIn(port, data), size)) => {
                    let mut accesses = data.chunks_exact_mut(size);
                    accesses.all(|data| {
                        self.request_read(data, |length| ExitRequest::PortRead(port, length))
                    })
                }
                Ok((VcpuExit::MmioRead(address, data), _)) => {
                    self.request_read(data, |length| ExitRequest::MmioRead(address, length))
                }
                Ok((VcpuExit::IoOut(port, data), size)) => {
                    let mut accesses = data.chunks_exact(size);
                    accesses.all(|data| {
                        self.request(ExitRequest::PortWrite(port, data.to_vec()))
                            .is_some()
                    })
                }
                Ok((VcpuExit::MmioWrite(address, data), _)) => self
                    .request(ExitRequest::MmioWrite(address, data.to_vec()))
                    .is_some(),
                Ok((VcpuExit::IoapicEoi(vector), _)) => {
                    self.request(ExitRequest::EndOfInterrupt(vector)).is_some()
                }
                Ok((VcpuExit::Intr | VcpuExit::IrqWindowOpen | VcpuExit::SetTpr, _)) => true,
                // Retry on EINTR, and on EAGAIN, which KVM returns when the guest has just started
                // this AP.
                Err(error) if matches!(error.errno(), libc::EINTR | libc::EAGAIN) => true,
                Ok((
                    VcpuExit::Shutdown
                    | VcpuExit::SystemEvent(KVM_SYSTEM_EVENT_SHUTDOWN | KVM_SYSTEM_EVENT_RESET, _),
                    _,
                )) => self.request_vm_stop(Ok(Stop::Shutdown)),
                Ok((other, _)) => {
                    let exit = format!("{other:?}");
                    let rip = vcpu.get_regs().map_or(0, |registers| registers.rip);
                    self.request_vm_stop(Err(EngineError::Exit { exit, rip }))
                }
                Err(error) => self.request_vm_stop(Err(kvm_error_for_step("run a vCPU")(error))),
            };
            if !is_handled {
                return;
            }
        }
    }

    /// Injects the interrupt of the board's PIC into the BSP. Returns whether the VM can continue.
    fn inject(&self, vcpu: &mut VcpuFd) -> bool {
        let is_pending = self.index == 0 && self.barrier.poll_extint();
        let acknowledge = || self.request(ExitRequest::AcknowledgePic)?.pop();
        match inject_extint(vcpu, is_pending, acknowledge) {
            Ok(_) => true,
            Err(error) => {
                self.request_vm_stop(Err(kvm_error_for_step("inject an interrupt")(error)))
            }
        }
    }

    fn request_read(&self, data: &mut [u8], pending: impl Fn(usize) -> ExitRequest) -> bool {
        let response = self.request(pending(data.len()));
        response.is_some_and(|response| {
            data.copy_from_slice(&response);
            true
        })
    }

    /// Sends an exit and waits for the response. Returns `None` if the VM was dropped.
    fn request(&self, pending: ExitRequest) -> Option<Vec<u8>> {
        self.requests.send((self.index, pending)).ok()?;
        self.responses.recv().ok()
    }

    /// Asks the board's thread to stop the VM. Always returns `false`, which ends this vCPU's loop.
    fn request_vm_stop(&self, end: Result<Stop, EngineError>) -> bool {
        let _ = self
            .requests
            .send((self.index, ExitRequest::Terminate(end)));
        false
    }
}

/// The interval between kicks backs off, so that a busy host can schedule the target thread.
const MIN_KICK_INTERVAL: Duration = Duration::from_micros(200);
const MAX_KICK_INTERVAL: Duration = Duration::from_millis(10);
