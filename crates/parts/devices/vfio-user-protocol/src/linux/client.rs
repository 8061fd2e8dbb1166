//! The VMM's end: uses a PCI function in another process.

use std::io;
use std::os::fd::{AsFd, BorrowedFd, OwnedFd};
use std::os::unix::net::UnixStream;
use std::time::Duration;

use super::ConnectionError;
use super::events;
use super::link::Link;
use super::socket::{Received, Socket};
use crate::{
    Access, DATA_MAX, Direction, DmaMap, FDS_MAX, IrqInfo, RegionInfo, Reply, Request, SetIrqs,
    Version, errno, irq, region,
};

type Result<T> = std::result::Result<T, ConnectionError>;

/// The guest's memory, for a device that performs DMA by messages.
pub trait DmaMemory {
    /// Reads guest memory. Returns `false` if the device may not read the whole range; `data` is
    /// then undefined.
    fn read(&self, address: u64, data: &mut [u8]) -> bool;

    /// Writes guest memory. Returns `false` if the device may not write the whole range; a part of
    /// it may have been written.
    fn write(&self, address: u64, data: &[u8]) -> bool;
}

/// Memory that a device can neither read nor write.
#[derive(Clone, Copy, Debug, Default)]
pub struct NoDma;

impl DmaMemory for NoDma {
    fn read(&self, _: u64, _: &mut [u8]) -> bool {
        false
    }

    fn write(&self, _: u64, _: &[u8]) -> bool {
        false
    }
}

/// A connection to a PCI function. While it waits for a reply, it handles the function's requests
/// for memory.
#[derive(Debug)]
pub struct Client {
    link: Link,
    regions: Vec<RegionInfo>,
    irqs: Vec<IrqInfo>,
    /// Maximum number of file descriptors that the server accepts in one message.
    descriptors_max: usize,
    interrupts: Option<(u32, Vec<OwnedFd>)>,
}

impl Client {
    /// Asks for the function's regions and interrupts, and resets it if possible.
    ///
    /// # Errors
    ///
    /// If the other side is not a PCI function, or uses another version of the protocol.
    pub fn new(stream: UnixStream) -> Result<Self> {
        let mut client = Self {
            link: Link::new(Socket::new(stream)?),
            regions: Vec::new(),
            irqs: Vec::new(),
            descriptors_max: 1,
            interrupts: None,
        };
        client.negotiate_version()?;
        Ok(client)
    }

    /// Information about the device's regions, by index.
    #[must_use]
    pub fn regions(&self) -> &[RegionInfo] {
        &self.regions
    }

    /// Information about the device's interrupt types, by IRQ index.
    #[must_use]
    pub fn irqs(&self) -> &[IrqInfo] {
        &self.irqs
    }

    /// Reads from a region. Meanwhile, the function may request data from `memory`.
    ///
    /// # Errors
    ///
    /// If the function rejects the access or has disconnected.
    pub fn read(
        &mut self,
        region: u32,
        offset: u64,
        data: &mut [u8],
        memory: &dyn DmaMemory,
    ) -> Result<()> {
        let request = Request::RegionRead(region_access(region, offset, data.len())?);
        match self.call(&request, &[], memory)? {
            Reply::Data(read) => data.copy_from_slice(&read),
            _ => unreachable!("a read is answered with data"),
        }
        Ok(())
    }

    /// Writes to a region. Meanwhile, the function may use `memory`.
    ///
    /// # Errors
    ///
    /// See [`read`](Self::read).
    pub fn write(
        &mut self,
        region: u32,
        offset: u64,
        data: &[u8],
        memory: &dyn DmaMemory,
    ) -> Result<()> {
        let access = region_access(region, offset, data.len())?;
        let request = Request::RegionWrite(access, data.to_vec());
        self.call(&request, &[], memory).map(drop)
    }

