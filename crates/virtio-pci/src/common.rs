//! The common configuration structure: virtio 1.3, 4.1.4.3.

use virtqueue::{ActiveConfig, Config, ConfigError, Layout, Ring, RingFeatures, VirtioDevice};

use crate::transport::{
    DRIVER_OK, FEATURES_OK, NO_VECTOR, Programmed, STATUS_WRITABLE, SriovRole, VirtioPci,
};

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> VirtioPci<R, F> {
    /// Returns the configuration generation, which changes whenever the configuration has changed
    /// (4.1.4.3.1).
    fn generation(&mut self, device: &(impl VirtioDevice + ?Sized)) -> u8 {
        let mut now = vec![0; self.identity.config_length.into()];
        device.read_config(0, &mut now);
        if now != self.configuration {
            // Increment the generation, except when the configuration is read for the first time.
            self.generation = self
                .generation
                .wrapping_add(u8::from(!self.configuration.is_empty()));
            self.configuration = now;
        }
        self.generation
    }

    fn offered(&self, device: &(impl VirtioDevice + ?Sized)) -> u64 {
        device.offered() | self.own_features()
    }

    /// Features offered by the transport.
    fn own_features(&self) -> u64 {
        let platform = if self.translated { ACCESS_PLATFORM } else { 0 };
        let has_virtual = self.sriov_role == SriovRole::Physical;
        platform | if has_virtual { SR_IOV } else { 0 }
    }

    pub(crate) fn read_common(
        &mut self,
        offset: u64,
        device: &(impl VirtioDevice + ?Sized),
    ) -> u64 {
        if offset == 0x15 {
            return self.generation(device).into();
        }
        let queue = self.programmed.get(usize::from(self.queue_select));
        let address = |index: usize| queue.map_or(0, |queue| queue.addresses[index]);
        let half = |bits: u64, select: u32| match select {
            0 => bits & 0xffff_ffff,
            1 => bits >> 32,
            _ => 0,
        };
        match offset {
            0x00 => self.device_feature_select.into(),
            0x04 => half(self.offered(device), self.device_feature_select),
            0x08 => self.driver_feature_select.into(),
            0x0c => half(self.driver_features, self.driver_feature_select),
            0x10 => self.config_vector.into(),
            0x12 => self.identity.queues.into(),
            0x14 => self.status.into(),
            0x16 => self.queue_select.into(),
            0x18 => queue.map_or(0, |queue| queue.size.into()),
            0x1a => queue.map_or(NO_VECTOR, |queue| queue.vector).into(),
            0x1c => queue.is_some_and(|queue| queue.enabled).into(),
            0x1e => self.queue_select.into(),
            0x20 => address(0),
            0x24 => address(0) >> 32,
            0x28 => address(1),
            0x2c => address(1) >> 32,
            0x30 => address(2),
            0x34 => address(2) >> 32,
            _ => 0,
        }
    }

    pub(crate) fn write_common(
        &mut self,
        offset: u64,
        value: u64,
        length: usize,
        device: &mut (impl VirtioDevice + ?Sized),
    ) {
        let low = u32::try_from(value & 0xffff_ffff).unwrap_or(0);
        let [byte, second, ..] = value.to_le_bytes();
        let word = u16::from_le_bytes([byte, second]);
        match offset {
            0x00 => self.device_feature_select = low,
            0x08 => self.driver_feature_select = low,
            0x0c => self.write_features(low),
            0x10 => self.config_vector = self.vector(word),
            0x14 => self.write_status(byte, device),
            0x16 => self.queue_select = word,
            _ => self.write_queue(offset, value, length),
        }
    }

    fn write_features(&mut self, low: u32) {
        // 3.1.1: features are fixed once FEATURES_OK is set.
        if self.status & FEATURES_OK != 0 {
            return;
        }
        let (kept, value) = match self.driver_feature_select {
            0 => (self.driver_features & !0xffff_ffff, u64::from(low)),
            1 => (self.driver_features & 0xffff_ffff, u64::from(low) << 32),
            _ => return,
        };
        self.driver_features = kept | value;
    }

    /// Returns `vector` if it exists in the MSI-X table, and `NO_VECTOR` otherwise (4.1.5.1.2.1).
    pub(crate) fn vector(&self, vector: u16) -> u16 {
        if self.msix.is_some() && vector <= self.identity.queues {
            vector
        } else {
            NO_VECTOR
        }
    }

    fn write_queue(&mut self, offset: u64, value: u64, length: usize) {
        let index = usize::from(self.queue_select);
        let [a, b, ..] = value.to_le_bytes();
        let word = u16::from_le_bytes([a, b]);
        let vector = self.vector(word);
        let Some(queue) = self.programmed.get_mut(index) else {
            return;
        };
        // The interrupt vector is not part of a queue's configuration.
        if offset == 0x1a {
            queue.vector = vector;
        }
        if queue.enabled {
            return;
        }
        match offset {
            0x18 => queue.size = word,
            0x1c => {
                queue.enabled = value & 1 != 0;
                self.configure(index);
            }
            0x20 | 0x24 | 0x28 | 0x2c | 0x30 | 0x34 => {
                let which = if offset < 0x28 {
                    0
                } else if offset < 0x30 {
                    1
                } else {
                    2
                };
                let address = &mut queue.addresses[which];
                *address = match (offset & 4, length) {
                    (0, 8) => value,
                    (0, _) => *address & !0xffff_ffff | value & 0xffff_ffff,
                    _ => *address & 0xffff_ffff | value << 32,
                };
            }
            _ => {}
        }
    }

    pub(crate) fn configure(&mut self, index: usize) {
        let queue = self.programmed[index];
        let [descriptors, driver, device] = queue.addresses;
        let config = Config {
            layout: Layout::from_features(self.driver_features),
            size: queue.size,
            descriptors,
            driver,
            device,
            features: RingFeatures::from_features(self.driver_features),
        };
        if queue.enabled {
            let index = u16::try_from(index).unwrap_or(u16::MAX);
            // Ignore the error for a queue that is already running, whose configuration can no
            // longer change.
            let _ = self.queues.configure(index, config);
        }
    }

    /// Writes the device status. Drivers set its bits one after the other, and writing 0 resets the
    /// device (2.1).
    fn write_status(&mut self, status: u8, device: &mut (impl VirtioDevice + ?Sized)) {
        if status == 0 {
            return self.reset(device);
        }
        let set = status & !self.status;
        self.status |= status & STATUS_WRITABLE;
        if set & FEATURES_OK != 0 && !self.negotiate(device) {
            self.status &= !FEATURES_OK;
        }
        if set & DRIVER_OK != 0 && self.status & FEATURES_OK != 0 {
            let make_ring = &self.make_ring;
            let started = self.queues.start(|config| make_ring(config));
            if let Err((queue, _)) = started {
                self.after(queue, None);
            }
        }
    }

    fn negotiate(&self, device: &mut (impl VirtioDevice + ?Sized)) -> bool {
        let chosen = self.driver_features;
        // Reject a driver that does not accept a required `ACCESS_PLATFORM`, as section 6.1
        // permits.
        let platform = chosen & ACCESS_PLATFORM != 0;
        platform == self.translated && device.negotiate(chosen & !self.own_features())
    }

    pub(crate) fn reset(&mut self, device: &mut (impl VirtioDevice + ?Sized)) {
        device.reset();
        self.queues.reset();
        self.programmed.fill(Programmed::reset(&self.identity));
        self.queue_select = 0;
        self.driver_features = 0;
        self.status = 0;
        self.isr = 0;
        self.config_vector = NO_VECTOR;
        // 2.4.1: no notification follows a reset, not even when a vector is unmasked.
        if let Some(msix) = &mut self.msix {
            msix.clear_pending();
        }
        self.due = 0;
        self.kicked = 0;
    }
}

// The transport's feature bits (virtio 1.3, chapter 6): `ACCESS_PLATFORM` for IOMMU translation,
// and `SR_IOV` for virtual functions.
const ACCESS_PLATFORM: u64 = 1 << 33;
const SR_IOV: u64 = 1 << 37;
