//! What each message of the front end does. `vhost` decodes the messages, and sends the replies.

use std::fs::File;
use std::io::{Read, Write};
use std::mem;

use rustix::net::{RecvFlags, recv};
use vhost::vhost_user::message::{
    FrontendReq, VhostTransferStateDirection, VhostTransferStatePhase, VhostUserConfigFlags,
    VhostUserHeaderFlag, VhostUserInflight, VhostUserLog, VhostUserMemoryRegion,
    VhostUserShMemConfig, VhostUserSharedMsg, VhostUserSingleMemoryRegion, VhostUserVringAddrFlags,
    VhostUserVringState,
};
use vhost::vhost_user::{
    Error::InvalidOperation, GpuBackend, Result, VhostUserBackendReqHandlerMut,
    VhostUserProtocolFeatures as Protocol,
};
use virtqueue::features::ACCESS_PLATFORM;
use virtqueue::recovery::maps_same_bytes;
use virtqueue::{Device, Identity, VirtioDevice};
use vm_memory::bitmap::NewBitmap;
use vm_memory::{ByteValued, GuestAddress, GuestMemoryBackend, GuestMemoryRegion};

use crate::memory::map_file;
use crate::ring::Ring;
use crate::session::{LOG_ALL, NETWORK, PROTOCOL_FEATURES, Session, Transfer};
use crate::{Error, inflight};

/// The protocol's version, which each header has in its flags.
const VERSION: u32 = 1;

impl<D: Device<B>, B, L: NewBitmap> Session<D, B, L> {
    /// QEMU's network adapter enables its rings before it sets the features, which `vhost` refuses.
    /// Handles the next message if it is one of those, and returns whether it was.
    pub(crate) fn handle_early_enable(&mut self) -> std::result::Result<bool, Error> {
        let code = u32::from(FrontendReq::SET_VRING_ENABLE);
        let mut start = [0; 4];
        let is_early = self.features & PROTOCOL_FEATURES == 0;
        let has_peeked = is_early && recv(&self.events.socket, &mut start, RecvFlags::PEEK).is_ok();
        if !has_peeked || start != code.to_ne_bytes() {
            return Ok(false);
        }
        let mut message = [0_u32; 5];
        self.events
            .socket
            .read_exact(ByteValued::as_mut_slice(&mut message))?;
        let [_, flags, 8, index, state @ (0 | 1)] = message else {
            return Err(vhost::vhost_user::Error::InvalidMessage.into());
        };
        self.set_vring_enable(index, state == 1)?;
        if flags & VhostUserHeaderFlag::NEED_REPLY.bits() != 0 {
            let reply = [code, VERSION | VhostUserHeaderFlag::REPLY.bits(), 8, 0, 0];
            self.events.socket.write_all(ByteValued::as_slice(&reply))?;
        }
        Ok(true)
    }

    fn ring(&mut self, index: impl Into<u32>) -> Result<&mut Ring<L>> {
        let index = index.into();
        let ring = self.rings.get_mut(index as usize);
        Ok(ring.ok_or(Error::NoSuchRing(index))?)
    }
}

fn not_offered<T>() -> Result<T> {
    Err(InvalidOperation("the daemon has not offered this message"))
}

impl<D: Device<B>, B, L: NewBitmap> VhostUserBackendReqHandlerMut for Session<D, B, L> {
    fn set_owner(&mut self) -> Result<()> {
        Ok(())
    }

    /// The protocol recommends that a back end ignores this.
    fn reset_owner(&mut self) -> Result<()> {
        Ok(())
    }

    fn reset_device(&mut self) -> Result<()> {
        self.cancel()?;
        for index in 0..self.identity.queues {
            self.stop_ring(index)?;
            let ring = self.ring(index)?;
            ring.is_enabled = false;
            ring.inflight = None;
        }
        self.reset_runner();
        Ok(())
    }

    fn get_features(&mut self) -> Result<u64> {
        let logging = if self.table.can_log() { LOG_ALL } else { 0 };
        Ok(self.runner.offered() & !ACCESS_PLATFORM | PROTOCOL_FEATURES | logging)
    }

    /// QEMU passes on ring features that were not offered, and the library has them all. The device
    /// gets the features when a ring starts, since QEMU also sets them before a driver has chosen.
    fn set_features(&mut self, features: u64) -> Result<()> {
        if features & LOG_ALL != 0 && !self.table.can_log() {
            return Err(Error::Features(LOG_ALL).into());
        }
        if self.features & !features & LOG_ALL != 0 {
            self.table.log.replace(None);
        }
        self.features = features;
        self.wake_rings();
        Ok(())
    }

    fn get_protocol_features(&mut self) -> Result<Protocol> {
        let mut features = Protocol::MQ | Protocol::INFLIGHT_SHMFD | Protocol::RESET_DEVICE;
        // A front end keeps a network adapter's configuration itself.
        let has_config = self.identity.config_length > 0 && self.identity.device_type != NETWORK;
        features.set(Protocol::CONFIG, has_config);
        // Cloud Hypervisor stops the rings before it copies memory only with `DEVICE_STATE`.
        features.set(
            Protocol::LOG_SHMFD | Protocol::DEVICE_STATE,
            self.table.can_log(),
        );
        Ok(features)
    }

    fn set_protocol_features(&mut self, _: u64) -> Result<()> {
        Ok(())
    }

    fn get_queue_num(&mut self) -> Result<u64> {
        Ok(self.identity.queues.into())
    }

