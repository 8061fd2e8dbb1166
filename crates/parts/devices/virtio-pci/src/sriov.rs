//! One adapter for several guests: a physical function with virtual functions, each a separate
//! device (virtio 1.3, 6: `VIRTIO_F_SR_IOV`).

use pci_config::{PhysicalFunction, SriovConfig};
use virtqueue::{Identity, Ring, VirtioDevice};

use crate::capabilities::MEMORY;
use crate::transport::{MakeRing, SriovRole, VirtioPci, bar_length};

/// `VIRTIO_F_SR_IOV`.
const SR_IOV: u64 = 1 << 37;

impl<R: Ring> VirtioPci<R> {
    /// Maximum number of virtual functions: functions 1 to 7 of the device in which the physical
    /// function is number 0.
    pub const MAX_VIRTUAL_FUNCTIONS: u16 = 7;

    /// Creates an SR-IOV physical function with `count` virtual functions, and returns its
    /// transport and configuration space. It must be function 0 of a device on the first bus.
    /// Create each virtual function with [`new_virtual`](Self::new_virtual), using the same
    /// identity.
    ///
    /// # Panics
    ///
    /// If `identity` exceeds its limits, or `count` is not 1 to
    /// [`MAX_VIRTUAL_FUNCTIONS`](Self::MAX_VIRTUAL_FUNCTIONS).
    #[must_use]
    pub fn new_physical(
        identity: Identity,
        count: u16,
        make_ring: MakeRing<R>,
    ) -> (Self, PhysicalFunction) {
        assert!(
            (1..=Self::MAX_VIRTUAL_FUNCTIONS).contains(&count),
            "{count} virtual functions"
        );
        let (registers, space) =
            Self::shared(identity, SriovRole::Physical, true, SR_IOV, make_ring);
        let config = SriovConfig {
            total: count,
            first_offset: 1,
            stride: 1,
            device: Self::device_id(&identity),
            bars: [
                Some((MEMORY, bar_length(&identity))),
                None,
                None,
                None,
                None,
                None,
            ],
            template: Self::function(&identity, SriovRole::Virtual, true, 0).0,
        };
        let function = PhysicalFunction::new(space, config);
        (registers, function.expect("functions 1 to 7 of a device"))
    }

    /// Creates the registers of a virtual function. Its configuration space belongs to the physical
    /// function.
    ///
    /// # Panics
    ///
    /// If `identity` exceeds its limits.
    #[must_use]
    pub fn new_virtual(identity: Identity, make_ring: MakeRing<R>) -> Self {
        Self::shared(identity, SriovRole::Virtual, true, 0, make_ring).0
    }

    /// Must be called when the guest has reset the function, or has enabled or disabled a virtual
    /// one.
    pub fn reset_function(&mut self, device: &mut (impl VirtioDevice + ?Sized)) {
        self.write_status(0, device);
        let (identity, features) = (self.transport.identity(), self.transport.own_features());
        let has_messages = self.msix.is_some();
        (_, _, self.msix) = Self::function(identity, self.sriov_role, has_messages, features);
    }
}
