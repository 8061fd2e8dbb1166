//! The server's side of a session: the memory that the client shares, and the handling of its
//! requests.

use crate::dma::{DmaError, DmaRegion, DmaTable};
use crate::errno;
use crate::header::Header;
use crate::interrupts::{InterruptAction, Interrupts, IrqError};
use crate::message::{Access, Request, RequestError};
use crate::reply::{DeviceInfo, IrqInfo, RegionInfo, Reply};
use crate::version::{Capabilities, Version};

/// A description of the server's device.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Device {
    /// The device's regions, numbered from 0.
    pub regions: Vec<RegionInfo>,
    /// The device's kinds of interrupts, numbered from 0.
    pub irqs: Vec<IrqInfo>,
    /// Whether the device can be reset.
    pub resets: bool,
}

/// The server's state for its client. `F` is a file descriptor, which this crate only passes on.
///
/// Each message results in one [`Outcome`]: an effect to carry out, and then a reply, created by
/// [`answer`](Self::answer). No message from a client ends the session: errors are returned as
/// replies.
///
/// ```rust
/// use vfio_user_protocol::{
///     Access, Device, Effect, Header, RegionInfo, Request, Server, Version,
/// };
///
/// fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let region = RegionInfo {
///         index: 0,
///         read: true,
///         write: true,
///         size: 0x1000,
///     };
///     let mut session: Server<&str> = Server::new(Device {
///         regions: vec![region],
///         ..Device::default()
///     });
///     let access = Access {
///         region: 0,
///         offset: 0x10,
///         count: 4,
///     };
///     for request in [
///         Request::Version(Version::ours(1)),
///         Request::RegionRead(access),
///     ] {
///         // What a socket does: sixteen bytes, then as many as they announce.
///         let message = request.encode(1, true);
///         let (header, payload) = message.split_at(Header::LENGTH);
///         let header = Header::decode(header.try_into()?)?;
///         let outcome = session
///             .handle(&header, payload, vec![])
///             .map_err(|(error, _)| error)?;
///         let data = match outcome.effect {
///             Effect::Read(access) => vec![7; access.count as usize],
///             _ => Vec::new(),
///         };
///         let answer = session
///             .answer(outcome.answer, Ok(data))
///             .expect("one is wanted");
///         assert_eq!(Header::decode(*answer.first_chunk().unwrap())?.id, 1);
///     }
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct Server<F> {
    device: Device,
    client: Option<Capabilities>,
    dma: DmaTable,
    interrupts: Interrupts<F>,
}

/// The effect of a message, to be carried out by the caller.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect<F> {
    /// The request needs no action from the device.
    None,
    /// Let the device access this memory: through the file, or without one by requests to the
    /// client.
    Map(DmaRegion, Option<F>),
    /// Remove the device's access to these regions.
    Unmap(Vec<DmaRegion>),
    /// Read a region and reply with the data. The access is within the region.
    Read(Access),
    /// Write a region. The access is within the region.
    Write(Access, Vec<u8>),
    /// Change interrupts.
    Interrupts(InterruptAction),
    /// Reset the device. The client's settings for memory and interrupts are kept.
    Reset,
}

/// The result of a message.
#[must_use = "a client waits for its answer"]
#[derive(Debug, PartialEq, Eq)]
pub struct Outcome<F> {
    /// The effect to carry out.
    pub effect: Effect<F>,
    /// The reply to send afterwards.
    pub answer: Answer,
}

/// A pending reply, to be sent once the message's effect has been carried out.
#[derive(Debug, PartialEq, Eq)]
pub struct Answer {
    header: Header,
    asked: Request,
    reply: Reply,
    then: StateChange,
}

/// A change to the session's state, which is applied only after the effect has succeeded.
#[derive(Debug, PartialEq, Eq)]
enum StateChange {
    Nothing,
    Mapped(DmaRegion),
    Unmapped(Vec<DmaRegion>),
}

