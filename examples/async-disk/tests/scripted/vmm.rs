//! The vhost-user messages of three VMMs, in their order, on rust-vmm's `vhost`.
//!
//! The orders are those of QEMU's `hw/virtio/vhost.c`, Cloud Hypervisor's `vu_common_ctrl.rs` and
//! Firecracker's `devices/virtio/vhost_user.rs`.

use std::fs::{self, File};
use std::io::Read;
use std::os::fd::{AsRawFd, FromRawFd, IntoRawFd, OwnedFd};
use std::os::unix::fs::FileExt;
use std::os::unix::net::UnixStream;
use std::process::Command;

use vhost::vhost_user::message::{
    VhostTransferStateDirection, VhostTransferStatePhase, VhostUserHeaderFlag, VhostUserInflight,
};
use vhost::vhost_user::{
    Frontend, VhostUserFrontend, VhostUserProtocolFeatures, VhostUserVirtioFeatures,
};
use vhost::{VhostBackend, VhostUserDirtyLogRegion, VhostUserMemoryRegionInfo, VringConfigData};
use virtqueue::Layout;
use virtqueue::features::VERSION_1;
use virtqueue::vm_memory::{Bytes, GuestAddress};
use vmm_sys_util::eventfd::EventFd;

use super::guest::{Guest, PAGE, QUEUE_SIZE, REGION_BYTES};
use crate::DISK;
use crate::daemon::{Process, start_listener};

const FLUSH_FEATURE: u64 = 1 << 9;
const PACKED_START: u16 = 0x8000;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Order {
    Qemu,
    CloudHypervisor,
    /// Cloud Hypervisor with a daemon that does not offer `DEVICE_STATE`. It never stops a ring.
    CloudHypervisorWithoutState,
    /// It neither pauses a daemon nor reconnects, so only its activation is its own.
    Firecracker,
}

pub(super) struct Vmm {
    pub(super) guest: Guest,
    order: Order,
    features: u64,
    max_delay_ms: u32,
    directory: tempfile::TempDir,
    session: Option<(Frontend, Process)>,
    /// The base that the daemon last reported, or the position of a new ring.
    base: u16,
    inflight: Option<(VhostUserInflight, File)>,
}

impl Vmm {
    /// Creates a VM whose daemon has not been started.
    pub(super) fn new(order: Order, features: u64, max_delay_ms: u32) -> Self {
        let guest = Guest::new(features);
        let directory = tempfile::tempdir().unwrap();
        fs::write(directory.path().join("image"), guest.image()).unwrap();
        let base = if guest.config().layout == Layout::Packed {
            PACKED_START
        } else {
            0
        };
        let protocol = VhostUserVirtioFeatures::PROTOCOL_FEATURES.bits();
        let features = features | VERSION_1 | FLUSH_FEATURE | protocol;
        Self {
            guest,
            order,
            features,
            max_delay_ms,
            directory,
            session: None,
            base,
            inflight: None,
        }
    }

    /// Starts a daemon without knowing where the previous one, if any, has stopped.
    pub(super) fn start_daemon(&mut self) {
        let config = self.guest.config();
        let index = |area| self.guest.memory.read_obj(GuestAddress(area + 2)).unwrap();
        let base = match (self.order, config.layout) {
            (_, Layout::Packed) => self.base,
            (Order::Qemu, Layout::Split) => index(config.device),
            (_, Layout::Split) => index(config.driver),
        };
        self.connect();
        self.start_ring(base);
    }

    pub(super) fn kill_daemon(&mut self) {
        let (connection, daemon) = self.session.take().unwrap();
        drop(daemon);
        drop(connection);
    }

    /// Closes the connection, and waits until the daemon has finished its requests and ended.
    pub(super) fn disconnect(&mut self) {
        let (connection, mut daemon) = self.session.take().unwrap();
        drop(connection);
        assert!(daemon.0.wait().unwrap().success());
    }

