//! Snapshots of a booting Debian, taken at random instructions, must continue exactly like the
//! original.

use linux_guests::initramfs::{Addressing, RamDisk};
use linux_guests::{Flavour, Net, debian};
use machine::devices::disk_image::DiskImage;
use machine::devices::{VirtioDisk, VirtioEntropy, VirtioSlot};
use machine::kernel::KernelImage;
use machine::{Machine, MachineBuilder};
use test_support::require;

/// Snapshots per run. `SAVED_POINTS` overrides it for longer tests.
const POINTS: u64 = 3;
/// The number of instructions that the original and the restored VM each run before they are
/// compared.
const TOGETHER: u64 = 10_000_000;

/// Debian's kernel with an initramfs that runs a script or a shell, if the packages are available.
struct Guest {
    kernel: KernelImage,
    initrd: Vec<u8>,
}

impl Guest {
    fn new(net: Net, script: Option<&str>) -> Option<Self> {
        let flavour = match net {
            Net::E1000 => Flavour::Full,
            _ => Flavour::Cloud,
        };
        let files = require!("debian-packages", debian::obtain(flavour, Some(net)));
        let busybox = std::fs::read(&files.busybox).unwrap();
        let disk = files.modules(&["virtio_pci", "virtio_blk"]).unwrap();
        let initrd = RamDisk::new(&busybox, Addressing::Dhcp)
            .with_disk(&disk)
            .with_commands(script)
            .with_network(&files.modules)
            .build()
            .unwrap();
        let kernel = KernelImage::read(&files.kernel).unwrap();
        let kernel = kernel.unpacked().unwrap().unwrap_or(kernel);
        Some(Self { kernel, initrd })
    }

    fn builder(&self) -> MachineBuilder {
        Machine::builder(self.kernel.clone())
            .initrd(self.initrd.clone())
            .command_line("console=ttyS0 quiet panic=-1 cryptomgr.notests")
            .network()
    }
}

/// Takes snapshots at random points, and compares each restored VM with the original.
fn compare(build: impl Fn() -> Machine, seed: u64) {
    let points = std::env::var("SAVED_POINTS").map_or(POINTS, |text| text.parse().unwrap());
    let mut machine = build();
    let mut random = seed;
    for _ in 0..points {
        seeded_rng::xorshift64(&mut random);
        if machine.run_for(random % 200_000_000).is_some() {
            machine = build();
            continue;
        }
        let saved = machine.save().unwrap();
        let mut twin = build();
        twin.restore(&saved).unwrap();
        let at = machine.cost().instructions;
        assert_eq!(twin.save().unwrap().difference(&saved), None, "at {at}");
        for step in [1, 100, 10_000, TOGETHER] {
            assert_eq!(machine.run_for(step), twin.run_for(step));
            let difference = machine.save().unwrap().difference(&twin.save().unwrap());
            assert_eq!(difference, None, "saved at {at}, {step} instructions later");
        }
    }
}

const SCRIPT: &str = "\
dd if=/dev/urandom of=/tmp/x bs=4096 count=500; md5sum /tmp/x
ping -c 2 10.0.2.2; nc 10.0.2.2 7 < /etc/rc & sleep 0.1
dd if=/dev/vda bs=64k count=32 | md5sum; dd if=/tmp/x of=/dev/vda bs=4096; sync";

#[test]
#[ignore = "system test"]
fn save_and_restore_do_not_change_execution_with_virtio_devices() {
    let Some(guest) = Guest::new(Net::Virtio, Some(SCRIPT)) else {
        return;
    };
    compare(
        || {
            let builder = guest.builder().device(|board, ram| {
                let disk = DiskImage::from(vec![7; 4 << 20]);
                board.plug(|socket| VirtioSlot::new(VirtioDisk::new(disk), ram, socket))?;
                board.plug(|socket| VirtioSlot::new(VirtioEntropy::seeded([1; 32]), ram, socket))
            });
            builder.build().unwrap()
        },
        0x9e37_79b9_7f4a_7c15,
    );
}

#[test]
#[ignore = "long test"]
fn long_save_and_restore_do_not_change_execution_with_four_vcpus_and_an_e1000() {
    let Some(guest) = Guest::new(Net::E1000, Some(SCRIPT)) else {
        return;
    };
    let build = || {
        let builder = guest.builder().processors(4);
        let machine = builder
            .adapter(machine::network::AdapterKind::E1000)
            .build();
        machine.unwrap()
    };
    compare(build, 0x2545_f491_4f6c_dd1d);
}

#[test]
#[ignore = "system test"]
fn shell_returns_output_and_exit_code() {
    let Some(guest) = Guest::new(Net::Virtio, None) else {
        return;
    };
    let mut machine = guest.builder().build().unwrap();
    machine.run_until(":/# ").unwrap();
    let mut ask = |command: &str| machine.command(command).unwrap();
    assert_eq!(
        ask("echo 'it is' here; echo again"),
        ("it is here\nagain\n".to_owned(), 0)
    );
    assert_eq!(ask("printf x; (exit 7)"), ("x".to_owned(), 7));
    assert_eq!(ask("true # end-1-0"), (String::new(), 0));
}