    /// Enables up to `count` interrupts of the kind `index`, and disables those of any other kind.
    /// `None` disables all.
    ///
    /// # Errors
    ///
    /// If the function rejects this or has disconnected.
    pub fn set_interrupts(&mut self, wanted: Option<(u32, u32)>) -> Result<()> {
        if let Some((index, _)) = self.interrupts.take() {
            self.set_irqs(index, (0, 0), SetIrqs::NONE | SetIrqs::TRIGGER, &[])?;
        }
        let Some((index, count)) = wanted else {
            return Ok(());
        };
        let known = self.irqs.iter().find(|irq| irq.index == index);
        let count = known.map_or(0, |irq| irq.count).min(count);
        if count == 0 {
            return Ok(());
        }
        let events: io::Result<Vec<_>> = (0..count).map(|_| events::new()).collect();
        let events = events?;
        let mut start = 0;
        for some in events.chunks(self.descriptors_max) {
            let count = u32::try_from(some.len()).expect("a part of `count`");
            let flags = SetIrqs::EVENTFD | SetIrqs::TRIGGER;
            self.set_irqs(index, (start, count), flags, some)?;
            start += count;
        }
        self.interrupts = Some((index, events));
        Ok(())
    }

    /// Unmasks the interrupt pin (INTx), which the function masks automatically each time it
    /// signals an interrupt.
    ///
    /// # Errors
    ///
    /// If the function rejects this or has disconnected.
    pub fn unmask_pin(&mut self) -> Result<()> {
        match self.interrupts {
            Some((irq::INTX, _)) => {
                self.set_irqs(irq::INTX, (0, 1), SetIrqs::NONE | SetIrqs::UNMASK, &[])
            }
            _ => Ok(()),
        }
    }

    /// Handles the function's pending requests for `memory`, and adds the numbers of the
    /// interrupts since the last call to `vectors`.
    ///
    /// # Errors
    ///
    /// If the function has disconnected.
    pub fn poll(&mut self, vectors: &mut Vec<u16>, memory: &dyn DmaMemory) -> Result<()> {
        while self.link.wait(Some(Duration::ZERO))? {
            let message = self.link.next()?;
            let message = message.ok_or(ConnectionError::Disconnected)?;
            handle_dma_request(self.link.socket(), &message, memory)?;
        }
        if let Some((_, events)) = &self.interrupts {
            let raised = (0u16..)
                .zip(events)
                .filter(|(_, event)| events::drain_eventfd(event));
            vectors.extend(raised.map(|(vector, _)| vector));
        }
        Ok(())
    }

    /// Gives the function DMA access to a memory range. The function uses `file` if there is one,
    /// and otherwise sends DMA requests to this client.
    ///
    /// # Errors
    ///
    /// If the function has no room for another region, or has disconnected.
    pub fn map(&mut self, memory: DmaMap, file: Option<BorrowedFd<'_>>) -> Result<()> {
        let request = Request::DmaMap(memory);
        self.call(&request, file.as_slice(), &NoDma).map(drop)
    }

    /// Lets the function request any address; each access is checked when it happens.
    ///
    /// # Errors
    ///
    /// See [`map`](Self::map).
    pub fn map_everything(&mut self) -> Result<()> {
        let everything = |size| DmaMap {
            direction: Direction {
                read: true,
                write: true,
            },
            offset: 0,
            address: 0,
            size,
        };
        self.map(everything(ADDRESSES), None)
            .or_else(|_| self.map(everything(FEWER_ADDRESSES), None))
    }

    /// Removes a range that was mapped.
    ///
    /// # Errors
    ///
    /// If the range was not mapped, or the function has disconnected.
    pub fn unmap(&mut self, address: u64, size: u64) -> Result<()> {
        let unmap = Request::DmaUnmap {
            all: false,
            address,
            size,
        };
        self.call(&unmap, &[], &NoDma).map(drop)
    }

