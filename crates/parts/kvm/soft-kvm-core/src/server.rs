//! Serves KVM's ioctls to unmodified programs, and runs each VM in a sandboxed process. The page
//! `server.md` of `soft-kvm` describes the processes and the threat model.

mod broker;
mod error;
mod protocol;
mod sandbox;
mod start;

pub use sandbox::serve_vm;
pub use start::start_broker;

const PAGE: u64 = 4096;
const HUGE_PAGE: u64 = 2 << 20;
