//! Histories: timed operations of concurrent clients.

use std::collections::HashMap;

/// One operation of one client.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Operation<I, O> {
    /// The client's ID, used only for display.
    pub process: u64,
    /// The request.
    pub input: I,
    /// The invocation time, in any unit that all clients share.
    pub invoked: u64,
    /// The response. `None` for a pending operation, which may take effect at any later time or
    /// never.
    pub response: Option<Response<O>>,
}

impl<I, O> Operation<I, O> {
    /// The output, unless the operation is pending.
    pub fn output(&self) -> Option<&O> {
        self.response.as_ref().map(|response| &response.output)
    }

    /// The return time, unless the operation is pending.
    pub fn returned(&self) -> Option<u64> {
        self.response.as_ref().map(|response| response.returned)
    }

    /// Borrows the input and output.
    pub fn as_ref(&self) -> Operation<&I, &O> {
        Operation {
            process: self.process,
            input: &self.input,
            invoked: self.invoked,
            response: self.response.as_ref().map(|response| Response {
                output: &response.output,
                returned: response.returned,
            }),
        }
    }
}

/// The end of an operation.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Response<O> {
    /// The operation's result.
    pub output: O,
    /// The return time. An operation invoked at exactly this time counts as concurrent.
    pub returned: u64,
}

/// A list of operations, none of which returns before it is invoked.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct History<I, O> {
    operations: Vec<Operation<I, O>>,
}

impl<I, O> History<I, O> {
    /// Creates a history from `operations`, which may be in any order. Their order is preserved.
    ///
    /// # Errors
    ///
    /// [`ReturnsBeforeInvoked`] names the first operation that ends before it starts.
    pub fn new(operations: Vec<Operation<I, O>>) -> Result<Self, ReturnsBeforeInvoked> {
        let backwards = |o: &Operation<I, O>| o.returned().is_some_and(|end| end < o.invoked);
        match operations.iter().position(backwards) {
            Some(index) => Err(ReturnsBeforeInvoked { index }),
            None => Ok(Self { operations }),
        }
    }

    /// The operations; verdicts name them by their index here.
    pub fn operations(&self) -> &[Operation<I, O>] {
        &self.operations
    }
}

/// The operation at `index` ends before it starts.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("operation {index} returns before it is invoked")]
pub struct ReturnsBeforeInvoked {
    /// The operation's index in the history.
    pub index: usize,
}

/// Builds a history from events in chronological order, using a logical clock.
#[derive(Clone, Debug)]
pub struct Recorder<I, O> {
    operations: Vec<Option<Operation<I, O>>>,
    open: HashMap<u64, usize>,
    now: u64,
    /// The tie group of the last event.
    tie_group: Option<usize>,
    is_tied: bool,
}

impl<I, O> Default for Recorder<I, O> {
    fn default() -> Self {
        Self {
            operations: Vec::new(),
            open: HashMap::new(),
            now: 0,
            tie_group: None,
            is_tied: false,
        }
    }
}

impl<I, O> Recorder<I, O> {
    /// Records that `process` invokes `input`.
    ///
    /// # Errors
    ///
    /// [`EventError::Busy`] if it already has an open operation.
    pub fn invoke(&mut self, process: u64, input: I) -> Result<(), EventError> {
        if self.open.contains_key(&process) {
            return Err(EventError::Busy { process });
        }
        self.open.insert(process, self.operations.len());
        let invoked = self.next_timestamp();
        self.operations.push(Some(Operation {
            process,
            input,
            invoked,
            response: None,
        }));
        Ok(())
    }

    /// Records that the operation of `process` returns `output`.
    ///
    /// # Errors
    ///
    /// [`EventError::Idle`] if it has no open operation.
    pub fn respond(&mut self, process: u64, output: O) -> Result<(), EventError> {
        let index = self.close(process)?;
        let returned = self.next_timestamp();
        if let Some(operation) = &mut self.operations[index] {
            operation.response = Some(Response { output, returned });
        }
        Ok(())
    }

    /// Removes the operation of `process`, which is known never to take effect.
    ///
    /// # Errors
    ///
    /// [`EventError::Idle`] if it has no open operation.
    pub fn fail(&mut self, process: u64) -> Result<(), EventError> {
        let index = self.close(process)?;
        self.operations[index] = None;
        Ok(())
    }

    /// Leaves the operation of `process` pending: it may take effect at any later time, or never.
    ///
    /// # Errors
    ///
    /// [`EventError::Idle`] if it has no open operation.
    pub fn abandon(&mut self, process: u64) -> Result<(), EventError> {
        self.close(process).map(|_| ())
    }

    /// The input of the open operation of `process`.
    pub(crate) fn waiting(&self, process: u64) -> Option<&I> {
        let operation = self.operations[*self.open.get(&process)?].as_ref();
        operation.map(|operation| &operation.input)
    }

    /// Returns the history. Open operations become pending.
    pub fn finish(self) -> History<I, O> {
        History {
            operations: self.operations.into_iter().flatten().collect(),
        }
    }

    fn close(&mut self, process: u64) -> Result<usize, EventError> {
        self.open
            .remove(&process)
            .ok_or(EventError::Idle { process })
    }

    /// Sets the next event's tie group. Consecutive events in one group share a timestamp.
    pub(crate) fn set_tie_group(&mut self, tie_group: Option<usize>) {
        self.is_tied = tie_group.is_some() && tie_group == self.tie_group;
        self.tie_group = tie_group;
    }

    fn next_timestamp(&mut self) -> u64 {
        self.now += u64::from(!self.is_tied);
        self.now
    }
}

/// An event that cannot follow those before it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum EventError {
    /// A client invokes an operation while another is open.
    #[error("process {process} already has an open operation")]
    Busy {
        /// The client.
        process: u64,
    },
    /// A client completes an operation that it never invoked.
    #[error("process {process} has no open operation")]
    Idle {
        /// The client.
        process: u64,
    },
}
