//! The cable of a machine that runs in step with others: it has what the machine sends until the
//! others have come as far, and what will arrive.

use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::rc::Rc;

use pc_board::{Section, StateError, Wire};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// Clones are ends of the same cable: one is in the adapter.
#[derive(Clone, Default)]
pub(super) struct NodeLink(Rc<RefCell<Frames>>);

/// Frames with their times.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Frames {
    pub(super) sent: Vec<(u64, ByteBuf)>,
    /// In the order of their times.
    pub(super) arriving: VecDeque<(u64, ByteBuf)>,
}

impl NodeLink {
    pub(super) fn frames(&self) -> RefMut<'_, Frames> {
        self.0.borrow_mut()
    }
}

impl Frames {
    /// Has a frame arrive at a time. Of two at one time the one that was added first is first.
    pub(super) fn add(&mut self, at: u64, frame: Vec<u8>) {
        let index = self.arriving.partition_point(|(other, _)| *other <= at);
        self.arriving.insert(index, (at, ByteBuf::from(frame)));
    }
}

impl Wire for NodeLink {
    fn send(&mut self, frame: &[u8], now: u64) {
        self.frames().sent.push((now, ByteBuf::from(frame)));
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        let arriving = &mut self.frames().arriving;
        let due = arriving.partition_point(|(at, _)| *at <= now);
        frames.extend(arriving.drain(..due).map(|(_, frame)| frame.into_vec()));
    }

    fn next_deadline(&self) -> Option<u64> {
        self.frames().arriving.front().map(|(at, _)| *at)
    }

    fn save(&self) -> Result<Section, StateError> {
        Ok(Section::new(1, &*self.frames()))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        let frames: Frames = saved.get(1)?;
        let times = frames.arriving.iter().map(|(at, _)| at);
        if !times.is_sorted() {
            return Err(StateError::invalid("frames that arrive out of order"));
        }
        *self.frames() = frames;
        Ok(())
    }
}
