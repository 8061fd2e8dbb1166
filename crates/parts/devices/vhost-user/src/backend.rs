//! The back end's side of a session: the rings, their addresses, and whether they are running.

use crate::features::{ProtocolFeatures, VHOST_USER_F_PROTOCOL_FEATURES};
use crate::message::{Code, Reply, Request, VringAddresses};
use crate::region::{Region, RegionError, Regions};

/// The back end's state for its front end. `F` is a file descriptor, which this crate only passes
/// on.
///
/// Each request results in one [`Outcome`]: an effect to carry out, and then a reply. A request
/// that fails does not change the session, but it is best to close the connection then.
///
/// ```rust
/// use vhost_user::{Backend, Effect, Header, Region, Request};
///
/// fn main() -> Result<(), Box<dyn std::error::Error>> {
///     let mut session: Backend<&str> = Backend::new(2, 0);
///     let memory = Region {
///         guest_address: 0,
///         size: 0x10000,
///         user_address: 0x7000_0000,
///         file_offset: 0,
///     };
///     let message = Request::SetMemoryTable(vec![memory]).encode(false);
///
///     // What a socket does: twelve bytes, then as many as they announce.
///     let (header, payload) = message.split_at(Header::LENGTH);
///     let header = Header::decode(header.try_into()?)?;
///     assert_eq!(payload.len(), header.size);
///     let request = Request::decode(&header, payload, 1)?;
///     let outcome = session.handle(request, header.needs_reply, vec!["a descriptor"])?;
///     assert_eq!(outcome.effect, Effect::Map(vec![(memory, "a descriptor")]));
///     assert_eq!(outcome.answer.message(true), None);
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct Backend<F> {
    offered: u64,
    features: u64,
    protocol: ProtocolFeatures,
    status: u8,
    regions: Regions,
    vrings: Vec<Vring>,
    // The backend stores no descriptors, but only passes them through.
    descriptors: std::marker::PhantomData<fn(F) -> F>,
}

#[derive(Clone, Copy, Debug, Default)]
struct Vring {
    size: Option<u16>,
    addresses: Option<VringAddresses>,
    base: u32,
    runs: bool,
    /// Whether the front end has enabled the ring. If it has not said, this is `None`, and the
    /// negotiated features decide.
    enabled: Option<bool>,
}

/// The settings of a running ring.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RingSetup {
    /// Number of descriptors: 1 to 32768.
    pub size: u16,
    /// Guest physical address of the descriptor area. Only its first byte is known to be in memory.
    pub descriptors: u64,
    /// Guest physical address of the driver area. Only its first byte is known to be in memory.
    pub driver: u64,
    /// Guest physical address of the device area. Only its first byte is known to be in memory.
    pub device: u64,
    /// The start position, as in [`Request::SetVringBase`].
    pub base: u32,
    /// Negotiated virtio features.
    pub features: u64,
}

/// The effect of a request, to be carried out by the caller.
#[derive(Debug, PartialEq, Eq)]
pub enum Effect<F> {
    /// The request needs no action from the device.
    None,
    /// Map these regions, and replace all earlier ones. Running rings are in the new memory from
    /// now on: call [`Backend::ring`].
    Map(Vec<(Region, F)>),
    /// Start a ring.
    Start {
        /// The ring's number.
        ring: usize,
        /// The ring's settings.
        setup: RingSetup,
        /// The descriptor for the driver's kicks; without one, poll.
        kick: Option<F>,
    },
    /// Stop a ring, return the chains taken from it, and reply with [`Backend::stopped`].
    Stop {
        /// The ring's number.
        ring: usize,
    },
    /// Use this descriptor to interrupt the driver; without one, never interrupt it.
    Call {
        /// The vring index.
        ring: usize,
        /// The descriptor to write to.
        call: Option<F>,
    },
    /// Use this descriptor to report a broken ring.
    Error {
        /// The vring index.
        ring: usize,
        /// The descriptor to write to.
        error: Option<F>,
    },
    /// Enable or disable a ring. Buffers that the driver sends on a ring that is running but
    /// disabled must still be taken and discarded: otherwise its queue fills up and hangs.
    Enable {
        /// The vring index.
        ring: usize,
        /// Whether the ring is enabled.
        enabled: bool,
    },
    /// Stop all rings, without a reply. QEMU also causes this for a pause, and QEMU 7.2 then asks
    /// for the rings' positions, so finish the requests in flight and keep those positions.
    Reset,
}

