//! The common configuration structure: virtio 1.3, 4.1.4.3.

use virtqueue::features::{RING_PACKED, RING_RESET};
use virtqueue::{ActiveConfig, ConfigError, Ring, VirtioDevice};

use crate::transport::{NO_VECTOR, VirtioPci};

// The offsets of the fields.
const DEVICE_FEATURE_SELECT: u64 = 0x00;
const DEVICE_FEATURE: u64 = 0x04;
const DRIVER_FEATURE_SELECT: u64 = 0x08;
const DRIVER_FEATURE: u64 = 0x0c;
const CONFIG_MSIX_VECTOR: u64 = 0x10;
const NUM_QUEUES: u64 = 0x12;
const DEVICE_STATUS: u64 = 0x14;
const CONFIG_GENERATION: u64 = 0x15;
const QUEUE_SELECT: u64 = 0x16;
const QUEUE_SIZE: u64 = 0x18;
const QUEUE_MSIX_VECTOR: u64 = 0x1a;
const QUEUE_ENABLE: u64 = 0x1c;
const QUEUE_NOTIFY_OFF: u64 = 0x1e;
const QUEUE_RESET: u64 = 0x3a;

impl<R: Ring, F: Fn(&ActiveConfig) -> Result<R, ConfigError>> VirtioPci<R, F> {
    pub(crate) fn read_common(
        &mut self,
        offset: u64,
        device: &(impl VirtioDevice + ?Sized),
    ) -> u64 {
        let transport = &mut self.transport;
        match offset {
            DEVICE_FEATURE_SELECT => transport.device_feature_select.into(),
            DEVICE_FEATURE => transport.device_features(device).into(),
            DRIVER_FEATURE_SELECT => transport.driver_feature_select.into(),
            DRIVER_FEATURE => transport.driver_features().into(),
            CONFIG_MSIX_VECTOR => self.config_vector.into(),
            NUM_QUEUES => transport.identity().queues.into(),
            DEVICE_STATUS => transport.status().into(),
            CONFIG_GENERATION => transport.generation(device).into(),
            QUEUE_SELECT | QUEUE_NOTIFY_OFF => transport.queue_select.into(),
            QUEUE_SIZE => {
                // 4.1.4.3.1: a size that a split queue cannot have is never presented.
                let is_packed = transport.negotiated() & RING_PACKED != 0;
                let size = transport.settings().map(|settings| settings.size);
                let size = size.filter(|size| is_packed || size.is_power_of_two());
                size.unwrap_or(0).into()
            }
            QUEUE_MSIX_VECTOR => {
                let vector = self.queue_vectors.get(usize::from(transport.queue_select));
                vector.copied().unwrap_or(NO_VECTOR).into()
            }
            QUEUE_ENABLE => transport.is_queue_enabled().into(),
            QUEUE_RESET if transport.negotiated() & RING_RESET != 0 => {
                transport.is_queue_resetting().into()
            }
            _ => match (transport.settings(), address_field(offset)) {
                (Some(settings), Some((area, shift))) => settings.addresses[area] >> shift,
                _ => 0,
            },
        }
    }

    pub(crate) fn write_common(
        &mut self,
        offset: u64,
        value: u64,
        length: usize,
        device: &mut (impl VirtioDevice + ?Sized),
    ) {
        let [a, b, c, d, ..] = value.to_le_bytes();
        let (word, low) = (u16::from_le_bytes([a, b]), u32::from_le_bytes([a, b, c, d]));
        match offset {
            DEVICE_FEATURE_SELECT => self.transport.device_feature_select = low,
            DRIVER_FEATURE_SELECT => self.transport.driver_feature_select = low,
            DRIVER_FEATURE => self.transport.set_driver_features(low),
            CONFIG_MSIX_VECTOR => self.config_vector = self.vector(word),
            DEVICE_STATUS => self.write_status(a, device),
            QUEUE_SELECT => self.transport.queue_select = word,
            QUEUE_SIZE => {
                if let Some(settings) = self.transport.settings_mut() {
                    settings.size = word;
                }
            }
            // The vector is not one of the settings, so it can change while the queue runs.
            QUEUE_MSIX_VECTOR => {
                let (index, vector) = (self.transport.queue_select, self.vector(word));
                if let Some(own) = self.queue_vectors.get_mut(usize::from(index)) {
                    *own = vector;
                }
            }
            QUEUE_ENABLE if value & 1 != 0 => self.transport.enable_queue(device),
            QUEUE_RESET if word == 1 => self.reset_queue(device),
            _ => {
                let field = self.transport.settings_mut().zip(address_field(offset));
                if let Some((settings, (area, shift))) = field {
                    let mask = if length == 8 { u64::MAX } else { 0xffff_ffff } << shift;
                    let address = &mut settings.addresses[area];
                    *address = *address & !mask | value << shift & mask;
                }
            }
        }
    }

    /// Returns `vector` if it exists in the MSI-X table, and `NO_VECTOR` otherwise (4.1.5.1.2.1).
    pub(crate) fn vector(&self, vector: u16) -> u16 {
        if self.msix.is_some() && vector <= self.transport.identity().queues {
            vector
        } else {
            NO_VECTOR
        }
    }

    pub(crate) fn write_status(&mut self, status: u8, device: &mut (impl VirtioDevice + ?Sized)) {
        self.transport.set_status(status, device);
        if status == 0 {
            self.isr = 0;
            self.queue_vectors.fill(NO_VECTOR);
            self.config_vector = NO_VECTOR;
            // 2.4.1: no notification follows a reset, not even when a vector is unmasked.
            if let Some(msix) = &mut self.msix {
                msix.clear_pending();
            }
        }
    }

    fn reset_queue(&mut self, device: &mut (impl VirtioDevice + ?Sized)) {
        if !self.transport.reset_queue(device) {
            return;
        }
        let index = usize::from(self.transport.queue_select);
        let vector = std::mem::replace(&mut self.queue_vectors[index], NO_VECTOR);
        // 2.6.1.1: no notification for the queue follows. A message that is pending for a shared
        // vector may have another cause, and stays.
        let is_shared = vector == self.config_vector || self.queue_vectors.contains(&vector);
        if let Some(msix) = &mut self.msix
            && vector != NO_VECTOR
            && !is_shared
        {
            let mut state = msix.state();
            state.pending[usize::from(vector / 64)] &= !(1 << (vector % 64));
            msix.restore(state).expect("the state is the table's own");
        }
    }
}

/// Returns the queue area and the first bit of the half of its address at `offset`.
fn address_field(offset: u64) -> Option<(usize, u32)> {
    let fields = [0x20, 0x24, 0x28, 0x2c, 0x30, 0x34];
    let index = fields.iter().position(|&field| field == offset)?;
    Some((index / 2, if index % 2 == 0 { 0 } else { 32 }))
}
