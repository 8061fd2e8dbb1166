#![doc = include_str!("../README.md")]
#![forbid(unsafe_code)]

mod accept;
mod dial;
pub mod frame;
mod inbox;
#[cfg(feature = "issue")]
mod issue;
mod security;
mod stream;
#[cfg(feature = "tls")]
pub mod tls;

pub use accept::{Acceptor, Listener};
pub use dial::retry;
pub use inbox::Inbox;
#[cfg(feature = "issue")]
pub use issue::issue_credentials;
pub use security::{Port, Security};
pub use stream::Stream;
