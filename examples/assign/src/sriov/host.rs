//! The guest that hosts nested guests: Debian with unmodified `kvm-amd`, `vfio-pci` and QEMU.

use std::time::Duration;

use anyhow::{Context, Result, ensure};
use linux_guests::initramfs::{self, Addressing, RamDisk};
use linux_guests::{Flavour, Net, debian};
use machine::Machine;
use machine::iommu::Capabilities;
use machine::network::{NetworkConfig, UserNetwork};

/// The booted host.
pub(super) struct Host {
    machine: Machine,
}

/// The kind of network adapter of a nested guest.
#[derive(Clone, Copy, Debug)]
pub(super) enum Adapter {
    /// A virtual function, given by its number.
    Function(u8),
    /// A virtual function behind an IOMMU of the nested guest.
    Remapped(u8),
    /// Emulated by QEMU, on a bridge with the host's adapter.
    Virtio,
    /// Emulated by the host's kernel, on the same bridge.
    Vhost,
}

/// The task of a nested guest.
#[derive(Clone, Copy, Debug)]
pub(super) enum Work {
    /// Sends 64 KiB and compares the data that comes back.
    Echo,
    /// Sends this many writes of this many bytes.
    Stream { bytes: u64, writes: u64 },
}

impl Host {
    /// Boots the host, enables the virtual functions, binds them to `vfio-pci`, and adds its own
    /// adapter to a bridge.
    pub(super) fn boot() -> Result<Self> {
        let files = debian::obtain(Flavour::Cloud, Some(Net::Virtio))?;
        let busybox = std::fs::read(&files.busybox).context("busybox")?;
        let modules = files.modules(&MODULES)?;
        let inner = RamDisk::new(&busybox, Addressing::Manual)
            .with_network(&files.modules)
            .with_commands(Some(INNER));
        let programs = [
            (
                "inner/kernel",
                std::fs::read(&files.kernel).context("kernel")?,
            ),
            ("inner/initrd", inner.build()?),
            ("bin/guest", GUEST.into()),
            ("bin/pinned", PINNED.into()),
            ("bin/plug", PLUG.into()),
        ];
        let programs = programs.map(|(path, bytes)| (path.to_owned(), bytes));
        let disk = RamDisk::new(&busybox, Addressing::Dhcp)
            .with_network(&files.modules)
            .with_disk(&modules)
            .with_programs(&programs);
        let mut initrd = disk.build()?;
        initrd.extend(initramfs::of_folders(&debian::packages(&[
            "qemu-system-x86",
        ])?)?);
        let mut machine = Machine::builder(linux_guests::kernel::read(&files.kernel)?)
            .initrd(initrd)
            .command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests intel_iommu=on")
            .memory(MEMORY)
            .svm()
            .iommu(Capabilities::legacy())
            .ecam()
            .device(|board, ram| {
                let network = NetworkConfig {
                    // Adapters delay their work, so that not every frame causes an interrupt.
                    service_ns: 20_000,
                    planted_dma: Some(OUTSIDE),
                    ..NetworkConfig::new(ram, Box::new(UserNetwork::new()))
                };
                board.add_shared_network(network, FUNCTIONS)
            })
            .time_limit(LIMIT)
            .build()?;
        machine.run_until("/# ")?;
        let mut host = Self { machine };
        host.shell("dmesg -n 1; cd /sys/bus/pci/devices/0000:00:06.0")?;
        Ok(host)
    }

    /// Enables the adapter's virtual functions in Linux, and binds them to `vfio-pci`. Returns
    /// their addresses.
    pub(super) fn functions(&mut self) -> Result<Vec<String>> {
        self.shell("echo 0 > sriov_drivers_autoprobe")?;
        self.shell(&format!("echo {FUNCTIONS} > sriov_numvfs"))?;
        let mut places = Vec::new();
        for number in 0..FUNCTIONS {
            let place = self.shell(&format!("basename $(readlink virtfn{number})"))?;
            let place = place.trim();
            self.shell(&format!(
                "echo vfio-pci > virtfn{number}/driver_override; echo {place} > /sys/bus/pci/drivers_probe; [ -e virtfn{number}/driver ]"
            ))?;
            places.push(place.to_owned());
        }
        self.shell(BRIDGE)?;
        Ok(places)
    }

    /// Runs nested guests at the same time, each with its adapter and task, until they power off.
    /// Returns their output.
    pub(super) fn guests(&mut self, guests: &[(Adapter, Work)]) -> Result<Vec<String>> {
        let start = guests.iter().enumerate();
        let start = start.map(|(number, (adapter, work))| {
            format!("{} & ", start_guest(number, *adapter, *work))
        });
        self.shell(&format!("{}wait", start.collect::<String>()))?;
        let printed =
            (0..guests.len()).map(|number| self.shell(&format!("cat /tmp/guest{number}")));
        printed.collect()
    }

