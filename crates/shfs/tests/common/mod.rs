//! A device in memory.
#![allow(
    dead_code,
    clippy::allow_attributes,
    reason = "each test uses its part"
)]

use std::convert::Infallible;

use shfs::{Device, SECTOR};

/// An operation on a device.
#[derive(Clone)]
pub(crate) enum Event {
    Write(usize, Vec<u8>),
    Flush,
}

/// A device in memory that records all operations.
#[derive(Clone)]
pub(crate) struct Recorder {
    pub(crate) medium: Vec<u8>,
    pub(crate) events: Vec<Event>,
}

impl Recorder {
    pub(crate) fn new(medium: Vec<u8>) -> Self {
        let events = Vec::new();
        Self { medium, events }
    }
}

impl Device for Recorder {
    type Error = Infallible;

    fn sectors(&self) -> u64 {
        (self.medium.len() / SECTOR) as u64
    }

    fn read(&mut self, sector: u64, into: &mut [u8]) -> Result<(), Infallible> {
        into.copy_from_slice(&self.medium[sector_byte_offset(sector)..][..into.len()]);
        Ok(())
    }

    fn write(&mut self, sector: u64, from: &[u8]) -> Result<(), Infallible> {
        self.medium[sector_byte_offset(sector)..][..from.len()].copy_from_slice(from);
        for (index, sector_bytes) in from.chunks(SECTOR).enumerate() {
            let at = sector_byte_offset(sector) + index * SECTOR;
            self.events.push(Event::Write(at, sector_bytes.to_vec()));
        }
        Ok(())
    }

    fn flush(&mut self) -> Result<(), Infallible> {
        self.events.push(Event::Flush);
        Ok(())
    }
}

fn sector_byte_offset(sector: u64) -> usize {
    usize::try_from(sector).unwrap() * SECTOR
}
