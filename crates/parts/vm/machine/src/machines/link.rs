//! The network backend of a cluster node. It buffers outgoing frames until the step ends, and
//! incoming frames until their arrival time.

use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::rc::Rc;

use pc_board::{Section, StateError, Wire};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;

/// Frame queues shared between a node and its NIC.
#[derive(Clone, Default)]
pub(super) struct NodeLink(Rc<RefCell<Frames>>);

/// Timestamped frames.
#[derive(Default, Serialize, Deserialize)]
pub(super) struct Frames {
    pub(super) sent: Vec<(u64, ByteBuf)>,
    /// Sorted by arrival time.
    pub(super) arriving: VecDeque<(u64, ByteBuf)>,
}

impl NodeLink {
    pub(super) fn frames(&self) -> RefMut<'_, Frames> {
        self.0.borrow_mut()
    }
}

impl Frames {
    /// Queues a frame for time `at`. Frames with equal times stay in insertion order.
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