/// The result of a request.
#[must_use = "a front end waits for its answer"]
#[derive(Debug, PartialEq, Eq)]
pub struct Outcome<F> {
    /// The effect to carry out.
    pub effect: Effect<F>,
    /// The reply to send afterwards.
    pub answer: Answer,
}

/// A pending reply, to be sent once the request's effect has been carried out.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Answer {
    code: Code,
    reply: Option<Reply>,
    wants_ack: bool,
}

impl Answer {
    /// Returns the reply to send after the effect was carried out, or `None` if none is expected.
    #[must_use]
    pub fn message(&self, succeeded: bool) -> Option<Vec<u8>> {
        let ack = self
            .wants_ack
            .then_some(Reply::Number(u64::from(!succeeded)));
        Some(self.reply.or(ack)?.encode(self.code))
    }
}

/// Why a request was rejected.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SessionError {
    /// The ring does not exist.
    #[error("ring {ring} does not exist")]
    NoRing {
        /// The invalid vring index.
        ring: u32,
    },
    /// The front end accepted features that were not offered.
    #[error("features {features:#x} were not all offered")]
    NotOffered {
        /// The accepted features.
        features: u64,
    },
    /// The ring is running; it can only be changed while it is stopped.
    #[error("the ring is running and cannot be changed")]
    Running,
    /// The ring is not running, so it cannot be stopped.
    #[error("ring {ring} is not running")]
    NotRunning {
        /// The vring index.
        ring: usize,
    },
    /// The size is 0 or above 32768.
    #[error("ring size {size} is not allowed")]
    Size {
        /// The requested number of descriptors.
        size: u32,
    },
    /// The start position is invalid for a ring.
    #[error("ring base {base:#x} does not fit a split ring")]
    Base {
        /// The invalid vring base.
        base: u32,
    },
    /// The front end requested dirty logging, which was not offered.
    #[error("dirty logging was requested, but is not offered")]
    Log,
    /// A ring cannot start before its size and its addresses are set.
    #[error("ring {ring} has no size or no addresses")]
    Unconfigured {
        /// The vring index.
        ring: usize,
    },
    /// An area of a ring is not in any region.
    #[error("address {address:#x} is in no region")]
    Unmapped {
        /// The user address.
        address: u64,
    },
    /// The memory table is invalid.
    #[error("the memory table is invalid")]
    Region(#[from] RegionError),
}

impl<F> Backend<F> {
    /// Creates a session for a device with `rings` rings, at most 256, that offers the virtio
    /// features `features`.
    ///
    /// # Panics
    ///
    /// If `rings` is 0 or above 256.
    #[must_use]
    pub fn new(rings: usize, features: u64) -> Self {
        assert!(
            (1..=256).contains(&rings),
            "vhost-user can name 1 to 256 rings, but the device has {rings}"
        );
        Self {
            offered: features | VHOST_USER_F_PROTOCOL_FEATURES,
            features: 0,
            protocol: ProtocolFeatures::default(),
            status: 0,
            regions: Regions::default(),
            vrings: vec![Vring::default(); rings],
            descriptors: std::marker::PhantomData,
        }
    }

    /// Handles a request and its descriptors. `needs_reply` is the header's flag.
    ///
    /// # Errors
    ///
    /// Returns what is wrong; the request had no effect.
    ///
    /// # Panics
    ///
    /// If the number of descriptors differs from that when the request was decoded.
    pub fn handle(
        &mut self,
        request: Request,
        needs_reply: bool,
        descriptors: Vec<F>,
    ) -> Result<Outcome<F>, SessionError> {
        assert_eq!(
            descriptors.len(),
            request.descriptors(),
            "descriptors as decoded"
        );
        let code = request.code();
        let acks = self.protocol.contains(ProtocolFeatures::REPLY_ACK);
        let wants_ack = needs_reply && acks && !request.has_answer();
        let reply = self.reply(&request);
        let effect = self.apply(request, descriptors)?;
        let answer = Answer {
            code,
            reply,
            wants_ack,
        };
        Ok(Outcome { effect, answer })
    }

