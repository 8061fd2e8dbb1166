//! Hands commands to the event loop, without waking it for those that it would only hold back.

use std::mem;

use parking_lot::Mutex;

use super::event_loop::Responder;
use crate::GroupId;
use crate::host::Request;

pub(super) type Command = (GroupId, Request, Responder);

#[derive(Default)]
struct State {
    commands: Vec<Command>,
    /// How many more commands may arrive before the event loop must be woken.
    silent: usize,
    is_closed: bool,
}

#[derive(Default)]
pub(super) struct CommandQueue(Mutex<State>);

impl CommandQueue {
    /// Returns whether the caller must wake the event loop, or `None` if the queue is closed.
    pub(super) fn push(&self, command: Command) -> Option<bool> {
        let mut state = self.0.lock();
        if state.is_closed {
            return None;
        }
        state.commands.push(command);
        let must_wake = state.silent == 0;
        // One wakeup is enough until the commands are taken.
        state.silent = state.silent.wrapping_sub(1);
        Some(must_wake)
    }

    /// Swaps the queued commands with the empty `commands`. The next one wakes the event loop.
    pub(super) fn take(&self, commands: &mut Vec<Command>) {
        let mut state = self.0.lock();
        state.silent = 0;
        mem::swap(&mut state.commands, commands);
    }

    /// Lets `count` commands arrive without a wakeup. The event loop must have set a timer.
    pub(super) fn expect(&self, count: usize) {
        let mut state = self.0.lock();
        if state.commands.is_empty() {
            state.silent = count;
        }
    }

    /// Drops the queued commands, and refuses later ones.
    pub(super) fn close(&self) {
        let mut state = self.0.lock();
        state.is_closed = true;
        let commands = mem::take(&mut state.commands);
        // A responder's destructor may submit another command.
        drop(state);
        drop(commands);
    }
}

impl std::fmt::Debug for CommandQueue {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("CommandQueue").finish_non_exhaustive()
    }
}

#[test]
fn only_the_first_unexpected_command_wakes_the_event_loop() {
    let (queue, mut taken) = (CommandQueue::default(), Vec::new());
    let push = || queue.push((0, Request::delete(), Responder::Remote(Box::new(drop))));
    assert_eq!([push(), push()], [true, false].map(Some));
    queue.take(&mut taken);
    assert_eq!(taken.len(), 2);
    queue.expect(2);
    let wakeups = [push(), push(), push(), push()];
    assert_eq!(wakeups, [false, false, true, false].map(Some));
    queue.close();
    assert_eq!(push(), None);
}
