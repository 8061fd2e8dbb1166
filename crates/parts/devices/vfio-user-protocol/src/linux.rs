//! The server and client over Unix sockets: [`Session`] serves a [`Function`], and [`Client`] uses
//! one.

mod client;
mod client_memory;
mod error;
mod events;
mod link;
mod session;
mod socket;

pub use client::{Client, DmaMemory, NoDma};
pub use client_memory::{ClientMemory, DmaCounts};
pub use error::ConnectionError;
pub use session::{Function, Rejected, Session};
