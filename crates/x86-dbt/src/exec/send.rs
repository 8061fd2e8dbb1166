//! Moves a vCPU to another thread.

use std::fmt;

use crate::exec::Cpu;

/// A wrapper that makes a `Cpu` sendable to another thread. [Unwrap](Self::into_inner) it there to
/// use the vCPU.
///
/// ```
/// # let guest = include!(concat!(env!("CARGO_MANIFEST_DIR"), "/doc/guest.rs"));
/// # let cpu = guest(b"\xf4");
/// use x86_dbt::{ExitReason, Isolated};
///
/// let cpu = cpu.into_send().expect("no other vCPU uses its RAM");
/// let thread = std::thread::spawn(move || cpu.into_inner().resume(&mut Isolated, 100));
/// assert_eq!(thread.join().unwrap(), ExitReason::Halt);
/// ```
pub struct SendCpu(Box<Cpu>);

// SAFETY: `Cpu` is not `Send` because of its `Rc`s and its optional observer. `Cpu::into_send` has
// checked that there is no observer. No clone of an `Rc` leaves the `Cpu`, so they all move
// together.
unsafe impl Send for SendCpu {}

impl SendCpu {
    /// Unwraps the vCPU for use on the current thread.
    #[must_use]
    pub fn into_inner(self) -> Cpu {
        *self.0
    }
}

impl Cpu {
    /// Wraps the vCPU for sending to another thread. It keeps its memory, checkpoints and
    /// translated code.
    ///
    /// # Errors
    ///
    /// Gives the vCPU back if it has an [observer](crate::internal::mmu::Mmu::set_observer). Also
    /// fails if another clone of its [`Ram`](crate::Ram) exists, unless the RAM supports
    /// [parallel](crate::Ram::in_parallel) vCPUs. Use [`Cpu::ram`] instead of keeping a clone.
    pub fn into_send(self) -> Result<SendCpu, Box<Self>> {
        let is_ready = self.ram.is_parallel() || self.ram.has_one_processor();
        let can_move = !self.is_observed() && is_ready;
        let cpu = Box::new(self);
        if can_move { Ok(SendCpu(cpu)) } else { Err(cpu) }
    }
}

impl fmt::Debug for SendCpu {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_tuple("SendCpu").field(&self.0).finish()
    }
}
