//! Builds the generated initramfs.

use anyhow::{Context, Result};
use linux_guests::initramfs::{self, RamDisk};

use crate::description::Initramfs;

/// Returns the archive.
pub(crate) fn initrd(contents: &Initramfs) -> Result<Vec<u8>> {
    let initrd = with_ram_disk(contents, |disk| disk.build())?;
    let mut initrd = initrd.context("cannot build the initramfs")?;
    // Append the packages as a separate archive. The kernel unpacks concatenated archives in order.
    if !contents.packages.is_empty() {
        initrd.extend(initramfs::of_folders(&contents.packages)?);
    }
    Ok(initrd)
}

/// Passes a builder of the initramfs to `make`, and returns its result.
pub(crate) fn with_ram_disk<T>(
    contents: &Initramfs,
    make: impl FnOnce(RamDisk<'_>) -> T,
) -> Result<T> {
    let busybox = std::fs::read(&contents.busybox);
    let busybox = busybox.with_context(|| contents.busybox.display().to_string())?;
    let disk = RamDisk::new(&busybox, contents.addressing)
        .with_full_setup(contents.has_full_setup)
        .with_supervisor(contents.is_supervised)
        .with_quick_power_off(contents.skips_shutdown)
        .with_overlay(contents.overlay.as_ref())
        .with_private_shares(&contents.private_tags, contents.scratch_disk.as_ref())
        .with_module_index(contents.module_index.as_ref())
        .with_caller(contents.caller.as_ref())
        .with_commands(contents.commands.as_deref())
        .with_direct_program(contents.direct_program.as_ref())
        .with_commands_later(contents.awaits_commands)
        .with_streams(contents.streams)
        .with_descriptors(contents.descriptors)
        .with_input_file(contents.input_file.as_ref())
        .with_kernel_log(contents.kernel_log)
        .with_shell(contents.shell.as_ref())
        .with_network(&contents.network_modules)
        .with_disk(&contents.modules)
        .with_drivers(&contents.volume_drivers)
        .with_programs(&contents.programs)
        .with_host_files(contents.host_files.as_ref())
        .with_virtio_fs(contents.is_virtio_fs)
        .with_share_agent(contents.is_virtio_fs)
        .with_uncached_9p(contents.is_9p_uncached)
        .with_virtio_fs_tools(contents.is_root_virtio_fs)
        .with_late_processors(contents.starts_aps_late)
        .with_folders(&contents.other_shares)
        .with_root(contents.root_device.as_deref())
        .with_user(contents.user.as_deref())
        .with_own_kernel(contents.is_custom_kernel);
    Ok(make(disk))
}