/// Why a message was rejected. It had no effect.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The payload does not match the command.
    #[error(transparent)]
    Request(#[from] RequestError),
    /// The protocol version is not supported.
    #[error("protocol version {major}.{minor} is not supported; version 0 is")]
    Version {
        /// The major version.
        major: u16,
        /// The minor version.
        minor: u16,
    },
    /// The version message must come first, and only once.
    #[error("VERSION must be the first message of a session, and only the first")]
    Order,
    /// The device has no such region.
    #[error("region {index} does not exist")]
    Region {
        /// The region's number.
        index: u32,
    },
    /// The access exceeds its region, or the region cannot be read or written.
    #[error("region {region} does not permit this access to {count} bytes at {offset:#x}")]
    Access {
        /// The index of the device region.
        region: u32,
        /// Offset of the access.
        offset: u64,
        /// Number of bytes.
        count: u32,
    },
    /// The memory cannot be mapped or unmapped.
    #[error(transparent)]
    Dma(#[from] DmaError),
    /// The interrupts cannot be changed.
    #[error(transparent)]
    Irq(#[from] IrqError),
    /// The device cannot be reset.
    #[error("the device cannot be reset")]
    NoReset,
    /// Only the server may send this command.
    #[error("a client cannot ask the server for the client's own memory")]
    Direction,
}

impl SessionError {
    /// The error number for the reply.
    #[must_use]
    pub fn errno(&self) -> u32 {
        match self {
            Self::Request(error) => error.errno(),
            Self::Dma(error) => error.errno(),
            Self::Version { .. } | Self::NoReset => errno::ENOTSUP,
            _ => errno::EINVAL,
        }
    }
}

impl<F> Server<F> {
    /// Creates a session for a device, before a client has connected.
    ///
    /// # Panics
    ///
    /// If the number of a region or an interrupt kind differs from its index.
    #[must_use]
    pub fn new(device: Device) -> Self {
        let regions = device.regions.iter().map(|region| region.index);
        assert!(
            regions.eq(0..len_as_u32(&device.regions)),
            "regions in order"
        );
        let irqs = device.irqs.iter().map(|irq| irq.index);
        assert!(irqs.eq(0..len_as_u32(&device.irqs)), "interrupts in order");
        Self {
            interrupts: Interrupts::new(&device.irqs),
            device,
            client: None,
            dma: DmaTable::default(),
        }
    }

    /// The client's capabilities, once it has sent them.
    #[must_use]
    pub fn client(&self) -> Option<Capabilities> {
        self.client
    }

    /// The signalling of interrupts.
    pub fn interrupts_mut(&mut self) -> &mut Interrupts<F> {
        &mut self.interrupts
    }

    /// The memory that the device may access, in ascending order.
    pub fn dma(&self) -> impl Iterator<Item = DmaRegion> + '_ {
        self.dma.iter()
    }

    /// Returns whether the device may access a whole range.
    #[must_use]
    pub fn may_access(&self, address: u64, size: u64, write: bool) -> bool {
        self.dma.allows(address, size, write)
    }

    /// Handles a message and its descriptors.
    ///
    /// # Errors
    ///
    /// Returns what is wrong, and the reply to send, if any.
    pub fn handle(
        &mut self,
        header: &Header,
        payload: &[u8],
        descriptors: Vec<F>,
    ) -> Result<Outcome<F>, (SessionError, Option<Vec<u8>>)> {
        let refuse = |error: SessionError| {
            let answer = header.wants_reply().then(|| header.refuse(error.errno()));
            (error, answer)
        };
        let request = Request::decode(header, payload, descriptors.len());
        let request = request.map_err(|error| refuse(error.into()))?;
        let applied = self.apply(&request, descriptors).map_err(refuse)?;
        let (effect, reply, then) = applied;
        Ok(Outcome {
            effect,
            answer: Answer {
                header: *header,
                asked: request,
                reply,
                then,
            },
        })
    }

    /// Returns the reply to send after the effect was carried out, if any; `result` is the data
    /// that was read, or a Linux error number. Memory counts as mapped or unmapped only after
    /// success.
    ///
    /// # Panics
    ///
    /// If the data of a read does not have the requested length.
    pub fn answer(&mut self, answer: Answer, result: Result<Vec<u8>, u32>) -> Option<Vec<u8>> {
        let Answer {
            header,
            asked,
            reply,
            then,
        } = answer;
        let message = match result {
            Err(error) => header.refuse(error),
            Ok(data) => {
                match then {
                    StateChange::Nothing => {}
                    StateChange::Mapped(region) => self.dma.insert(region),
                    StateChange::Unmapped(regions) => self.dma.remove(&regions),
                }
                let reply = match &asked {
                    Request::RegionRead(access) => {
                        let whole = u32::try_from(data.len()) == Ok(access.count);
                        assert!(whole, "a read answers all that was asked for");
                        Reply::Data(data)
                    }
                    _ => reply,
                };
                reply.encode(header.id, &asked)
            }
        };
        header.wants_reply().then_some(message)
    }

    /// Handles the end of the connection: removes the client's memory and interrupts.
    pub fn disconnect(&mut self) {
        self.client = None;
        self.dma = DmaTable::default();
        self.interrupts.reset();
    }

    fn apply(
        &mut self,
        request: &Request,
        mut descriptors: Vec<F>,
    ) -> Result<(Effect<F>, Reply, StateChange), SessionError> {
        let done = |effect| Ok((effect, Reply::Done, StateChange::Nothing));
        let says = |reply| Ok((Effect::None, reply, StateChange::Nothing));
        if matches!(request, Request::Version(_)) == self.client.is_some() {
            return Err(SessionError::Order);
        }
        match request {
            Request::Version(version) => {
                if !version.is_understood() {
                    let (major, minor) = (version.major, version.minor);
                    return Err(SessionError::Version { major, minor });
                }
                self.client = Some(version.capabilities);
                let ours = Version::ours(FDS_ADVERTISED);
                says(Reply::Version(Version {
                    // A server must not reply with a higher minor version than the client's.
                    minor: ours.minor.min(version.minor),
                    ..ours
                }))
            }
            Request::DmaMap(map) => {
                let region = self.dma.check(map)?;
                let effect = Effect::Map(region, descriptors.pop());
                Ok((effect, Reply::Done, StateChange::Mapped(region)))
            }
            &Request::DmaUnmap { all, address, size } => {
                let regions = if all {
                    self.dma.iter().collect()
                } else {
                    self.dma.regions_in_range(address, size)?
                };
                let effect = Effect::Unmap(regions.clone());
                Ok((effect, Reply::Done, StateChange::Unmapped(regions)))
            }
            Request::DeviceInfo => says(Reply::Device(DeviceInfo {
                resets: self.device.resets,
                pci: true,
                regions: len_as_u32(&self.device.regions),
                irqs: len_as_u32(&self.device.irqs),
            })),
            &Request::RegionInfo { index, .. } => says(Reply::Region(self.region(index)?)),
            &Request::IrqInfo { index } => {
                let absent = IrqError::Range {
                    index,
                    start: 0,
                    count: 0,
                };
                says(Reply::Irq(self.interrupts.info(index).ok_or(absent)?))
            }
            Request::SetIrqs(irqs) => {
                let action = self.interrupts.set(irqs, descriptors)?;
                done(Effect::Interrupts(action))
            }
            Request::RegionRead(access) => {
                self.check_region_access(*access, false)?;
                done(Effect::Read(*access))
            }
            Request::RegionWrite(access, data) => {
                self.check_region_access(*access, true)?;
                done(Effect::Write(*access, data.clone()))
            }
            Request::Reset if !self.device.resets => Err(SessionError::NoReset),
            Request::Reset => done(Effect::Reset),
            Request::DmaRead { .. } | Request::DmaWrite { .. } => Err(SessionError::Direction),
        }
    }

    fn region(&self, index: u32) -> Result<RegionInfo, SessionError> {
        let place = usize::try_from(index).ok();
        let found = place.and_then(|place| self.device.regions.get(place));
        found.copied().ok_or(SessionError::Region { index })
    }

    fn check_region_access(&self, access: Access, write: bool) -> Result<(), SessionError> {
        let Access {
            region,
            offset,
            count,
        } = access;
        let info = self.region(region)?;
        let end = offset.checked_add(count.into());
        let inside = end.is_some_and(|end| end <= info.size);
        let permitted = if write { info.write } else { info.read };
        if inside && permitted {
            return Ok(());
        }
        Err(SessionError::Access {
            region,
            offset,
            count,
        })
    }
}

fn len_as_u32<T>(items: &[T]) -> u32 {
    u32::try_from(items.len()).expect("a device has few of anything")
}

/// Maximum number of descriptors in a message: one per interrupt.
pub const FDS_MAX: u32 = 64;
/// The maximum reported to clients: QEMU rejects servers that report more.
const FDS_ADVERTISED: u32 = 16;

#[cfg(test)]
mod tests;
