//! Both ends on Unix sockets: [`Served`](served::Served) is a back end for any virtio device, and
//! [`Socket`](socket::Socket) carries the messages of either side.

pub mod config_space;
mod error;
pub mod frontend;
pub mod memory;
pub mod ring;
pub mod served;
pub mod socket;

pub use error::ConnectionError;
