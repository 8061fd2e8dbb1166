//! The function's configuration space: the location of its structures, and a window to them for
//! drivers that cannot map memory.

use pci_config::{BarKind, ConfigSpace, Header, MsixTable, add_integrated_express};
use virtqueue::features::RING_RESET;
use virtqueue::{ActiveConfig, ConfigError, Identity, Ring, VirtioDevice};

use crate::transport::{
    COMMON, DEVICE, ISR, NOTIFY, NOTIFY_MULTIPLIER, PENDING, SriovRole, VirtioPci, bar_length,
    table_range,
};

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> VirtioPci<R, F> {
    /// Creates the function's PCI configuration space, with one capability for each virtio
    /// structure and one for the configuration access window (4.1.4). Returns the space and the
    /// window's offset. If `messages` is set, the function also has an MSI-X table.
    /// `features` are those that the transport offers.
    pub(crate) fn function(
        identity: &Identity,
        sriov_role: SriovRole,
        messages: bool,
        features: u64,
    ) -> (ConfigSpace, u8, Option<MsixTable>) {
        let header = Header {
            vendor: 0x1af4,
            device: Self::device_id(identity),
            revision: 1,
            class: identity.class,
            subsystem_vendor: 0x1af4,
            subsystem: 0x1100,
            ..Header::default()
        };
        let mut space = match sriov_role {
            // A VF's BAR is a slice of the region that its physical function allocates.
            SriovRole::Virtual => ConfigSpace::virtual_function(header),
            _ => {
                let mut space = ConfigSpace::new(header);
                let added = space.add_bar(0, MEMORY, bar_length(identity));
                added.expect("a power of two");
                space
            }
        };
        // Linux refuses queue reset unless the structure includes its register.
        let common_length = if features & RING_RESET == 0 { 56 } else { 60 };
        let structures = [
            (1, COMMON, common_length),
            (3, ISR, 1),
            (4, DEVICE, identity.config_length.into()),
            (2, NOTIFY, NOTIFY_MULTIPLIER * u32::from(identity.queues)),
        ];
        for (kind, offset, length) in structures {
            // 4.1.4: a structure must not be empty. A device without a configuration has no such
            // structure.
            if length == 0 {
                continue;
            }
            let offset = u32::try_from(offset).unwrap_or(0);
            let mut contents = vec![0, kind, 0, 0, 0, 0];
            contents.extend(offset.to_le_bytes());
            contents.extend(length.to_le_bytes());
            if kind == 2 {
                contents.extend(NOTIFY_MULTIPLIER.to_le_bytes());
            }
            // `cap_len` also counts the capability ID and the next pointer, which precede these
            // contents.
            contents[0] = u8::try_from(contents.len() + 2).unwrap_or(0);
            let read_only = vec![0; contents.len()];
            space
                .add_capability(VENDOR_SPECIFIC, &contents, &read_only)
                .expect("room for four capabilities");
        }
        // Add the PCI configuration access capability (4.1.4.9). The driver writes a BAR, offset
        // and length to it, and then accesses that register through its data field.
        let length = 20;
        let mut contents = vec![0; length - 2];
        let mut writable = vec![0; length - 2];
        (contents[0], contents[1]) = (20, 5);
        for field in [2..3, 6..18] {
            writable[field].fill(0xff);
        }
        let window = space
            .add_capability(VENDOR_SPECIFIC, &contents, &writable)
            .expect("room for a fifth");
        if sriov_role != SriovRole::Alone {
            add_integrated_express(&mut space).expect("room for PCI Express");
        }
        let msix = messages.then(|| {
            let table = u32::try_from(table_range(identity).start).expect("inside the window");
            let pending = u32::try_from(PENDING).expect("inside the window");
            MsixTable::add(&mut space, identity.queues + 1, 0, table, pending)
                .expect("room for a capability")
        });
        (space, window, msix)
    }

    pub(crate) fn device_id(identity: &Identity) -> u16 {
        0x1040 + identity.device_type
    }

    /// Updates the window in configuration space with the register that it refers to, if `register`
    /// is the window's data. Must be called before a read of configuration space.
    pub fn read_window(
        &mut self,
        register: u16,
        space: &mut ConfigSpace,
        device: &mut (impl VirtioDevice + ?Sized),
    ) {
        let data = u16::from(self.window) + 16;
        if let (true, Some((offset, length))) = (register & !3 == data, self.target(space)) {
            let mut bytes = [0; 4];
            self.read(offset, &mut bytes[..length], device);
            space.write(data, &bytes);
        }
    }

    /// Writes the register that the window refers to, if `register` is the window's data, and
    /// applies a change of Bus Master Enable. Must be called after a write to configuration space.
    pub fn write_window(
        &mut self,
        register: u16,
        space: &ConfigSpace,
        device: &mut (impl VirtioDevice + ?Sized),
    ) {
        self.follow_bus_master(space);
        let data = u16::from(self.window) + 16;
        if let (true, Some((offset, length))) = (register & !3 == data, self.target(space)) {
            let bytes = space.u32(data.into()).to_le_bytes();
            self.write(offset, &bytes[..length], device);
        }
    }

    /// Returns the offset and width of the window's target; `None` if 4.1.4.9.2 does not allow it.
    fn target(&self, space: &ConfigSpace) -> Option<(u64, usize)> {
        let at = usize::from(self.window);
        let (window, offset, length) = (space.u32(at + 4), space.u32(at + 8), space.u32(at + 12));
        let fits = window & 0xff == 0
            && matches!(length, 1 | 2 | 4)
            && offset.is_multiple_of(length)
            && u64::from(offset) < bar_length(self.transport.identity());
        fits.then_some((offset.into(), usize::try_from(length).ok()?))
    }
}

/// The kind of BAR for the registers.
pub(crate) const MEMORY: BarKind = BarKind::Memory32 {
    prefetchable: false,
};
/// PCI 3.0, appendix H.
const VENDOR_SPECIFIC: u8 = 0x09;