    pub(super) fn pause(&mut self) {
        self.connection().set_vring_enable(0, false).unwrap();
        if self.order == Order::Qemu {
            self.stop_ring();
        }
    }

    pub(super) fn resume(&mut self) {
        match self.order {
            Order::Qemu => self.start_ring(self.base),
            _ => self.connection().set_vring_enable(0, true).unwrap(),
        }
    }

    pub(super) fn plug_memory(&mut self) {
        self.guest.regions = 2;
        self.send_memory_table();
        self.synchronize();
    }

    /// Returns when the daemon has handled all earlier messages.
    pub(super) fn synchronize(&self) {
        self.connection().get_features().unwrap();
    }

    /// Copies memory while the daemon works, and checks that the dirty pages complete that copy.
    /// The guest then continues with another daemon.
    pub(super) fn migrate(&mut self) {
        let log = self.start_log();
        let mut copy = self.memory();
        self.pause();
        if self.order == Order::CloudHypervisor {
            self.stop_ring();
            self.transfer_state(VhostTransferStateDirection::SAVE);
        }
        let mut dirty = [0; 8];
        log.read_exact_at(&mut dirty, 0).unwrap();
        for (page, bytes) in (0..).zip(copy.chunks_mut(4096)) {
            if u64::from_le_bytes(dirty) >> page & 1 != 0 {
                self.guest.file.read_exact_at(bytes, page * PAGE).unwrap();
            }
        }
        self.synchronize();
        assert!(copy == self.memory(), "the destination lacks a write");

        // The source's daemon still runs when the destination's needs the image.
        let (source, mut daemon) = self.session.take().unwrap();
        self.inflight = None;
        if self.order == Order::CloudHypervisorWithoutState {
            self.start_daemon();
        } else {
            self.connect();
            if self.order == Order::CloudHypervisor {
                self.transfer_state(VhostTransferStateDirection::LOAD);
            }
            self.start_ring(self.base);
        }
        self.synchronize();
        drop(source);
        assert!(daemon.0.wait().unwrap().success());
    }

    pub(super) fn memory(&self) -> Vec<u8> {
        let mut bytes = vec![0; (2 * REGION_BYTES).try_into().unwrap()];
        self.guest.file.read_exact_at(&mut bytes, 0).unwrap();
        bytes
    }

    /// Waits for the guest's requests, and checks the image.
    pub(super) fn finish(mut self) {
        self.guest.wait_for_all();
        self.disconnect();
        assert_eq!(self.guest.take_used(), None);
        let image = fs::read(self.directory.path().join("image")).unwrap();
        assert!(
            image == self.guest.image(),
            "the image lacks an acknowledged write"
        );
    }

    fn connection(&self) -> Frontend {
        self.session.as_ref().unwrap().0.clone()
    }

    fn connect(&mut self) {
        let [socket, image] = ["socket", "image"].map(|name| self.directory.path().join(name));
        let mut command = Command::new(DISK);
        command.args([&socket, &image]).env("RUST_LOG", "warn");
        command.arg(format!("--max-delay={}", self.max_delay_ms));
        let daemon = start_listener(&mut command, &socket);
        let mut connection = Frontend::connect(&socket, 1).unwrap();
        connection.set_owner().unwrap();
        connection.get_features().unwrap();
        let mut protocol =
            VhostUserProtocolFeatures::LOG_SHMFD | VhostUserProtocolFeatures::REPLY_ACK;
        let has_region = self.order != Order::Firecracker;
        protocol.set(VhostUserProtocolFeatures::INFLIGHT_SHMFD, has_region);
        protocol.set(
            VhostUserProtocolFeatures::DEVICE_STATE,
            self.order == Order::CloudHypervisor,
        );
        assert!(
            connection
                .get_protocol_features()
                .unwrap()
                .contains(protocol)
        );
        connection.set_protocol_features(protocol).unwrap();
        if self.order != Order::Qemu {
            connection.set_hdr_flags(VhostUserHeaderFlag::NEED_REPLY);
        }
        self.session = Some((connection, daemon));
    }