    /// Memory that the host has pinned for a nested guest, every half second while it runs.
    pub(super) fn pinned(&mut self, adapter: Adapter) -> Result<Vec<u64>> {
        let guest = start_guest(0, adapter, Work::Echo);
        let printed = self.shell(&format!("{guest} & pinned; wait"))?;
        let kilobytes = printed
            .lines()
            .filter_map(|line| line.trim().parse::<u64>().ok());
        Ok(kilobytes.map(|kilobytes| kilobytes / 4).collect())
    }

    /// The output of a command on the host; the command must succeed.
    pub(super) fn shell(&mut self, command: &str) -> Result<String> {
        let (printed, status) = self.machine.command(command)?;
        ensure!(status == 0, "{command} failed with {status}:\n{printed}");
        Ok(printed)
    }
}

fn start_guest(number: usize, adapter: Adapter, work: Work) -> String {
    let device = match adapter {
        Adapter::Function(function) => format!("-device vfio-pci,host=0000:00:06.{function}"),
        Adapter::Remapped(function) => format!(
            "-M q35,kernel-irqchip=split -device intel-iommu,caching-mode=on,intremap=on -device vfio-pci,host=0000:00:06.{function}"
        ),
        Adapter::Virtio | Adapter::Vhost => {
            let vhost = if matches!(adapter, Adapter::Vhost) {
                "on"
            } else {
                "off"
            };
            format!(
                "-netdev tap,id=tap,script=/bin/plug,downscript=no,vhost={vhost} \
                 -device virtio-net-pci,netdev=tap,romfile=,mac=52:54:00:12:35:01"
            )
        }
    };
    let work = match work {
        Work::Echo => "echo".to_owned(),
        Work::Stream { bytes, writes } => format!("stream bytes={bytes} writes={writes}"),
    };
    format!("guest {number} '{work}' {device}")
}

const MODULES: [&str; 6] = [
    "kvm-amd",
    "vfio-pci",
    "vfio_iommu_type1",
    "tun",
    "bridge",
    "vhost_net",
];
const FUNCTIONS: u8 = 2;
const MEMORY: u64 = 1536 << 20;
const LIMIT: Duration = Duration::from_secs(1_800);
/// Larger than the memory of any nested guest, and smaller than the host's.
const OUTSIDE: u64 = 0x2000_0000;

/// Adds the host's own adapter to a bridge, for nested guests without a virtual function.
const BRIDGE: &str = "ip link add br0 type bridge; ip link set eth0 master br0; ip address flush dev eth0; \
    ip link set br0 up; ip address add 10.0.2.15/24 dev br0";

/// Adds a tap device to the bridge: QEMU calls this script with the device's name.
const PLUG: &str = "#!/bin/sh\nip link set $1 master br0 up\n";

/// Runs a nested guest. The arguments are its number, its task, and QEMU's options for its adapter.
const GUEST: &str = r#"#!/bin/sh
number=$1 work=$2
shift 2
exec qemu-system-x86_64 -accel kvm -cpu host -m 128 -nodefaults -no-user-config -display none -no-reboot \
    -kernel /inner/kernel -initrd /inner/initrd -serial file:/tmp/guest$number \
    -append "console=ttyS0 quiet panic=-1 cryptomgr.notests intel_iommu=on address=10.0.2.2$number work=$work" "$@"
"#;

/// Prints the memory in kilobytes that the kernel has locked for QEMU, every half second while it
/// runs.
const PINNED: &str = r#"#!/bin/sh
while sleep 0.5; process=$(pidof qemu-system-x86_64); do
    sed -n 's/VmLck:[^0-9]*\([0-9]*\) kB/\1/p' /proc/$process/status
done
"#;

/// The script of a nested guest. Its kernel log has timestamps in microseconds.
const INNER: &str = r#"
for word in $(cat /proc/cmdline); do
    case $word in address=* | work=* | bytes=* | writes=*) export "$word" ;; esac
done
ip address add $address/24 dev eth0
case $work in
echo)
    head -c 65536 /dev/urandom > /tmp/out
    # The service has one guest at a time.
    until nc 10.0.2.2 7 < /tmp/out 2> /dev/null | head -c 65536 > /tmp/back && cmp -s /tmp/out /tmp/back; do
        sleep 0.1
    done
    echo "the same $(wc -c < /tmp/back) bytes"
    ;;
stream)
    echo stream begins > /dev/kmsg
    nc 10.0.2.2 9 -e dd if=/dev/zero bs=$bytes count=$writes 2> /dev/null && echo stream ends > /dev/kmsg
    dmesg | grep stream
    ;;
esac
"#;
