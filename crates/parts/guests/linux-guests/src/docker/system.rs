//! Builds the guest system: packs Debian's packages into an initramfs, boots it once and saves a
//! snapshot.

use std::fs;
use std::path::{Path, PathBuf};
use std::time::Duration;

use linux_images::internal::ErrorContext;
use machine::devices::Section;
use machine::kernel::KernelImage;
use machine::{Machine, MachineBuilder};

use crate::initramfs::{self, Addressing, RamDisk};
use crate::new_file::NewFile;
use crate::outside::Outside;
use crate::{Error, Flavour, Net, Result, debian, kernel};

/// The memory and vCPU configuration of the daemon's VM.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct System {
    pub(super) mebibytes: u64,
    pub(super) processors: u8,
    pub(super) has_v3: bool,
    pub(super) direct: bool,
}

impl System {
    /// Memory that the VM needs to boot, in MiB: its programs are in an initramfs.
    pub const MEMORY_MIN: u64 = 768;

    /// A VM with `mebibytes` of RAM and `processors` vCPUs that run in parallel.
    #[must_use]
    pub fn new(mebibytes: u64, processors: u8) -> Self {
        Self {
            mebibytes,
            processors,
            has_v3: false,
            direct: false,
        }
    }

    /// Gives the vCPUs x86-64-v3, which the host must have.
    #[must_use]
    pub fn with_x86_64_v3(self, has_v3: bool) -> Self {
        Self { has_v3, ..self }
    }

    /// Runs CPU-bound programs natively, in sandboxed host processes.
    #[must_use]
    pub fn with_direct(self, direct: bool) -> Self {
        Self { direct, ..self }
    }

    /// Downloads the packages, boots them, and saves the VM to a file.
    ///
    /// # Errors
    ///
    /// When packages cannot be downloaded, the guest does not boot, or the file cannot be written.
    pub fn make(self, saved: &Path) -> Result<()> {
        if self.mebibytes < Self::MEMORY_MIN {
            let reason = format!("Docker's machine needs {} MiB", Self::MEMORY_MIN);
            return Err(Error::invalid(format!("{} MiB", self.mebibytes), reason));
        }
        let new = NewFile::create(saved).at(saved)?;
        let files = debian::obtain(Flavour::Full, Some(Net::Virtio))?;
        let initrd = ram_disk(&files)?;
        log::info!(target: "progress", "docker:  booting a machine to keep; later runs continue from it");
        let mut seed = [0; 32];
        getrandom::fill(&mut seed).map_err(Error::random)?;
        let kernel = kernel::read(&files.kernel)?;
        let mut machine = self
            .configure_machine(Machine::builder(kernel), Outside::new()?)
            .initrd(initrd)
            .command_line(COMMAND_LINE)
            .seed(seed)
            .time_limit(BOOT_LIMIT)
            .build()?;
        machine.run_until(BOOTED)?;
        let file = new.file().try_clone().at(saved)?;
        let section = Section::new(1, &());
        let written = match self.direct || is_on_tmpfs(&file) {
            // This file is read instead of mapped, so zero pages can be omitted.
            true => machine.save_to(file, &section),
            false => machine.save_to_map(file, &section),
        };
        written.doing(|| format!("write {}", saved.display()))?;
        new.keep().map(drop).at(saved)
    }

    /// Returns a machine builder for restoring a snapshot, which needs no kernel image.
    pub(super) fn restore_builder(self, network: Outside) -> MachineBuilder {
        let (name, bytes) = Default::default();
        self.configure_machine(Machine::builder(KernelImage { name, bytes }), network)
    }

    /// Configures the VM's CPUs, memory and devices. The disk and shared directories are added
    /// later, after the VM is resumed.
    pub(super) fn configure_machine(
        self,
        machine: MachineBuilder,
        network: Outside,
    ) -> MachineBuilder {
        let machine = if self.has_v3 {
            machine.x86_64_v3()
        } else {
            machine
        };
        machine
            .memory(self.mebibytes << 20)
            .processors(self.processors)
            .network_to(network)
            .generation_id([0; 16])
            .time_limit(Duration::MAX)
    }
}

/// Docker's command-line client, from the same packages as the daemon.
///
/// # Errors
///
/// As [`debian::package`].
pub fn client() -> Result<PathBuf> {
    let program = |package| Ok(debian::package(package)?.join("usr/bin/docker"));
    match program("docker.io") {
        // Debian 13 ships the client separately.
        Ok(file) if !Path::exists(&file) => program("docker-cli"),
        found => found,
    }
}

