//! Parallel execution: one host thread per vCPU, with guest time following the host clock.
//!
//! One lock protects the board. Before releasing it, a thread publishes every vCPU's pending events
//! to atomics and kicks the vCPUs with new ones, so polling needs no lock. Lock order: `board`,
//! then `stop`.
//!
//! A vCPU enters `PARKING` before it checks for events under the board lock. A later publisher
//! therefore sees that phase and unparks it, and an unpark that precedes the park is not lost.

mod platform;
mod workers;

use std::sync::atomic::{AtomicBool, AtomicU8, AtomicU64, AtomicUsize, Ordering};
use std::thread::{self, Thread};
use std::time::{Duration, Instant};

use native_programs::NativePrograms;
use parking_lot::Mutex;
use pc_board::Board;
use x86_dbt::vmm::RealTimeBudget;
use x86_dbt::{ExitReason, Kicker};

use self::platform::VcpuPlatform;
pub(crate) use self::workers::Workers;
use super::{Activity, Vcpu, VcpuSet};
use crate::stop::Stop;

/// Bits of `VcpuHandle::pending`: a maskable interrupt, an NMI, and INIT or SIPI.
const MASKABLE: u8 = 1 << 0;
const NMI: u8 = 1 << 1;
const INIT_OR_SIPI: u8 = 1 << 2;

/// Values of `VcpuHandle::phase`, which determine how the thread is kicked.
const OUTSIDE_GUEST: u8 = 0;
const IN_GUEST: u8 = 1;
const PARKING: u8 = 2;

/// Consecutive PAUSEs before a thread yields, because the lock holder may be descheduled.
const PAUSES_BEFORE_YIELD: u32 = 20;
/// The longest sleep between checks of the clock.
const MAX_PARK: Duration = Duration::from_millis(5);
/// Halt polling, as in KVM: after a halt shorter than this, the next halt first polls for this
/// long. vCPUs often wait for one that handles a device interrupt, and waking a core is slow.
const HALT_POLL: Duration = Duration::from_micros(200);

/// State shared by the vCPU threads during a run.
struct RunState {
    board: Mutex<BoardPtr>,
    handles: Vec<VcpuHandle>,
    /// The host instant of guest time zero.
    started: Instant,
    end: Instant,
    /// The next device deadline, in guest time.
    deadline: AtomicU64,
    is_over: AtomicBool,
    stop: Mutex<Option<Stop>>,
    /// Number of parked vCPUs that no maskable interrupt can wake.
    unwakeable: AtomicUsize,
    /// Execution time, summed over all threads.
    busy: Mutex<Duration>,
}

/// The board, mutably borrowed for the duration of a run.
struct BoardPtr(*mut Board);

// SAFETY: a mutex serializes access to the board, and its owner waits for all vCPU threads before
// using it again.
unsafe impl Send for BoardPtr {}

/// The part of a vCPU that other threads access. Aligned to avoid false sharing.
#[repr(align(128))]
struct VcpuHandle {
    kicker: Kicker,
    thread: Thread,
    phase: AtomicU8,
    pending: AtomicU8,
}

impl VcpuSet {
    /// Runs all vCPUs in parallel until the guest terminates or `end` passes. Returns the stop
    /// reason and the total execution time.
    pub(crate) fn run_parallel(
        &mut self,
        workers: &mut Workers,
        board: &mut Board,
        (started, end): (Instant, Instant),
    ) -> (Stop, Duration) {
        let threads = [thread::current()].into_iter().chain(workers.threads());
        let handles = self.all.iter().zip(threads);
        let shared = RunState {
            handles: handles
                .map(|(processor, thread)| VcpuHandle {
                    kicker: processor.cpu.kicker(),
                    thread,
                    phase: AtomicU8::new(OUTSIDE_GUEST),
                    pending: AtomicU8::new(0),
                })
                .collect(),
            board: Mutex::new(BoardPtr(board)),
            started,
            end,
            deadline: AtomicU64::new(0),
            is_over: AtomicBool::new(false),
            stop: Mutex::default(),
            unwakeable: AtomicUsize::new(0),
            busy: Mutex::default(),
        };
        workers.run_all_vcpus(&shared, &mut self.all);
        // Resynchronize the board's tick count, in case an instruction-counted run follows.
        board.switch_to(0, self.all[0].cpu.ticks(), 1);
        let stop = shared.stop.lock().take();
        let busy = *shared.busy.lock();
        (stop.unwrap_or(Stop::TimeLimit), busy)
    }
}