    /// Returns the reply to [`Effect::Stop`], with the position at which the ring stopped.
    #[must_use]
    pub fn stopped(&mut self, ring: usize, base: u32) -> Vec<u8> {
        if let Some(vring) = self.vrings.get_mut(ring) {
            vring.base = base;
        }
        let ring = u32::try_from(ring).unwrap_or(u32::MAX);
        Reply::VringBase { ring, base }.encode(Code::VringBase)
    }

    /// Returns the position of a ring that is not running.
    #[cfg(all(feature = "linux", target_os = "linux"))]
    pub(crate) fn base(&self, ring: usize) -> u32 {
        self.vrings.get(ring).map_or(0, |vring| vring.base)
    }

    /// Returns the settings of a running ring.
    ///
    /// # Errors
    ///
    /// Fails if the ring is not running, or its areas are not in the current memory.
    pub fn ring(&self, ring: usize) -> Result<RingSetup, SessionError> {
        match self.vrings.get(ring) {
            Some(vring) if vring.runs => self.setup(ring, vring),
            _ => Err(SessionError::NotRunning { ring }),
        }
    }

    /// Returns whether a ring is enabled.
    #[must_use]
    pub fn is_enabled(&self, ring: usize) -> bool {
        let by_default = self.features & VHOST_USER_F_PROTOCOL_FEATURES == 0;
        self.vrings
            .get(ring)
            .is_some_and(|vring| vring.runs && vring.enabled.unwrap_or(by_default))
    }

    /// The negotiated virtio features.
    #[must_use]
    pub fn features(&self) -> u64 {
        self.features
    }

    /// The current memory regions.
    #[must_use]
    pub fn regions(&self) -> &Regions {
        &self.regions
    }

    fn reply(&self, request: &Request) -> Option<Reply> {
        Some(Reply::Number(match request {
            Request::Features => self.offered,
            Request::ProtocolFeatures => ProtocolFeatures::ALL.0,
            Request::QueueCount => u64::try_from(self.vrings.len()).unwrap_or(u64::MAX),
            Request::Status => self.status.into(),
            _ => return None,
        }))
    }

    fn apply(&mut self, request: Request, fds: Vec<F>) -> Result<Effect<F>, SessionError> {
        let fd = |mut fds: Vec<F>| fds.pop();
        match request {
            Request::Features
            | Request::ProtocolFeatures
            | Request::QueueCount
            | Request::Status
            | Request::SetOwner
            // Ignore `RESET_OWNER`, as the specification recommends. Old front ends send it to
            // disable all rings, and then keep using them.
            | Request::ResetOwner => Ok(Effect::None),
            Request::SetFeatures(features) => self.set_features(features),
            Request::SetProtocolFeatures(features) => self.set_protocol(features),
            Request::SetStatus(0) => Ok(self.reset()),
            Request::SetStatus(status) => {
                self.status = status;
                Ok(Effect::None)
            }
            Request::SetMemoryTable(regions) => self.set_memory(regions, fds),
            Request::SetVringSize { ring, size } => self.set_size(ring, size),
            Request::SetVringAddresses(addresses) => self.set_addresses(addresses),
            Request::SetVringBase { ring, base } => self.set_base(ring, base),
            Request::VringBase { ring } => self.stop(ring),
            Request::SetVringKick { ring, .. } => self.start(ring.into(), fd(fds)),
            Request::SetVringCall { ring, .. } => {
                let (ring, _) = self.vring(ring.into())?;
                let call = fd(fds);
                Ok(Effect::Call { ring, call })
            }
            Request::SetVringError { ring, .. } => {
                let (ring, _) = self.vring(ring.into())?;
                let error = fd(fds);
                Ok(Effect::Error { ring, error })
            }
            Request::SetVringEnable { ring, enabled } => {
                let (ring, vring) = self.vring(ring)?;
                vring.enabled = Some(enabled);
                Ok(Effect::Enable { ring, enabled })
            }
        }
    }

    fn set_features(&mut self, features: u64) -> Result<Effect<F>, SessionError> {
        if features & !self.offered != 0 {
            return Err(SessionError::NotOffered { features });
        }
        if features != self.features && self.vrings.iter().any(|vring| vring.runs) {
            return Err(SessionError::Running);
        }
        self.features = features;
        Ok(Effect::None)
    }

