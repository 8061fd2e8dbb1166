#![cfg_attr(all(feature = "linux", target_os = "linux"), doc = include_str!("../README.md"))]
#![cfg_attr(
    not(all(feature = "linux", target_os = "linux")),
    doc = "The messages of vhost-user. The manual, README.md, is here with the feature `linux`."
)]
#![forbid(unsafe_code)]

mod backend;
mod features;
mod header;
#[cfg(all(feature = "linux", target_os = "linux"))]
pub mod linux;
mod message;
mod region;

pub use backend::{Answer, Backend, Effect, Outcome, RingSetup, SessionError};
pub use features::{ProtocolFeatures, VHOST_USER_F_PROTOCOL_FEATURES};
pub use header::{Header, HeaderError, PAYLOAD_MAX};
pub use message::{Code, MessageError, Reply, Request, VringAddresses};
pub use region::{REGIONS_MAX, Region, RegionError, Regions};