impl RunState {
    /// The guest's time.
    fn now(&self) -> u64 {
        u64::try_from(self.started.elapsed().as_nanos()).unwrap_or(u64::MAX)
    }

    fn is_over(&self) -> bool {
        self.is_over.load(Ordering::SeqCst)
    }

    fn end_run(&self, stop: Stop) {
        self.stop.lock().get_or_insert(stop);
        self.is_over.store(true, Ordering::SeqCst);
        self.handles.iter().for_each(VcpuHandle::kick);
    }

    /// Locks the board, calls `act` on behalf of vCPU `number`, and publishes the resulting events.
    fn with_board<T>(&self, number: usize, act: impl FnOnce(&mut Board) -> T) -> T {
        let mut board = self.board.lock();
        // SAFETY: `run_parallel` borrows the board for as long as `self` lives, and the lock is
        // held.
        let board = unsafe { &mut *board.0 };
        board.serve(number, self.now());
        let result = act(board);
        self.publish_events(board, number);
        result
    }

    /// Publishes each vCPU's pending events and the next device deadline to the vCPU threads. The
    /// caller holds the board lock, so there is only one writer.
    fn publish_events(&self, board: &Board, own: usize) {
        // The DMA write log is unused here: translated code is revalidated against memory.
        board.forget_written();
        for (number, handle) in self.handles.iter().enumerate() {
            let (waiting, lapic) = (board.waiting(number), board.lapic(number));
            let has_signal = lapic.has_init() || lapic.has_start_up();
            let all = [
                (waiting.maskable, MASKABLE),
                (waiting.nmi, NMI),
                (has_signal, INIT_OR_SIPI),
            ];
            let all = all.iter().filter(|(pending, _)| *pending);
            let pending = all.fold(0, |pending, (_, bit)| pending | bit);
            // Skip the store if the value is unchanged, to avoid invalidating the cache line of a
            // vCPU that polls it.
            let before = handle.pending.load(Ordering::SeqCst);
            if pending != before {
                handle.pending.store(pending, Ordering::SeqCst);
            }
            if pending & !before != 0 && number != own {
                handle.kick();
            }
        }
        let deadline = board.next_deadline().unwrap_or(u64::MAX);
        if deadline != self.deadline.load(Ordering::SeqCst) {
            self.deadline.store(deadline, Ordering::SeqCst);
        }
        if let Some(outcome) = board.outcome()
            && !self.is_over()
        {
            self.end_run(Stop::Outcome(outcome));
        }
    }

    /// Estimates how many instructions fit before the next device deadline.
    fn instructions_until_deadline(&self, budgeter: &mut RealTimeBudget, ticks: u64) -> u64 {
        budgeter.until(self.deadline.load(Ordering::SeqCst), self.now(), ticks)
    }

