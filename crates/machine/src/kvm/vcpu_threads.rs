//! Several processors, each on a thread of its own. The thread that runs the machine has the board,
//! and answers what they leave the guest for.
//!
//! Between two runs none of them is in the guest.

use std::sync::mpsc::{self, Receiver, Sender};
use std::sync::{Arc, Condvar, Mutex, MutexGuard, PoisonError};
use std::thread::{self, JoinHandle};
use std::time::{Duration, Instant};

use kvm_bindings::{KVM_SYSTEM_EVENT_RESET, KVM_SYSTEM_EVENT_SHUTDOWN};
use kvm_ioctls::{VcpuExit, VcpuFd};
use pc_board::Board;
use vmm_sys_util::signal::{Killable, SIGRTMIN};

use super::ioctls::run;
use super::ticker::{SignalTarget, install_kick_handler};
use super::{KvmEngine, TICK, failed, signal_msis, time_since, update_irq_lines};
use crate::stop::{EngineError, Stop};
use x86_dbt::{Mmio, PortIo};

/// The processors beside the first one, and what all of them ask.
pub(super) struct VcpuThreads {
    barrier: Arc<PauseBarrier>,
    pending: Receiver<(usize, ExitRequest)>,
    responses: Vec<Sender<Vec<u8>>>,
    bsp: VcpuChannel,
    threads: Vec<JoinHandle<()>>,
}

/// Where processors wait while the machine does not run.
#[derive(Default)]
struct PauseBarrier {
    state: Mutex<BarrierState>,
    changed: Condvar,
}

#[derive(Default)]
struct BarrierState {
    is_open: bool,
    has_ended: bool,
    /// How many processors are in the guest.
    in_guest: usize,
    /// The first one's thread, which lives as long as a run.
    bsp: Option<SignalTarget>,
}

/// What a processor leaves the guest for.
enum ExitRequest {
    PortRead(u16, usize),
    PortWrite(u16, Vec<u8>),
    MmioRead(u64, usize),
    MmioWrite(u64, Vec<u8>),
    Terminate(Result<Stop, EngineError>),
}

impl VcpuThreads {
    /// [`KvmEngine::run`] with several processors, of which `engine` has the first.
    pub(super) fn run(
        &mut self,
        engine: &mut KvmEngine,
        board: &mut Board,
        end: Instant,
    ) -> Result<Stop, EngineError> {
        install_kick_handler().map_err(EngineError::Signal)?;
        let started = engine.started;
        let now = || time_since(started);
        let (vm, vcpu, lines) = (&engine.vm, &mut engine.vcpu, &mut engine.lines);
        let Self {
            barrier,
            pending,
            responses,
            bsp,
            threads,
        } = self;
        let barrier: &PauseBarrier = barrier;
        barrier.open();
        thread::scope(|scope| {
            let bsp = scope.spawn(move || {
                barrier.state().bsp = Some(SignalTarget::current());
                bsp.run_vcpu(vcpu);
                barrier.state().bsp = None;
            });
            let mut serve = |board: &mut Board, wait: Duration| {
                let Ok((index, pending)) = pending.recv_timeout(wait) else {
                    return Ok(None);
                };
                board.skip_idle_to(now());
                let end = match pending.handle(board)? {
                    Ok(response) => {
                        let _ = responses[index].send(response);
                        None
                    }
                    Err(stop) => Some(stop),
                };
                signal_msis(vm, board)?;
                update_irq_lines(vm, lines, board.lines())?;
                Ok(end)
            };
            let stop = loop {
                board.skip_idle_to(now());
                let offered = signal_msis(vm, board);
                if let Some(outcome) = board.outcome() {
                    break Ok(Stop::Outcome(outcome));
                }
                if Instant::now() >= end {
                    break Ok(Stop::TimeLimit);
                }
                let left = board
                    .next_deadline()
                    .map_or(TICK, |at| Duration::from_nanos(at.saturating_sub(now())));
                match offered.and_then(|()| serve(board, left.min(TICK))) {
                    Ok(None) => {}
                    Ok(Some(stop)) => break Ok(stop),
                    Err(error) => break Err(error),
                }
            };
            barrier.close(threads);
            // It may wait for an answer; the others may wait until the next run.
            while !bsp.is_finished() {
                let _ = serve(board, MIN_KICK_INTERVAL);
            }
            stop
        })
    }

