//! The embedded switch of an SR-IOV NIC: one port per function, followed by the uplink.

use std::cell::{RefCell, RefMut};
use std::collections::VecDeque;
use std::rc::Rc;
use std::time::Duration;

use pc_chipset::{Section, StateError};
use serde::{Deserialize, Serialize};
use serde_bytes::ByteBuf;
use virtual_lan::{Lan, Link};

use super::Wire;
use super::backend::BACKLOG_MAX;

/// The switch port of one PCI function. All ports share the switch's state.
pub(crate) struct Switch {
    shared: Rc<RefCell<Shared>>,
    port: usize,
}

struct Shared {
    wire: Box<dyn Wire>,
    /// Frames from the uplink that have not been switched yet.
    from_uplink: VecDeque<Vec<u8>>,
    frames: Frames,
}

#[derive(Clone, Serialize, Deserialize)]
struct Frames {
    lan: Lan,
    /// Each function's pending frames, with arrival times.
    arriving: Vec<VecDeque<(u64, ByteBuf)>>,
}

/// The saved form of the state that all ports share. Only port 0 saves it.
#[derive(Serialize, Deserialize)]
struct Saved {
    wire: Section,
    frames: Frames,
}

impl Switch {
    /// Creates one port per function, with `wire` as the uplink.
    pub(crate) fn ports(functions: usize, wire: Box<dyn Wire>) -> impl Iterator<Item = Self> {
        let shared = Rc::new(RefCell::new(Shared {
            wire,
            from_uplink: VecDeque::new(),
            frames: Frames {
                lan: Lan::new(functions + 1, Link::new(Duration::ZERO), 0),
                arriving: vec![VecDeque::new(); functions],
            },
        }));
        (0..functions).map(move |port| Self {
            shared: Rc::clone(&shared),
            port,
        })
    }

    fn shared(&self) -> RefMut<'_, Shared> {
        self.shared.borrow_mut()
    }

    /// Whether this is port 0, which polls and saves the uplink.
    fn owns_uplink(&self) -> bool {
        self.port == 0
    }
}

impl Shared {
    /// Forwards a frame to other functions, the uplink, or both.
    fn forward(&mut self, from: usize, frame: &[u8], now: u64) {
        let Frames { lan, arriving } = &mut self.frames;
        let sent = lan.send(from, now, frame, |arrival| {
            match arriving.get_mut(arrival.port) {
                Some(frames) if frames.len() < BACKLOG_MAX => {
                    frames.push_back((arrival.at, ByteBuf::from(arrival.frame)));
                }
                Some(_) => {}
                None => self.wire.send(&arrival.frame, now),
            }
        });
        sent.expect("each function has a port");
    }
}

impl Wire for Switch {
    fn send(&mut self, frame: &[u8], now: u64) {
        self.shared().forward(self.port, frame, now);
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        let mut shared = self.shared();
        if self.owns_uplink() {
            let Shared {
                wire, from_uplink, ..
            } = &mut *shared;
            wire.advance(now, from_uplink);
            let cable = shared.frames.arriving.len();
            while let Some(frame) = shared.from_uplink.pop_front() {
                shared.forward(cable, &frame, now);
            }
        }
        let arriving = &mut shared.frames.arriving[self.port];
        let due = arriving.partition_point(|(at, _)| *at <= now);
        frames.extend(arriving.drain(..due).map(|(_, frame)| frame.into_vec()));
    }

    fn next_deadline(&self) -> Option<u64> {
        let shared = self.shared.borrow();
        let first = shared.frames.arriving[self.port].front();
        let cable = self.owns_uplink().then(|| shared.wire.next_deadline());
        let times = first.map(|(at, _)| *at).into_iter();
        times.chain(cable.flatten()).min()
    }

    fn resume(&mut self, now: u64) {
        if self.owns_uplink() {
            self.shared().wire.resume(now);
        }
    }

    fn save(&self) -> Result<Section, StateError> {
        if !self.owns_uplink() {
            return Ok(Section::new(1, &()));
        }
        let shared = self.shared();
        let (wire, frames) = (shared.wire.save()?, shared.frames.clone());
        Ok(Section::new(1, &Saved { wire, frames }))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        if !self.owns_uplink() {
            return saved.get(1);
        }
        let Saved { wire, frames } = saved.get(1)?;
        let mut shared = self.shared();
        let own = &shared.frames;
        let is_other = frames.lan.ports() != own.lan.ports()
            || !frames.lan.is_sound()
            || frames.arriving.len() != own.arriving.len()
            || frames.arriving.iter().any(|frames| {
                frames.len() > BACKLOG_MAX || !frames.iter().map(|(at, _)| at).is_sorted()
            });
        if is_other {
            return Err(StateError::invalid("the SR-IOV switch is inconsistent"));
        }
        shared.wire.restore(&wire)?;
        shared.frames = frames;
        Ok(())
    }
}
