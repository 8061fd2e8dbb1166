//! Per-connection request handling for an in-memory key-value store that supports a subset of
//! Redis's commands.

use alloc::vec::Vec;

use crate::commands::Client;
use crate::resp::{Parsed, ProtocolError, Request, unquoted};
use crate::skip::{Skip, SkipReason};
pub use crate::store::Store;
use crate::store::allocate;
use crate::text::append;

/// The request parser and state of one connection.
#[derive(Debug)]
pub struct Session {
    input: Vec<u8>,
    /// Number of buffered input bytes.
    end: usize,
    client: Client,
    /// Set while a rejected request is being discarded.
    skip: Option<Skip>,
}

/// The client quit or violated the protocol. Send the pending replies, then close.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Over;

/// What the caller must do next, besides sending the replies.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Next {
    /// Read more input.
    Read,
    /// Send the output, then call again: the reply to the next request needs more buffer space.
    Continue,
    /// Call again when more memory is available, or reject the waiting request with
    /// [`Session::refuse`].
    Wait,
}

impl Default for Session {
    fn default() -> Self {
        Self::new()
    }
}

impl Session {
    /// Creates the session for a new connection.
    #[must_use]
    pub fn new() -> Self {
        Self {
            input: alloc::vec![0; INPUT],
            end: 0,
            client: Client::default(),
            skip: None,
        }
    }

    /// The free part of the input buffer, which is never empty.
    pub fn room(&mut self) -> &mut [u8] {
        &mut self.input[self.end..]
    }

    /// Accounts for newly read bytes, and replies to all complete requests.
    ///
    /// # Errors
    ///
    /// [`Over`], when nothing more will be answered.
    pub fn received(
        &mut self,
        count: usize,
        store: &mut Store,
        output: &mut Vec<u8>,
    ) -> Result<(), Over> {
        let mut next = self.received_within(usize::MAX, count, store, output)?;
        while next != Next::Read {
            self.refuse(output);
            next = self.received_within(usize::MAX, 0, store, output)?;
        }
        Ok(())
    }

    /// Like [`received`](Self::received), but allocates at most `spare` more bytes for requests,
    /// stored values and replies.
    ///
    /// A request whose reply does not fit waits, and so do all requests after it.
    ///
    /// # Errors
    ///
    /// [`Over`], when nothing more will be answered.
    pub fn received_within(
        &mut self,
        spare: usize,
        count: usize,
        store: &mut Store,
        output: &mut Vec<u8>,
    ) -> Result<Next, Over> {
        store.spare = spare;
        self.end += count;
        let mut at = 0;
        let next = loop {
            match self.process_next_request(&mut at, store, output)? {
                Step::Done => {}
                Step::Needs(length) => {
                    self.consume_input(at);
                    if self.resize_input(length, store) {
                        return Ok(Next::Read);
                    }
                    // Out of memory: discard the request, including its buffered part.
                    self.skip = Some(Skip::new(SkipReason::Memory));
                    at = 0;
                }
                Step::Stops(next) => break next,
            }
        };
        self.consume_input(at);
        Ok(next)
    }

    /// Rejects the request that is waiting for memory, and appends an error reply.
    pub fn refuse(&mut self, output: &mut Vec<u8>) {
        if let Ok(Parsed::Whole(_, length)) = Request::parse(&self.input[..self.end]) {
            self.client.fail_transaction();
            output.extend(SkipReason::Memory.error_reply());
            self.consume_input(length);
        }
    }

