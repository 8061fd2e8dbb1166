//! The devices that KVM emulates in the kernel: irqchip, PIT, irqfds and ioeventfds.

pub(crate) mod gsi_routes;
pub(crate) mod ioeventfd;
pub(crate) mod irqchip;
pub(crate) mod irqfd;
pub(crate) mod nmi_queue;
