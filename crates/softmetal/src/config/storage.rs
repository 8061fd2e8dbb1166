//! Disks and shared directories.

use std::ffi::OsString;
use std::path::PathBuf;

use clap::builder::{OsStringValueParser, TypedValueParser};
use clap::{Args, ValueEnum};
use linux_guests::initramfs::Overlay;
use machine::devices::virtio_9p::Owner;

use super::DiskConfig;
use super::named_paths::NamedPaths;
use super::values::{RootArg, parse_disk, parse_root};

#[derive(Clone, Debug, Args)]
pub(crate) struct StorageArgs {
    /// A disk image, raw or qcow2. FILE,rw is written in place, FILE,ro is read-only, and with
    /// FILE,snapshot changes stay in memory: /dev/vda and so on. FILE alone is an ATA disk whose
    /// changes stay in memory. format=raw or format=qcow2 overrides the detected format. Repeat it
    /// for more disks.
    #[arg(long, value_name = "FILE[,rw|,ro|,snapshot][,format=FORMAT]", value_parser = OsStringValueParser::new().try_map(|text| parse_disk(&text)))]
    pub(crate) disk: Vec<DiskConfig>,
    /// Start the system on this disk instead of busybox, or run the commands there: /dev/vda,
    /// UUID=..., LABEL=..., PARTUUID=... or PARTLABEL=...
    #[arg(long, value_name = "DEVICE", value_parser = parse_root, conflicts_with_all = ["firmware", "host_tools"])]
    pub(crate) root: Option<RootArg>,
    /// Share a host directory; repeatable.
    ///
    /// The syntax is `DIR[:MOUNTPOINT][:ro]`. By default the first is mounted at /mnt, where the
    /// commands run, and the others at their host paths. A host program finds all at their host
    /// paths. With :ro the guest cannot write to it.
    #[arg(long, value_name = "DIR", conflicts_with = "firmware")]
    pub(crate) share: Vec<OsString>,
    /// Write changed files back only at the end; faster.
    ///
    /// This is for jobs that have their writable shares to themselves. If the host changes the same
    /// file meanwhile, both versions are kept and the run fails.
    #[arg(long)]
    pub(crate) private: bool,
    /// The protocol of shared directories. The default is virtio-fs, unless the kernel lacks it or
    /// the run is deterministic or debugged.
    #[arg(long, value_enum, value_name = "PROTOCOL")]
    pub(crate) share_protocol: Option<ShareProtocol>,
    /// Run the host's programs in the guest. The guest can read every file that you can read, and
    /// write only to shared directories.
    #[arg(long, requires = "share")]
    pub(crate) host_tools: bool,
    /// The owner that the guest sees for the caller's files. Without it, owners are not mapped.
    #[arg(long, hide = true, value_parser = |text: &str| Owner::parse(text).ok_or("expected UID:GID"))]
    pub(crate) shown_owner: Option<Owner>,
    /// The overlay on the host's root.
    #[arg(skip)]
    pub(crate) overlay: Option<Overlay>,
    /// What the guest sees of the host's temporary directories.
    #[arg(skip)]
    pub(crate) named: NamedPaths,
    /// Other directories of the host's root on which the guest mounts overlays.
    #[arg(skip)]
    pub(crate) lower_dirs: Vec<PathBuf>,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub(crate) enum ShareProtocol {
    /// virtio-fs, which keeps files coherent with the host and with other runs.
    VirtioFs,
    /// 9p without a cache. Shared writable mappings fail.
    #[value(name = "9p")]
    P9,
    /// 9p with mmap support. Loses data if a file has several writers.
    #[value(name = "9p-mmap")]
    P9Mmap,
}
