//! An executor for LibAFL that runs the machine.

use driver_fuzzing::Target;
use libafl::executors::{Executor, ExitKind, HasObservers};
use libafl::inputs::{BytesInput, HasTargetBytes};
use libafl::mutators::Tokens;
use libafl::observers::StdMapObserver;
use libafl::state::HasExecutions;
use libafl::{Error, HasMetadata};
use libafl_bolts::tuples::RefIndexable;

/// Records which pairs of basic blocks ran directly after each other, with one byte for each pair.
pub type Edges = StdMapObserver<'static, u8, false>;

/// Runs a guest from the same state with each input. Errors that the detectors report count as
/// crashes.
pub struct MachineExecutor {
    target: Target,
    observers: (Edges, ()),
}

impl MachineExecutor {
    /// Creates the executor with an [`edges`] observer, which provides LibAFL's feedback.
    pub fn new(target: Target, edges: Edges) -> Self {
        Self {
            target,
            observers: (edges, ()),
        }
    }

    /// Describes in words the error that an input triggers.
    ///
    /// # Errors
    ///
    /// If the guest ends.
    pub fn explain(&mut self, input: &BytesInput) -> anyhow::Result<Option<String>> {
        let found = self.target.receive(&frame(input))?;
        Ok(found.map(|finding| self.target.describe(&finding)))
    }
}

/// A map with as many entries as the machine counts pairs.
pub fn edges() -> Edges {
    StdMapObserver::owned("edges", vec![0; 1 << 16])
}

/// Converts an input to a frame, which has 14 to 1,514 bytes.
pub fn frame(input: &BytesInput) -> Vec<u8> {
    let mut frame = input.target_bytes().to_vec();
    frame.resize(frame.len().clamp(14, 1514), 0);
    frame
}

impl<EM, S: HasExecutions + HasMetadata, Z> Executor<EM, BytesInput, S, Z> for MachineExecutor {
    fn run_target(
        &mut self,
        _: &mut Z,
        state: &mut S,
        _: &mut EM,
        input: &BytesInput,
    ) -> Result<ExitKind, Error> {
        *state.executions_mut() += 1;
        let found = self.target.receive(&frame(input));
        let found = found.map_err(|error| Error::unknown(format!("{error:#}")))?;
        // The counts are ignored, because timers change them.
        for (seen, count) in self.observers.0.iter_mut().zip(self.target.edges()) {
            *seen = u8::from(*count > 0);
        }
        // The values that new code compares frames with are mostly in its first bytes.
        let code = self.target.new_code();
        if !code.is_empty() {
            let mut tokens = Tokens::new();
            tokens.add_tokens(code.into_iter().map(|byte| vec![byte]));
            state.add_metadata(tokens);
        }
        Ok(match found {
            Some(_) => ExitKind::Crash,
            None => ExitKind::Ok,
        })
    }
}

impl HasObservers for MachineExecutor {
    type Observers = (Edges, ());

    fn observers(&self) -> RefIndexable<&Self::Observers, Self::Observers> {
        RefIndexable::from(&self.observers)
    }

    fn observers_mut(&mut self) -> RefIndexable<&mut Self::Observers, Self::Observers> {
        RefIndexable::from(&mut self.observers)
    }
}