    /// Gives each its thread. They enter the guest when the machine runs, and the guest starts
    /// them.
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
    /// The board's answer, or how the machine ends.
    fn handle(self, board: &mut Board) -> Result<Result<Vec<u8>, Stop>, EngineError> {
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
            Self::Terminate(end) => return end.map(Err),
        }
        Ok(Ok(response))
    }
}

impl Drop for VcpuThreads {
    fn drop(&mut self) {
        self.barrier.state().has_ended = true;
        self.barrier.changed.notify_all();
        // Who waits for an answer hears that there will be none.
        self.responses.clear();
        for thread in self.threads.drain(..) {
            let _ = thread.join();
        }
    }
}

impl PauseBarrier {
    fn state(&self) -> MutexGuard<'_, BarrierState> {
        self.state.lock().unwrap_or_else(PoisonError::into_inner)
    }

    fn open(&self) {
        self.state().is_open = true;
        self.changed.notify_all();
    }

    /// Brings all out of the guest.
    fn close(&self, threads: &[JoinHandle<()>]) {
        let mut state = self.state();
        state.is_open = false;
        let mut backoff = MIN_KICK_INTERVAL;
        while state.in_guest > 0 {
            // One that was about to enter has missed the last signal.
            for thread in threads {
                let _ = thread.kill(SIGRTMIN());
            }
            if let Some(bsp) = &state.bsp {
                let _ = bsp.kill(SIGRTMIN());
            }
            let waited = self.changed.wait_timeout(state, backoff);
            state = waited.unwrap_or_else(PoisonError::into_inner).0;
            backoff = (2 * backoff).min(MAX_KICK_INTERVAL);
        }
    }

    /// Waits until the machine runs, if the processor `outlives_run` until then. `false`: it is not to
    /// enter the guest.
    fn enter(&self, outlives_run: bool) -> bool {
        let mut state = self.state();
        while outlives_run && !state.is_open && !state.has_ended {
            let waited = self.changed.wait(state);
            state = waited.unwrap_or_else(PoisonError::into_inner);
        }
        let enters = state.is_open && !state.has_ended;
        state.in_guest += usize::from(enters);
        enters
    }

    fn leave(&self) {
        self.state().in_guest -= 1;
        self.changed.notify_all();
    }
}

/// A processor's way to the board.
struct VcpuChannel {
    index: usize,
    /// Its thread goes on after a run.
    outlives_run: bool,
    barrier: Arc<PauseBarrier>,
    requests: Sender<(usize, ExitRequest)>,
    responses: Receiver<Vec<u8>>,
}

impl VcpuChannel {
    fn run_vcpu(&self, vcpu: &mut VcpuFd) {
        while self.barrier.enter(self.outlives_run) {
            let exit = run(vcpu);
            self.barrier.leave();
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
                Ok((VcpuExit::Intr | VcpuExit::IrqWindowOpen | VcpuExit::SetTpr, _)) => true,
                // Also when the guest has just started this processor.
                Err(error) if matches!(error.errno(), libc::EINTR | libc::EAGAIN) => true,
                Ok((
                    VcpuExit::Shutdown
                    | VcpuExit::SystemEvent(KVM_SYSTEM_EVENT_SHUTDOWN | KVM_SYSTEM_EVENT_RESET, _),
                    _,
                )) => self.end(Ok(Stop::Shutdown)),
                Ok((other, _)) => {
                    let exit = format!("{other:?}");
                    let rip = vcpu.get_regs().map_or(0, |registers| registers.rip);
                    self.end(Err(EngineError::Exit { exit, rip }))
                }
                Err(error) => self.end(Err(failed("run a processor")(error))),
            };
            if !is_handled {
                return;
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

    /// `None`: the machine is gone.
    fn request(&self, pending: ExitRequest) -> Option<Vec<u8>> {
        self.requests.send((self.index, pending)).ok()?;
        self.responses.recv().ok()
    }

    /// Ends the machine, and this processor.
    fn end(&self, end: Result<Stop, EngineError>) -> bool {
        let _ = self
            .requests
            .send((self.index, ExitRequest::Terminate(end)));
        false
    }
}

/// How long a signal has for its effect before the next one: longer each time, since on a busy host
/// whoever it is for has to get a turn.
const MIN_KICK_INTERVAL: Duration = Duration::from_micros(200);
const MAX_KICK_INTERVAL: Duration = Duration::from_millis(10);