    /// Processes the next request, or continues to discard a rejected request.
    fn process_next_request(
        &mut self,
        at: &mut usize,
        store: &mut Store,
        output: &mut Vec<u8>,
    ) -> Result<Step, Over> {
        let input = &self.input[*at..self.end];
        if let Some(skip) = &mut self.skip {
            let (passed, ends) = skip
                .consume(input)
                .map_err(|error| reply_protocol_error(error, output))?;
            *at += passed;
            if !ends {
                return Ok(Step::Needs(0));
            }
            output.extend(skip.why.error_reply());
            self.skip = None;
            self.client.fail_transaction();
            return Ok(Step::Done);
        }
        let (request, length) = match Request::parse(input) {
            Ok(Parsed::Part(length)) => return Ok(Step::Needs(length)),
            Ok(Parsed::Whole(request, length)) => (request, length),
            // Skip an oversized request instead of closing the connection, because it may still be
            // well-formed.
            Err(ProtocolError::Length) if input.first() == Some(&b'*') => {
                self.skip = Some(Skip::new(SkipReason::TooLong));
                return Ok(Step::Done);
            }
            Err(error) => return Err(reply_protocol_error(error, output)),
        };
        let needed = self.client.max_reply_size(store, &request);
        if !make_room(output, needed, store) {
            return Ok(Step::Stops(match output.is_empty() {
                true => Next::Wait,
                false => Next::Continue,
            }));
        }
        if request.has_quotes() {
            let plain =
                unquoted(&input[..length]).map_err(|error| reply_protocol_error(error, output))?;
            self.execute_converted_request(&plain, store, output)?;
        } else {
            let raw = &self.input[*at..*at + length];
            self.client.handle_request(store, &request, raw, output)?;
        }
        *at += length;
        Ok(Step::Done)
    }

    /// Removes `count` processed bytes from the input buffer.
    fn consume_input(&mut self, count: usize) {
        self.input.copy_within(count..self.end, 0);
        self.end -= count;
    }

    /// Parses and executes a request that was converted to a RESP array.
    fn execute_converted_request(
        &mut self,
        request: &[u8],
        store: &mut Store,
        output: &mut Vec<u8>,
    ) -> Result<(), Over> {
        match Request::parse(request) {
            Ok(Parsed::Whole(parsed, _)) => {
                self.client.handle_request(store, &parsed, request, output)
            }
            _ => Err(reply_protocol_error(ProtocolError::Length, output)),
        }
    }

    /// Grows the input buffer for a request of `needed` bytes, or shrinks it after a large one.
    fn resize_input(&mut self, needed: usize, store: &mut Store) -> bool {
        let length = match needed {
            ..=INPUT => INPUT,
            // An inline command has no length prefix, so grow geometrically.
            needed if needed == self.end + 1 => needed.next_power_of_two(),
            needed => needed,
        };
        if length == self.input.len() || length < self.input.len() && length > INPUT {
            return true;
        }
        let input = store.charge_budget(length).then(|| allocate(length));
        let Some(mut input) = input.flatten() else {
            return needed <= self.input.len();
        };
        input.extend(&self.input[..self.end]);
        input.resize(length, 0);
        self.input = input;
        true
    }
}

/// The result of processing the next request.
enum Step {
    Done,
    /// The request is incomplete. Its full length is at least this many bytes.
    Needs(usize),
    Stops(Next),
}

impl SkipReason {
    fn error_reply(self) -> &'static [u8] {
        match self {
            Self::TooLong => b"-ERR a key or a value may have 1048576 bytes at most\r\n",
            Self::Memory => b"-OOM there is no memory for this request or its answer now\r\n",
        }
    }
}

/// Reserves `needed` more bytes for replies, doubling the capacity if memory allows.
fn make_room(output: &mut Vec<u8>, needed: usize, store: &mut Store) -> bool {
    if output.capacity() - output.len() >= needed {
        return true;
    }
    let least = output.len() + needed;
    let sizes = [least.max(2 * output.capacity()).max(ANSWERS), least];
    sizes.into_iter().any(|size| {
        store.charge_budget(size) && output.try_reserve_exact(size - output.len()).is_ok()
    })
}

fn reply_protocol_error(error: ProtocolError, output: &mut Vec<u8>) -> Over {
    append(output, format_args!("-ERR Protocol error: {error}\r\n"));
    Over
}

/// The initial size of the request buffer in bytes.
const INPUT: usize = 4 << 10;
/// Minimum capacity of the reply buffer in bytes.
const ANSWERS: usize = 1 << 10;

#[cfg(test)]
mod tests;
