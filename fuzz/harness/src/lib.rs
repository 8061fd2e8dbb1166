//! The bodies of the fuzz targets, one module each; `tests/targets.rs` runs them briefly.
//!
//! Each core crate has a feature with its targets, so that they build without the other crates.
#![cfg_attr(
    not(feature = "full"),
    allow(dead_code, reason = "each target uses a part of the shared modules")
)]

mod damage;
#[cfg(feature = "saved-state")]
mod hostile_state;
#[cfg(feature = "guest-paging")]
mod hostile_tables;
mod image;
#[cfg(feature = "memory")]
mod memory;
#[cfg(feature = "full")]
mod raft_node_cluster;
// Linking `raft-node-sim` would replace the C library's `write` and clocks in every target.
#[cfg(feature = "full")]
#[path = "../../../crates/parts/distributed/raft-node-sim/src/cluster/disk.rs"]
#[expect(unreachable_pub, reason = "the simulator's public module")]
mod raft_node_disk;
mod reached;
#[cfg(feature = "virtqueue")]
mod virtqueue_setup;
#[cfg(feature = "x86-dbt")]
mod x86;

pub use reached::Reached;

#[cfg(feature = "chandy-lamport")]
mod snapshot_coordinator;
#[cfg(feature = "chandy-lamport")]
mod snapshot_frames;
#[cfg(feature = "chandy-lamport")]
mod snapshot_process;
#[cfg(feature = "chandy-lamport")]
mod snapshot_restore;
#[cfg(feature = "chandy-lamport")]
mod snapshot_state;
#[cfg(feature = "chandy-lamport")]
pub use self::{
    snapshot_coordinator::snapshot_coordinator, snapshot_frames::snapshot_frames,
    snapshot_process::snapshot_process, snapshot_restore::snapshot_restore,
    snapshot_state::snapshot_state,
};

#[cfg(feature = "e1000")]
mod e1000;
#[cfg(feature = "e1000")]
mod e1000_restore;
#[cfg(feature = "e1000")]
pub use self::{e1000::e1000, e1000_restore::e1000_restore};

#[cfg(feature = "guest-paging")]
mod address_space;
#[cfg(feature = "guest-paging")]
mod direct_paging;
#[cfg(feature = "guest-paging")]
mod nested_walk;
#[cfg(feature = "guest-paging")]
mod page_walk;
#[cfg(feature = "guest-paging")]
mod paging_tlb;
#[cfg(feature = "guest-paging")]
mod shadow;
#[cfg(feature = "guest-paging")]
mod two_stages;
#[cfg(feature = "guest-paging")]
pub use self::{
    address_space::address_space, direct_paging::direct_paging, nested_walk::nested_walk,
    page_walk::page_walk, paging_tlb::paging_tlb, shadow::shadow, two_stages::two_stages,
};

#[cfg(feature = "raft-log")]
mod raft_step;
#[cfg(feature = "raft-log")]
mod raft_wal;
#[cfg(feature = "raft-log")]
pub use self::{raft_step::raft_step, raft_wal::raft_wal};

#[cfg(feature = "rdd")]
mod rdd_blocks;
#[cfg(feature = "rdd")]
mod rdd_scheduler;
#[cfg(feature = "rdd")]
pub use self::{rdd_blocks::rdd_blocks, rdd_scheduler::rdd_scheduler};

#[cfg(feature = "virtqueue")]
mod virtqueue_device;
#[cfg(feature = "virtqueue")]
mod virtqueue_driver;
#[cfg(feature = "virtqueue")]
pub use self::{virtqueue_device::virtqueue_device, virtqueue_driver::virtqueue_driver};

#[cfg(feature = "vtd")]
mod vtd;
#[cfg(feature = "vtd")]
mod vtd_restore;
#[cfg(feature = "vtd")]
pub use self::{vtd::vtd, vtd_restore::vtd_restore};

#[cfg(feature = "x86-dbt")]
mod emulator;
#[cfg(feature = "x86-dbt")]
mod interpreter;
#[cfg(feature = "x86-dbt")]
mod native_unit;
#[cfg(feature = "x86-dbt")]
mod svm;
#[cfg(feature = "x86-dbt")]
mod vmx;
#[cfg(feature = "x86-dbt")]
pub use self::{
    emulator::emulator, interpreter::interpreter, native_unit::native_unit, svm::svm, vmx::vmx,
};

#[cfg(feature = "full")]
mod ac97;
#[cfg(feature = "full")]
mod apic;
#[cfg(feature = "full")]
mod client_histories;
#[cfg(feature = "full")]
mod disk_image;
#[cfg(feature = "full")]
mod histories;
#[cfg(feature = "full")]
mod kernel_loader;
#[cfg(feature = "full")]
mod kvm_requests;
#[cfg(feature = "full")]
mod kvm_state;
#[cfg(feature = "full")]
mod machine_state;
#[cfg(feature = "full")]
mod migration_frames;
#[cfg(feature = "full")]
mod pc_devices;
#[cfg(feature = "full")]
mod pci_bars;
#[cfg(feature = "full")]
mod pci_config;
#[cfg(feature = "full")]
mod raft_node_files;
#[cfg(feature = "full")]
mod raft_node_packets;
#[cfg(feature = "full")]
mod replay_log;
#[cfg(feature = "full")]
mod saved_machine;
#[cfg(feature = "native-programs")]
mod self_modifying;
#[cfg(feature = "native-programs")]
pub use self::self_modifying::self_modifying;
#[cfg(feature = "full")]
mod shfs_volume;
#[cfg(feature = "full")]
mod sriov;
#[cfg(feature = "full")]
mod stream_restore;
#[cfg(feature = "full")]
mod vfio_user_messages;
#[cfg(feature = "full")]
mod virtio_9p;
#[cfg(feature = "full")]
mod virtio_balloon;
#[cfg(feature = "full")]
mod virtio_blk;
#[cfg(feature = "full")]
mod virtio_console;
#[cfg(feature = "full")]
mod virtio_fs;
#[cfg(feature = "full")]
mod virtio_gpu;
#[cfg(feature = "full")]
mod virtio_net;
#[cfg(feature = "full")]
mod virtio_scsi;
#[cfg(feature = "full")]
mod virtio_serial;
#[cfg(feature = "full")]
mod x86_emulate;
#[cfg(feature = "full")]
pub use self::{
    ac97::ac97, apic::apic, client_histories::client_histories, disk_image::disk_image,
    histories::histories, kernel_loader::kernel_loader, kvm_requests::kvm_requests,
    kvm_state::kvm_state, machine_state::machine_state, migration_frames::migration_frames,
    pc_devices::pc_devices, pci_bars::pci_bars, pci_config::pci_config,
    raft_node_files::raft_node_files, raft_node_packets::raft_node_packets, replay_log::replay_log,
    saved_machine::saved_machine, shfs_volume::shfs_volume, sriov::sriov,
    stream_restore::stream_restore, vfio_user_messages::vfio_user_messages, virtio_9p::virtio_9p,
    virtio_balloon::virtio_balloon, virtio_blk::virtio_blk, virtio_console::virtio_console,
    virtio_fs::virtio_fs, virtio_gpu::virtio_gpu, virtio_net::virtio_net, virtio_scsi::virtio_scsi,
    virtio_serial::virtio_serial, x86_emulate::x86_emulate,
};
