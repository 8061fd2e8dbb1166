//! `KVM_RUN`.
//!
//! The calling thread first stays in its ptrace stop, which is the fastest for short runs but hides
//! signals. During a long run it is parked: it enters an interruptible wait in the seccomp
//! listener, and stops again when a signal or the broker ends that wait. Either way the broker
//! sets the result in a stopped thread, so a signal cannot make it lose an exit.

use std::mem::offset_of;
use std::os::fd::AsFd;
use std::os::unix::net::UnixStream;
use std::rc::Rc;
use std::sync::Arc;

use crate::{CoalescedZones, RunPage};
use kvm_bindings::{KVM_EXIT_INTR, KVM_EXIT_UNKNOWN, kvm_run};

use super::arguments::read_field_at;
use super::call::Call;
use super::exits::{self, DETAILS, REASON};
use super::filter::NOTIFY;
use super::thread::Thread;
use super::tracer::Tracer;
use super::vm::{Handle, Vm};
use super::vm_process::{VmProcess, socket_pair};
use crate::server::error::{Error, Result};
use crate::server::protocol::{PIO, RUN_STATE, Request, receive_reply, send_request};

#[derive(Debug)]
pub(super) struct Vcpu {
    pub(super) id: u64,
    pub(super) handle: Handle,
    /// The socket on which the vCPU's replies arrive. Call `complete_run` when it is readable.
    pub(super) replies: UnixStream,
    requests: UnixStream,
    process: Rc<VmProcess>,
    /// The VMM's `kvm_run`.
    page: Arc<RunPage>,
    zones: CoalescedZones,
    signal_mask: Option<u64>,
    /// The length of the last exit's PIO data.
    pio_length: usize,
    sequence: u64,
    run: Option<Run>,
}

#[derive(Debug)]
struct Run {
    thread: Thread,
    sixth_argument: u64,
    phase: Phase,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Stopped,
    /// The thread is waiting in the seccomp listener. The field is the thread's original signal
    /// mask, if the vCPU's mask has replaced it.
    Parked(Option<u64>),
    /// The thread is stopped with a pending signal.
    Cancelled,
}

impl Run {
    /// Restores what parking changed in the stopped thread.
    fn restore(&self) -> Result<()> {
        if let Phase::Parked(Some(mask)) = self.phase {
            self.thread.replace_signal_mask(mask)?;
        }
        self.thread.set_sixth_argument(self.sixth_argument)
    }
}

impl Vm {
    pub(super) fn create_vcpu(&mut self, call: &mut Call<'_>) -> Result<u64> {
        let (id, handle) = (call.arguments[2], Handle::new()?);
        let ((requests, request_end), (replies, reply_end)) = (socket_pair()?, socket_pair()?);
        let page = RunPage::map(handle.file.as_fd())?;
        self.process.request(
            Request::CreateVcpu { id },
            &[],
            &[request_end.as_fd(), reply_end.as_fd()],
        )?;
        let number = handle.install(call)?;
        self.zones.init_ring(&page);
        self.vcpus.push(Vcpu {
            id,
            handle,
            replies,
            requests,
            process: Rc::clone(&self.process),
            page,
            zones: self.zones.clone(),
            signal_mask: None,
            pio_length: 0,
            sequence: 0,
            run: None,
        });
        Ok(number)
    }
}

impl Vcpu {
    pub(super) fn is_in_use(&self) -> bool {
        self.run.is_some() || self.handle.is_open()
    }

    pub(super) fn is_run_by(&self, thread: Thread) -> bool {
        self.run.as_ref().is_some_and(|run| run.thread == thread)
    }

    pub(super) fn set_signal_mask(&mut self, call: &Call<'_>) -> Result<()> {
        self.signal_mask = match call.arguments[2] {
            0 => None,
            address if call.thread.read_vec(address, 4)? == 8_u32.to_le_bytes() => {
                Some(call.thread.read_word(address + 4)?)
            }
            _ => return Err(libc::EINVAL.into()),
        };
        Ok(())
    }

    pub(super) fn start_run(&mut self, call: &Call<'_>) -> Result<()> {
        if self.run.is_some() {
            return Err(libc::EBUSY.into());
        }
        let phase = match self.signal_mask {
            Some(mask) if call.thread.pending_signals()? & !mask != 0 => Phase::Cancelled,
            _ => Phase::Stopped,
        };
        self.send(Run {
            thread: call.thread,
            sixth_argument: call.arguments[5],
            phase,
        })
    }

    fn send(&mut self, run: Run) -> Result<()> {
        let mut message = vec![0; RUN_STATE + self.pio_length];
        self.page.read_bytes(0, &mut message[..RUN_STATE]);
        self.page.read_bytes(PIO, &mut message[RUN_STATE..]);
        self.sequence += 1;
        let request = Request::Run {
            sequence: self.sequence,
            is_cancelled: run.phase == Phase::Cancelled,
        };
        self.run = Some(run);
        send_request(&self.requests, request, &message, &[])
    }

    pub(super) fn park(&mut self) {
        if let Some(Run {
            thread,
            phase: phase @ Phase::Stopped,
            ..
        }) = &mut self.run
        {
            // Ignore ptrace errors, which occur only if the thread was killed.
            *phase = Phase::Parked(
                self.signal_mask
                    .and_then(|mask| thread.replace_signal_mask(mask).ok()),
            );
            let _ = thread.set_sixth_argument(NOTIFY);
            let _ = thread.resume(libc::PTRACE_SYSCALL, 0);
        }
    }

    /// Cancels the run after a signal has woken the parked thread.
    pub(super) fn interrupt(&mut self) -> Result<()> {
        if let Some(run) = &mut self.run {
            run.restore()?;
            run.phase = Phase::Cancelled;
        }
        self.process
            .request(
                Request::Cancel {
                    id: self.id,
                    sequence: self.sequence,
                },
                &[],
                &[],
            )
            .map(drop)
    }

    pub(super) fn complete_run(&mut self, tracer: &mut Tracer) -> Result<()> {
        let (result, mut message) = receive_reply(&self.replies, RUN_STATE + PIO)?;
        let is_valid = message.len() >= RUN_STATE && !matches!(result, Ok(1..));
        let run = self
            .run
            .take()
            .filter(|_| is_valid)
            .ok_or_else(Error::invalid_reply)?;
        let mut write = None;
        if result.is_ok() {
            write = exits::validate(&message)?;
            self.pio_length = message.len() - RUN_STATE;
            self.page.write_bytes(PIO, &message[RUN_STATE..]);
        } else {
            // A failed run produces no exit, so preserve the exit details that are already in the
            // VMM's `kvm_run`.
            self.page.read_bytes(DETAILS.start, &mut message[DETAILS]);
            if !matches!(
                read_field_at(&message, REASON),
                KVM_EXIT_INTR | KVM_EXIT_UNKNOWN
            ) {
                self.page.read_bytes(REASON, &mut message[REASON..][..4]);
            }
        }
        for output in [
            REASON..DETAILS.end,
            offset_of!(kvm_run, kvm_dirty_regs)..RUN_STATE,
        ] {
            self.page.write_bytes(output.start, &message[output]);
        }
        if let Some(write) = write
            && self
                .zones
                .put_write(write.is_port, write.address, write.length, write.data)
        {
            return self.send(run);
        }
        if let Phase::Parked(_) = run.phase {
            // Receive the parked thread's notification. Linux counts unreceived notifications, and
            // that counter can overflow.
            tracer.receive();
            run.thread.interrupt()?;
            tracer.wait_for(run.thread)?;
            run.restore()?;
        }
        run.thread.return_from_call(&result)
    }
}