    /// The main loop of a vCPU thread.
    fn run_vcpu_loop(
        &self,
        number: usize,
        processor: &mut Vcpu,
        mut direct: Option<&mut NativePrograms>,
    ) {
        let handle = &self.handles[number];
        let (mut pauses, mut polls, mut busy) = (0, false, Duration::ZERO);
        let mut budgeter = RealTimeBudget::default();
        processor
            .cpu
            .vmm_mut()
            .set_pause_exit(self.handles.len() > 1);
        while !self.is_over() {
            if number == 0 && Instant::now() >= self.end {
                self.end_run(Stop::TimeLimit);
                break;
            }
            handle.set_phase(PARKING);
            let is_awake = self.with_board(number, |board| {
                processor.handle_init_and_sipi(board.lapic_mut(number));
                processor.is_woken(board.lapic(number))
            });
            if !is_awake {
                let begun = Instant::now();
                // Poll briefly before parking, unless a masked event is already pending, which
                // would end the poll immediately.
                if !(polls && !handle.has_event() && handle.poll(begun + HALT_POLL)) {
                    self.sleep(processor);
                }
                polls = self.handles.len() > 1 && begun.elapsed() < HALT_POLL && handle.has_event();
                continue;
            }
            handle.set_phase(IN_GUEST);
            let begun = Instant::now();
            let ticks = processor.cpu.ticks();
            let budget = self.instructions_until_deadline(&mut budgeter, ticks);
            let mut platform = VcpuPlatform::new((self, number), &mut budgeter, ticks, budget);
            processor.activity = Activity::Runs;
            processor.cpu.mmu_mut().revalidate_code();
            let (exit, has_debug_event) =
                processor.run(direct.as_deref_mut(), &mut platform, budget);
            handle.set_phase(OUTSIDE_GUEST);
            busy += begun.elapsed();
            match exit {
                ExitReason::Shutdown => self.end_run(Stop::Shutdown),
                ExitReason::Halt => {
                    let has_nmi = self.with_board(number, |board| board.lapic(number).has_nmi());
                    processor.activity = Activity::Halted {
                        maskable: processor.is_interruptible(),
                        // If an NMI is still pending at HLT, NMIs are blocked and cannot wake the
                        // vCPU.
                        nmi: !has_nmi,
                    };
                }
                // End the run on a debug event, so that control returns to the debugger.
                _ if has_debug_event => self.end_run(Stop::TimeLimit),
                ExitReason::Pause => {
                    pauses += 1;
                    if pauses > PAUSES_BEFORE_YIELD {
                        thread::yield_now();
                    }
                    continue;
                }
                _ => {}
            }
            pauses = 0;
        }
        handle.set_phase(OUTSIDE_GUEST);
        *self.busy.lock() += busy;
    }

    /// Parks the thread until a kick or the next device deadline. Ends the run if no vCPU can wake.
    fn sleep(&self, processor: &Vcpu) {
        let is_unwakeable = !matches!(processor.activity, Activity::Halted { maskable: true, .. });
        if is_unwakeable {
            let unwakeable = self.unwakeable.fetch_add(1, Ordering::SeqCst) + 1;
            let nothing_pending = || {
                let mut handles = self.handles.iter();
                handles
                    .all(|handle| handle.pending.load(Ordering::SeqCst) & (NMI | INIT_OR_SIPI) == 0)
            };
            if unwakeable == self.handles.len() && nothing_pending() {
                self.end_run(Stop::Halted);
            }
        }
        let deadline = self.deadline.load(Ordering::SeqCst);
        let left = Duration::from_nanos(deadline.saturating_sub(self.now())).min(MAX_PARK);
        if !left.is_zero() && !self.is_over() {
            thread::park_timeout(left);
        }
        if is_unwakeable {
            self.unwakeable.fetch_sub(1, Ordering::SeqCst);
        }
    }
}

impl VcpuHandle {
    fn set_phase(&self, phase: u8) {
        self.phase.store(phase, Ordering::SeqCst);
    }

    fn has_event(&self) -> bool {
        self.pending.load(Ordering::SeqCst) != 0
    }

    /// Polls for an event without sleeping. Returns whether one arrived before `end`.
    fn poll(&self, end: Instant) -> bool {
        while !self.has_event() && Instant::now() < end {
            thread::yield_now();
        }
        self.has_event()
    }

    /// Makes the vCPU check its pending events.
    fn kick(&self) {
        match self.phase.load(Ordering::SeqCst) {
            IN_GUEST => self.kicker.kick(),
            PARKING => self.thread.unpark(),
            _ => {}
        }
    }
}