    /// None of the VMMs kicks the ring afterwards.
    fn start_ring(&mut self, base: u16) {
        let mut connection = self.connection();
        let kick = event(&self.guest.kick);
        let call = event(&self.guest.call);
        connection.set_features(self.features).unwrap();
        if self.order != Order::Firecracker {
            let (region, file) = self.inflight.get_or_insert_with(|| {
                let request = VhostUserInflight::new(0, 0, 1, QUEUE_SIZE);
                connection.get_inflight_fd(&request).unwrap()
            });
            connection
                .set_inflight_fd(region, file.as_raw_fd())
                .unwrap();
        }
        self.send_memory_table();
        connection.set_vring_num(0, QUEUE_SIZE).unwrap();
        if self.order == Order::Qemu {
            connection.set_vring_base(0, base).unwrap();
            self.send_addresses(None);
            connection.set_vring_kick(0, &kick).unwrap();
            connection.set_vring_call(0, &call).unwrap();
        } else {
            self.send_addresses(None);
            connection.set_vring_base(0, base).unwrap();
            connection.set_vring_call(0, &call).unwrap();
            connection.set_vring_kick(0, &kick).unwrap();
        }
        connection.set_vring_enable(0, true).unwrap();
    }

    fn stop_ring(&mut self) {
        self.base = (self.connection().get_vring_base(0).unwrap() & 0xffff) as u16;
    }

    fn send_memory_table(&self) {
        let region = |index| VhostUserMemoryRegionInfo {
            guest_phys_addr: index * REGION_BYTES,
            memory_size: REGION_BYTES,
            userspace_addr: index * REGION_BYTES,
            mmap_offset: index * REGION_BYTES,
            mmap_handle: self.guest.file.as_raw_fd(),
        };
        let regions: Vec<_> = (0..self.guest.regions).map(region).collect();
        self.connection().set_mem_table(&regions).unwrap();
    }

    fn send_addresses(&self, log_addr: Option<u64>) {
        let config = self.guest.config();
        let addresses = VringConfigData {
            queue_max_size: QUEUE_SIZE,
            queue_size: QUEUE_SIZE,
            flags: log_addr.is_some().into(),
            desc_table_addr: config.descriptors,
            avail_ring_addr: config.driver,
            used_ring_addr: config.device,
            log_addr,
        };
        self.connection().set_vring_addr(0, &addresses).unwrap();
    }

    fn start_log(&self) -> File {
        let log = tempfile::tempfile().unwrap();
        log.set_len(8).unwrap();
        let region = VhostUserDirtyLogRegion {
            mmap_size: 8,
            mmap_offset: 0,
            mmap_handle: log.as_raw_fd(),
        };
        let connection = self.connection();
        connection.set_log_base(0, Some(region)).unwrap();
        connection
            .set_features(self.features | VhostUserVirtioFeatures::LOG_ALL.bits())
            .unwrap();
        self.send_addresses(Some(self.guest.config().device));
        self.synchronize();
        log
    }

    fn transfer_state(&self, direction: VhostTransferStateDirection) {
        let (mut ours, theirs) = UnixStream::pair().unwrap();
        let connection = self.connection();
        let channel = connection.set_device_state_fd(
            direction,
            VhostTransferStatePhase::STOPPED,
            theirs.into(),
        );
        assert!(channel.unwrap().is_none());
        assert_eq!(ours.read(&mut [0]).unwrap(), 0, "the disk has no state");
        connection.check_device_state().unwrap();
    }
}

fn event(eventfd: &OwnedFd) -> EventFd {
    // SAFETY: The descriptor is a new one for an eventfd, and nothing else owns it.
    unsafe { EventFd::from_raw_fd(eventfd.try_clone().unwrap().into_raw_fd()) }
}
