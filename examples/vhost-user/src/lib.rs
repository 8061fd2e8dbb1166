//! A network device and its driver in two processes, over the sockets of `vhost-user`.
#![forbid(unsafe_code)]

pub mod device;
pub mod driver;
pub mod frames;
pub mod layout;
pub mod testpmd;
