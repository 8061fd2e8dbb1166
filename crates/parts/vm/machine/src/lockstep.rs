//! Differential execution of the translator against the interpreter.

use std::fmt::Write as _;
use std::time::{Duration, Instant};

use pc_board::Board;
use vm_memory::{GuestMemoryBackend, GuestMemoryMmap, GuestMemoryRegion};
use x86_dbt::ExitReason;

use crate::dbt::DbtEngine;
use crate::memory::{CHUNK, chunk};
use crate::stop::{EngineError, Stop};

/// Runs a translating and an interpreting copy of a machine and compares their state. Idle time is
/// skipped.
#[derive(Debug)]
pub struct Lockstep {
    subject: Instance,
    reference: Instance,
    /// The board of the reference machine, which interprets. The caller owns the board of the
    /// machine under test, which translates.
    board: Board,
    budgets: BudgetRng,
    compared: u64,
    memory_compared_at: u64,
}

/// An engine and the memory to compare.
#[derive(Debug)]
struct Instance {
    engine: DbtEngine,
    ram: GuestMemoryMmap,
}

/// Generates random instruction counts between comparisons, so that runs end at every possible
/// offset in a block.
#[derive(Debug)]
struct BudgetRng(u64);

impl BudgetRng {
    fn next(&mut self) -> u64 {
        1 + seeded_rng::xorshift64(&mut self.0) % BUDGET_MAX
    }
}

impl Lockstep {
    /// Pairs two machines in identical states. `reference` uses `board`; `subject` uses the board
    /// passed to `run`.
    #[must_use]
    pub fn new(
        subject: (DbtEngine, GuestMemoryMmap),
        reference: (DbtEngine, GuestMemoryMmap),
        board: Board,
    ) -> Self {
        let machine = |(engine, ram)| Instance { engine, ram };
        let (subject, mut reference) = (machine(subject), machine(reference));
        reference.engine.processors.set_translation_threshold(None);
        Self {
            subject,
            reference,
            board,
            budgets: BudgetRng(0x9e37_79b9_7f4a_7c15),
            compared: 0,
            memory_compared_at: 0,
        }
    }

    /// Returns the engine under test, which runs translated code.
    #[must_use]
    pub fn subject(&self) -> &DbtEngine {
        &self.subject.engine
    }

    /// The number of comparisons so far.
    #[must_use]
    pub fn compared(&self) -> u64 {
        self.compared
    }

    /// Runs until the guest stops the machine, or for `limit` of host time.
    ///
    /// # Errors
    ///
    /// [`EngineError::Diverged`] with the first difference.
    pub fn run(&mut self, board: &mut Board, limit: Duration) -> Result<Stop, EngineError> {
        let end = Instant::now() + limit;
        loop {
            let from = self.subject.engine.processors.retired();
            let budget = self.budgets.next();
            let exit = self.subject.engine.processors.run(board, budget);
            let reference = &mut self.reference.engine.processors;
            let expected = reference.run(&mut self.board, budget);
            self.compare(from, exit, expected)?;
            if let Some(outcome) = board.outcome() {
                self.compare_memory(from)?;
                return Ok(Stop::Outcome(outcome));
            }
            match exit {
                ExitReason::Shutdown => return Ok(Stop::Shutdown),
                ExitReason::Halt if !self.skip_idle(board) => return Ok(Stop::Halted),
                _ => {}
            }
            if Instant::now() >= end {
                return Ok(Stop::TimeLimit);
            }
        }
    }

    /// Skips idle time on both machines. Returns `false` if nothing can wake the guest.
    fn skip_idle(&mut self, board: &mut Board) -> bool {
        let (subject, reference) = (&self.subject.engine, &self.reference.engine);
        subject.processors.skip_idle(board) && reference.processors.skip_idle(&mut self.board)
    }

    fn compare(
        &mut self,
        from: u64,
        exit: ExitReason,
        expected: ExitReason,
    ) -> Result<(), EngineError> {
        self.compared += 1;
        let subject = &self.subject.engine.processors;
        let reference = &self.reference.engine.processors;
        let same = exit == expected
            && subject.retired() == reference.retired()
            && subject.states().eq(reference.states())
            && subject.svm_states().eq(reference.svm_states())
            && subject.vmx_states().eq(reference.vmx_states())
            && subject.vector_states().eq(reference.vector_states());
        if !same {
            let mut text = String::new();
            let _ = write!(
                text,
                "translated ({exit:?}): {subject:?}\ninterpreted ({expected:?}): {reference:?}"
            );
            return Err(divergence_error(from, subject.retired(), text));
        }
        if subject.retired() - self.memory_compared_at >= MEMORY_INTERVAL {
            self.memory_compared_at = subject.retired();
            self.compare_memory(from)?;
        }
        Ok(())
    }

    fn compare_memory(&self, from: u64) -> Result<(), EngineError> {
        let regions = self.subject.ram.iter().zip(self.reference.ram.iter());
        for (subject, reference) in regions {
            let start = subject.start_addr().0;
            for offset in (0..subject.len()).step_by(CHUNK) {
                let (a, b) = (chunk(subject, offset)?, chunk(reference, offset)?);
                if let Some(at) = a.iter().zip(&b).position(|(a, b)| a != b) {
                    let text = format!("memory at {:#x}", start + offset + at as u64);
                    return Err(divergence_error(
                        from,
                        self.subject.engine.processors.retired(),
                        text,
                    ));
                }
            }
        }
        Ok(())
    }
}

fn divergence_error(from: u64, to: u64, difference: String) -> EngineError {
    EngineError::Diverged {
        from,
        to,
        difference,
    }
}

/// The maximum number of instructions between comparisons.
const BUDGET_MAX: u64 = 3000;
/// Instructions between two comparisons of all memory.
const MEMORY_INTERVAL: u64 = 1 << 26;