    fn set_mem_table(
        &mut self,
        regions: &[VhostUserMemoryRegion],
        files: Vec<File>,
        _: Option<bool>,
    ) -> Result<Option<Vec<u64>>> {
        let map = self.table.prepare(regions, files)?;
        if !maps_same_bytes(&*self.table.map, &map, GuestAddress(0), u64::MAX) {
            self.drain(u64::MAX)?;
        }
        self.table.replace(regions, map);
        for index in 0..self.identity.queues {
            if let Err(error) = self.rings[usize::from(index)].remap(&self.table) {
                self.abandon(index, &*error);
            }
        }
        Ok(None)
    }

    fn set_log_base(&mut self, log: &VhostUserLog, file: File) -> Result<()> {
        let bits = map_file(file, log.mmap_offset, log.mmap_size)?;
        self.table.log.replace(Some(bits));
        self.table.check_log(&self.table.map)?;
        // QEMU discards its log in a pause, and sends the next one only after the rings run again.
        if mem::take(&mut self.may_log_be_stale) {
            for region in self.table.map.iter() {
                self.table.log.mark(region.start_addr().0, region.len());
            }
        }
        self.rings
            .iter()
            .for_each(|ring| ring.mark_dirty(&self.table));
        self.wake_rings();
        Ok(())
    }

    fn set_vring_num(&mut self, index: u32, size: u32) -> Result<()> {
        self.ring(index)?.size = size;
        Ok(())
    }

    fn set_vring_addr(
        &mut self,
        index: u32,
        _: VhostUserVringAddrFlags,
        descriptors: u64,
        device: u64,
        driver: u64,
        _: u64,
    ) -> Result<()> {
        self.ring(index)?.areas = [descriptors, driver, device];
        Ok(())
    }

    /// The upper half is a packed ring's used position, which not all front ends send.
    fn set_vring_base(&mut self, index: u32, base: u32) -> Result<()> {
        self.ring(index)?.base = (base & 0xffff) as u16;
        Ok(())
    }

    fn get_vring_base(&mut self, index: u32) -> Result<VhostUserVringState> {
        let ring = self.ring(index)?.index;
        Ok(VhostUserVringState::new(index, self.stop_ring(ring)?))
    }

    fn set_vring_kick(&mut self, index: u8, kick: Option<File>) -> Result<()> {
        let index = self.ring(index)?.index;
        let ring = &mut self.rings[usize::from(index)];
        (self.events.set_kick(index, &mut ring.kick, kick)).map_err(Error::from)?;
        if ring.queue.is_none() {
            self.start_ring(index);
        } else {
            ring.is_polled |= ring.kick.is_none();
        }
        self.wake_rings();
        Ok(())
    }

    fn set_vring_call(&mut self, index: u8, call: Option<File>) -> Result<()> {
        self.ring(index)?.set_call(call);
        Ok(())
    }

    fn set_vring_err(&mut self, index: u8, error: Option<File>) -> Result<()> {
        self.ring(index)?.error = error;
        Ok(())
    }

    fn set_vring_enable(&mut self, index: u32, is_enabled: bool) -> Result<()> {
        let index = self.ring(index)?.index;
        // This is all that Cloud Hypervisor sends for a pause.
        if !is_enabled {
            self.finish_ring(index)?;
        }
        self.ring(index)?.is_enabled = is_enabled;
        self.due &= !Identity::queue_bit(index);
        self.wake_rings();
        Ok(())
    }

    fn get_config(&mut self, offset: u32, size: u32, _: VhostUserConfigFlags) -> Result<Vec<u8>> {
        let mut bytes = vec![0; size as usize];
        self.runner.read_config(offset.into(), &mut bytes);
        Ok(bytes)
    }

    fn set_config(&mut self, offset: u32, bytes: &[u8], _: VhostUserConfigFlags) -> Result<()> {
        self.runner.write_config(offset.into(), bytes);
        Ok(())
    }

    fn get_inflight_fd(
        &mut self,
        request: &VhostUserInflight,
    ) -> Result<(VhostUserInflight, File)> {
        self.ring(request.num_queues - 1)?;
        let (region, file) = inflight::create(request)?;
        self.set_inflight_fd(&region, file.try_clone().map_err(Error::from)?)?;
        Ok((region, file))
    }

    fn set_inflight_fd(&mut self, region: &VhostUserInflight, file: File) -> Result<()> {
        let mut parts = inflight::open(region, file)?.into_iter();
        self.rings
            .iter_mut()
            .for_each(|ring| ring.inflight = parts.next());
        Ok(())
    }

    /// A migratable device has no state of its own, so this only closes the channel.
    fn set_device_state_fd(
        &mut self,
        direction: VhostTransferStateDirection,
        _: VhostTransferStatePhase,
        _: File,
    ) -> Result<Option<File>> {
        self.check_device_state()?;
        self.transfer = match direction {
            VhostTransferStateDirection::SAVE => Transfer::Saved,
            VhostTransferStateDirection::LOAD => Transfer::Loaded,
        };
        Ok(None)
    }

    fn check_device_state(&mut self) -> Result<()> {
        if self.table.can_log() {
            Ok(())
        } else {
            not_offered()
        }
    }

    fn set_gpu_socket(&mut self, _: GpuBackend) -> Result<()> {
        not_offered()
    }

    fn get_shared_object(&mut self, _: VhostUserSharedMsg) -> Result<File> {
        not_offered()
    }

    fn get_max_mem_slots(&mut self) -> Result<u64> {
        not_offered()
    }

    fn add_mem_region(
        &mut self,
        _: &VhostUserSingleMemoryRegion,
        _: File,
        _: Option<bool>,
    ) -> Result<Option<u64>> {
        not_offered()
    }

    fn remove_mem_region(&mut self, _: &VhostUserSingleMemoryRegion) -> Result<()> {
        not_offered()
    }

    fn get_shmem_config(&mut self) -> Result<VhostUserShMemConfig> {
        not_offered()
    }
}