    fn set_protocol(&mut self, features: u64) -> Result<Effect<F>, SessionError> {
        if !ProtocolFeatures::ALL.contains(ProtocolFeatures(features)) {
            return Err(SessionError::NotOffered { features });
        }
        self.protocol = ProtocolFeatures(features);
        Ok(Effect::None)
    }

    /// Replaces the memory table. It may change while rings are running, if they are still inside
    /// the memory.
    fn set_memory(&mut self, regions: Vec<Region>, fds: Vec<F>) -> Result<Effect<F>, SessionError> {
        let regions = Regions::new(regions)?;
        let before = std::mem::replace(&mut self.regions, regions);
        let lost = self
            .vrings
            .iter()
            .enumerate()
            .filter(|(_, vring)| vring.runs)
            .find_map(|(ring, vring)| self.setup(ring, vring).err());
        if let Some(error) = lost {
            self.regions = before;
            return Err(error);
        }
        let regions = self.regions.as_slice().iter().copied();
        Ok(Effect::Map(regions.zip(fds).collect()))
    }

    fn set_size(&mut self, ring: u32, size: u32) -> Result<Effect<F>, SessionError> {
        let vring = self.stopped_vring(ring)?;
        match u16::try_from(size) {
            Ok(size @ 1..=SIZE_MAX) => vring.size = Some(size),
            _ => return Err(SessionError::Size { size }),
        }
        Ok(Effect::None)
    }

    fn set_addresses(&mut self, addresses: VringAddresses) -> Result<Effect<F>, SessionError> {
        let vring = self.stopped_vring(addresses.ring)?;
        if addresses.flags != 0 {
            return Err(SessionError::Log);
        }
        vring.addresses = Some(addresses);
        Ok(Effect::None)
    }

    fn set_base(&mut self, ring: u32, base: u32) -> Result<Effect<F>, SessionError> {
        let packed = self.features & RING_PACKED != 0;
        let vring = self.stopped_vring(ring)?;
        if !packed && base > u32::from(u16::MAX) {
            return Err(SessionError::Base { base });
        }
        vring.base = base;
        Ok(Effect::None)
    }

    fn start(&mut self, ring: u32, kick: Option<F>) -> Result<Effect<F>, SessionError> {
        let (ring, vring) = self.vring(ring)?;
        if vring.runs {
            return Err(SessionError::Running);
        }
        let vring = *vring;
        let setup = self.setup(ring, &vring)?;
        self.vrings[ring].runs = true;
        Ok(Effect::Start { ring, setup, kick })
    }

    /// Stops a ring. Stopping a ring that never ran is allowed, because front ends stop all rings
    /// unconditionally.
    fn stop(&mut self, ring: u32) -> Result<Effect<F>, SessionError> {
        let (ring, vring) = self.vring(ring)?;
        vring.runs = false;
        Ok(Effect::Stop { ring })
    }

    fn reset(&mut self) -> Effect<F> {
        self.status = 0;
        self.vrings.fill(Vring::default());
        Effect::Reset
    }

    fn setup(&self, ring: usize, vring: &Vring) -> Result<RingSetup, SessionError> {
        let (Some(size), Some(addresses)) = (vring.size, vring.addresses) else {
            return Err(SessionError::Unconfigured { ring });
        };
        let translate = |address| {
            let found = self.regions.guest_address(address);
            found.ok_or(SessionError::Unmapped { address })
        };
        Ok(RingSetup {
            size,
            descriptors: translate(addresses.descriptors)?,
            driver: translate(addresses.driver)?,
            device: translate(addresses.device)?,
            base: vring.base,
            features: self.features,
        })
    }

    fn stopped_vring(&mut self, ring: u32) -> Result<&mut Vring, SessionError> {
        let (_, vring) = self.vring(ring)?;
        if vring.runs {
            return Err(SessionError::Running);
        }
        Ok(vring)
    }

    fn vring(&mut self, ring: u32) -> Result<(usize, &mut Vring), SessionError> {
        let index = usize::try_from(ring).unwrap_or(usize::MAX);
        let vring = self.vrings.get_mut(index);
        Ok((index, vring.ok_or(SessionError::NoRing { ring })?))
    }
}

/// Virtio 1.3, 2.6 and 2.8: the maximum ring size.
const SIZE_MAX: u16 = 32768;
/// `VIRTIO_F_RING_PACKED`.
const RING_PACKED: u64 = 1 << 34;
