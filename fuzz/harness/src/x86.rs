//! The guests, devices and vCPUs that the targets of the software processor share.

mod devices;
pub(crate) mod guest;
pub(crate) mod hypervisor;
pub(crate) mod program;
pub(crate) mod rewrite;
pub(crate) mod vcpu;

pub(crate) use devices::Devices;