    fn negotiate_version(&mut self) -> Result<()> {
        let version = Request::Version(Version::ours(FDS_MAX));
        let Reply::Version(theirs) = self.call(&version, &[], &NoDma)? else {
            unreachable!("a version is answered with one");
        };
        if !theirs.is_understood() {
            let (major, minor) = (theirs.major, theirs.minor);
            return Err(ConnectionError::Version { major, minor });
        }
        self.descriptors_max = theirs.capabilities.max_msg_fds.clamp(1, FDS_MAX) as usize;
        let Reply::Device(info) = self.call(&Request::DeviceInfo, &[], &NoDma)? else {
            unreachable!("a question for the device is answered with it");
        };
        if !info.pci || info.regions <= region::CONFIG || info.irqs == 0 {
            return Err(ConnectionError::NotPci);
        }
        for index in 0..info.regions.min(region::COUNT) {
            let room = 32;
            match self.call(&Request::RegionInfo { index, room }, &[], &NoDma)? {
                Reply::Region(info) => self.regions.push(info),
                _ => unreachable!("answered with a region"),
            }
        }
        for index in 0..info.irqs.min(irq::COUNT) {
            match self.call(&Request::IrqInfo { index }, &[], &NoDma)? {
                Reply::Irq(info) => self.irqs.push(info),
                _ => unreachable!("answered with a kind of interrupt"),
            }
        }
        if info.resets {
            self.call(&Request::Reset, &[], &NoDma)?;
        }
        Ok(())
    }

    fn call(
        &mut self,
        request: &Request,
        descriptors: &[BorrowedFd<'_>],
        memory: &dyn DmaMemory,
    ) -> Result<Reply> {
        self.link.call(request, descriptors, |socket, message| {
            handle_dma_request(socket, &message, memory).map(|()| None)
        })
    }

    fn set_irqs(
        &mut self,
        index: u32,
        (start, count): (u32, u32),
        flags: u32,
        events: &[OwnedFd],
    ) -> Result<()> {
        let request = Request::SetIrqs(SetIrqs {
            index,
            start,
            count,
            flags,
            bools: Vec::new(),
        });
        let events: Vec<_> = events.iter().map(AsFd::as_fd).collect();
        self.call(&request, &events, &NoDma).map(drop)
    }
}

/// Handles one DMA read or write request from the function, and sends the reply. Other requests are
/// rejected.
fn handle_dma_request(
    socket: &mut Socket,
    message: &Received,
    memory: &dyn DmaMemory,
) -> Result<()> {
    let Received {
        header,
        payload,
        descriptors,
    } = message;
    let answer = match Request::decode(header, payload, descriptors.len()) {
        Ok(request @ Request::DmaRead { address, count }) => {
            let mut data = vec![0; usize::try_from(count).unwrap_or(0)];
            match memory.read(address, &mut data) {
                true => Reply::Data(data).encode(header.id, &request),
                false => header.refuse(errno::EINVAL),
            }
        }
        Ok(Request::DmaWrite { address, data }) => match memory.write(address, &data) {
            true => {
                let request = Request::DmaWrite { address, data };
                Reply::Done.encode(header.id, &request)
            }
            false => header.refuse(errno::EINVAL),
        },
        Ok(_) => header.refuse(errno::EINVAL),
        Err(error) => header.refuse(error.errno()),
    };
    Ok(socket.send(&answer, &[])?)
}

fn region_access(region: u32, offset: u64, length: usize) -> Result<Access> {
    match u32::try_from(length) {
        Ok(count) if length <= DATA_MAX => Ok(Access {
            region,
            offset,
            count,
        }),
        _ => {
            let reason = "read or write at most 1 MiB at once";
            Err(io::Error::new(io::ErrorKind::InvalidInput, reason).into())
        }
    }
}

/// Size of the address space that PCI Express devices use in practice.
const ADDRESSES: u64 = 1 << 52;
/// A smaller address space, which is the largest that libvfio-user maps at once. Few guests have
/// memory beyond it.
const FEWER_ADDRESSES: u64 = 8 << 40;
