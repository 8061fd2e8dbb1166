//! The kernel: it controls which application owns a disk block and which one gets a packet, and
//! nothing else. Files and protocols are up to the applications.

use std::collections::VecDeque;

use crate::filter::{Filter, FilterError};

/// An application, given by its number.
pub(crate) type App = usize;

pub(crate) const BLOCK: usize = 4096;

/// A system call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Call {
    /// Get ownership of a free block.
    Own(u64),
    Read(u64),
    Write(u64, Box<[u8; BLOCK]>),
    /// Receive the packets that this eBPF filter accepts.
    Filter(Vec<u8>),
    /// Get the next packet that the application's filter has accepted.
    Receive,
    Send(Vec<u8>),
}

/// The result of a system call.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum CallResult {
    Done,
    /// The caller of the kernel must read or write the block.
    Read(u64),
    Write(u64, Box<[u8; BLOCK]>),
    Packet(Vec<u8>),
    Nothing,
    Refused(RefusalReason),
}

/// Why a system call is rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(crate) enum RefusalReason {
    #[error("block {0} belongs to another application")]
    NotYours(u64),
    #[error("the disk has no block {0}")]
    NoSuchBlock(u64),
    #[error("invalid filter: {0}")]
    Filter(#[from] FilterError),
    #[error("the sender address of the packet belongs to another application")]
    NotFromYou,
}

#[derive(Debug, Default)]
struct Owned {
    filter: Option<Filter>,
    packets: VecDeque<Vec<u8>>,
}

/// The owners of blocks and packets.
#[derive(Debug)]
pub(crate) struct Kernel {
    blocks: Vec<Option<App>>,
    apps: Vec<Owned>,
    /// The packets that applications have sent.
    sent: Vec<Vec<u8>>,
    /// Number of packets that no application wanted.
    unwanted: u64,
}

/// Offset of the sender's address in a packet. Its last byte is the application's number.
const SENDER: std::ops::Range<usize> = 6..12;

/// The network address of an application.
pub(crate) fn address(app: App) -> [u8; 6] {
    [2, 0, 0, 0, 0, app.to_le_bytes()[0]]
}

impl Kernel {
    pub(crate) fn new(blocks: usize, apps: usize) -> Self {
        Self {
            blocks: vec![None; blocks],
            apps: (0..apps).map(|_| Owned::default()).collect(),
            sent: Vec::new(),
            unwanted: 0,
        }
    }

    /// Handles a call of `app`, which must be a valid number.
    pub(crate) fn call(&mut self, app: App, call: Call) -> CallResult {
        self.answer(app, call).unwrap_or_else(CallResult::Refused)
    }

    fn answer(&mut self, app: App, call: Call) -> Result<CallResult, RefusalReason> {
        Ok(match call {
            Call::Own(number) => {
                let owner = self.owner(number)?;
                if owner.is_some_and(|owner| owner != app) {
                    return Err(RefusalReason::NotYours(number));
                }
                *owner = Some(app);
                CallResult::Done
            }
            Call::Read(number) => {
                self.require(app, number)?;
                CallResult::Read(number)
            }
            Call::Write(number, bytes) => {
                self.require(app, number)?;
                CallResult::Write(number, bytes)
            }
            Call::Filter(code) => {
                self.apps[app].filter = Some(Filter::check(&code)?);
                CallResult::Done
            }
            Call::Receive => match self.apps[app].packets.pop_front() {
                Some(packet) => CallResult::Packet(packet),
                None => CallResult::Nothing,
            },
            Call::Send(packet) => {
                if packet.get(SENDER) != Some(&address(app)[..]) {
                    return Err(RefusalReason::NotFromYou);
                }
                self.sent.push(packet);
                CallResult::Done
            }
        })
    }

    fn owner(&mut self, number: u64) -> Result<&mut Option<App>, RefusalReason> {
        let place = usize::try_from(number).ok();
        let owner = place.and_then(|place| self.blocks.get_mut(place));
        owner.ok_or(RefusalReason::NoSuchBlock(number))
    }

    fn require(&mut self, app: App, number: u64) -> Result<(), RefusalReason> {
        match self.owner(number)? {
            Some(owner) if *owner == app => Ok(()),
            _ => Err(RefusalReason::NotYours(number)),
        }
    }

    /// Handles a packet from outside: the first application whose filter accepts it gets it.
    pub(crate) fn arrived(&mut self, packet: &[u8]) {
        let wants = |app: &&mut Owned| {
            let filter = app.filter.as_ref();
            filter.is_some_and(|filter| filter.wants(packet))
        };
        match self.apps.iter_mut().find(wants) {
            Some(app) => app.packets.push_back(packet.to_vec()),
            None => self.unwanted += 1,
        }
    }

    pub(crate) fn blocks_of(&self, app: App) -> usize {
        self.blocks
            .iter()
            .filter(|owner| **owner == Some(app))
            .count()
    }

    pub(crate) fn sent(&self) -> &[Vec<u8>] {
        &self.sent
    }

    pub(crate) fn unwanted(&self) -> u64 {
        self.unwanted
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_owner_can_access_block() {
        let mut kernel = Kernel::new(4, 2);
        assert_eq!(
            kernel.call(0, Call::Read(1)),
            CallResult::Refused(RefusalReason::NotYours(1))
        );
        assert_eq!(kernel.call(0, Call::Own(1)), CallResult::Done);
        assert_eq!(kernel.call(0, Call::Read(1)), CallResult::Read(1));
        for call in [
            Call::Own(1),
            Call::Read(1),
            Call::Write(1, Box::new([0; BLOCK])),
        ] {
            assert_eq!(
                kernel.call(1, call),
                CallResult::Refused(RefusalReason::NotYours(1))
            );
        }
        for number in [4, u64::MAX] {
            assert_eq!(
                kernel.call(1, Call::Own(number)),
                CallResult::Refused(RefusalReason::NoSuchBlock(number))
            );
        }
    }

    #[test]
    fn application_cannot_impersonate_another() {
        let mut kernel = Kernel::new(0, 2);
        let packet = [&[0xff; 6][..], &address(0), b"hello"].concat();
        assert_eq!(
            kernel.call(1, Call::Send(packet.clone())),
            CallResult::Refused(RefusalReason::NotFromYou)
        );
        assert_eq!(kernel.call(0, Call::Send(packet)), CallResult::Done);
        assert_eq!(
            kernel.call(0, Call::Send(vec![0])),
            CallResult::Refused(RefusalReason::NotFromYou)
        );
        assert_eq!(kernel.sent().len(), 1);
    }
}