/// On tmpfs, reading a hole through a mapping allocates it, and raises SIGBUS when there is no
/// space. A snapshot there must not be mapped.
pub(super) fn is_on_tmpfs(file: &fs::File) -> bool {
    const TMPFS_MAGIC: rustix::fs::FsWord = 0x0102_1994;
    rustix::fs::fstatfs(file).is_ok_and(|status| status.f_type == TMPFS_MAGIC)
}

fn ram_disk(files: &debian::Files) -> Result<Vec<u8>> {
    let packages = debian::packages(&PACKAGES)?;
    let busybox = fs::read(&files.busybox).at(&files.busybox)?;
    let loaded = files.modules_if_any(&LOADED.split(' ').collect::<Vec<_>>())?;
    let on_demand = files.modules_if_any(&ON_DEMAND.split(' ').collect::<Vec<_>>())?;
    let scripts = [
        ("etc/docker.sh".to_owned(), SCRIPT.into()),
        ("etc/runtime.sh".to_owned(), RUNTIME.into()),
    ];
    let commands = format!(". /etc/docker.sh; boot {}", initramfs::quoted(BOOTED));
    let disk = RamDisk::new(&busybox, Addressing::Dhcp)
        .with_commands(Some(&commands))
        .with_network(&files.modules)
        .with_disk(&loaded)
        .with_drivers(&on_demand)
        .with_programs(&scripts)
        .with_share_agent(true);
    let mut initrd = disk.build().doing(|| "build the initramfs".into())?;
    initrd.extend(initramfs::of_dirs_excluding(&packages, &UNUSED)?);
    Ok(initrd)
}

/// Whether a mount at this path would hide files that the guest needs.
pub(super) fn mount_hides_guest_files(path: &Path) -> bool {
    let mut folders = SYSTEM.split(' ').map(Path::new);
    folders.any(|folder| folder.starts_with(path) || path.starts_with(folder))
}

const SYSTEM: &str = "/bin /dev /etc /lib /lib64 /proc /run/containerd /run/docker \
    /run/docker.sock /sbin /sys /usr/bin /usr/lib /usr/libexec /usr/sbin /var/lib/docker /var/run";
/// The Debian packages in the guest. crun is included because it starts a container faster than
/// runc, Docker's default runtime.
const PACKAGES: [&str; 4] = ["docker.io", "crun", "e2fsprogs", "socat"];
/// Large files that are left out, because they are not needed and would take up guest memory.
const UNUSED: [&str; 7] = [
    "bin/docker",
    "bin/ctr",
    "bin/containerd-shim",
    "bin/containerd-shim-runc-v1",
    "bin/containerd-stress",
    "bin/dnet",
    "sbin/ovrouter",
];
/// Modules that every start of the daemon needs.
const LOADED: &str = "vmgenid virtio_blk virtiofs crc32c_generic ext4 overlay br_netfilter \
    veth iptable_filter iptable_nat xt_nat xt_tcpudp xt_MASQUERADE xt_addrtype xt_conntrack \
    xt_cgroup ipt_REJECT nf_conntrack_netlink xfrm_user";
/// Kernel modules that are loaded only on demand, by other versions of Docker or by containers.
const ON_DEMAND: &str = "iptable_raw iptable_mangle ip6table_filter ip6table_nat ip6table_raw \
    nft_compat nft_chain_nat xt_set ip_set_hash_net xt_comment xt_mark xt_multiport xt_REDIRECT \
    xt_owner tun fuse loop dummy macvlan ipvlan vxlan sch_netem binfmt_misc";
const SCRIPT: &str = include_str!("guest.sh");
const RUNTIME: &str = include_str!("runtime.sh");
/// The kernel command line. It disables `apparmor`, because Docker refuses to start containers if
/// its tools are missing. It disables address randomization, which forces new translations for each
/// process and doubles the time of `docker run`. It also disables retpolines, which are slow in
/// translated code and do not cover the translator's own indirect jumps.
const COMMAND_LINE: &str = "console=ttyS0 quiet cryptomgr.notests panic=-1 apparmor=0 norandmaps \
    transparent_hugepage=madvise mitigations=off init_on_alloc=0 randomize_kstack_offset=off";
const BOOTED: &str = "softmetal: ready for Docker";
const BOOT_LIMIT: Duration = Duration::from_secs(900);
