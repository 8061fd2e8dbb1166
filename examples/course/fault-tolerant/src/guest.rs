//! The guest: Debian with a counter that clients reach over TCP.

use anyhow::Result;
use linux_guests::initramfs::Addressing;
use linux_guests::scripted::load_cloud;
use machine::kernel;
use vm_failover::Loaded;

use crate::work::Work;

/// The configuration of a guest. Guests with the same configuration are identical.
#[derive(Clone, Copy, Debug)]
pub(crate) struct GuestConfig {
    /// Memory size in bytes.
    pub(crate) memory: u64,
    pub(crate) processors: u8,
    /// Seed of the guest's RNG.
    pub(crate) seed: u64,
    pub(crate) work: Option<Work>,
    /// Whether the guest stores each answer on a disk.
    pub(crate) has_disk: bool,
    /// Whether the request [`FATAL`] crashes the guest's kernel.
    pub(crate) has_bug: bool,
}

/// The counter's IP address.
pub(crate) const ADDRESS: [u8; 4] = [10, 0, 2, 15];
pub(crate) const PORT: u16 = 1000;

/// One process counts; each connection has a process that forwards its requests. A request is a
/// line, and the answer is the same line followed by the count.
const SCRIPT: &str = "\
@MOUNT@ip address add 10.0.2.15/24 dev eth0
mkfifo /tmp/questions
cat > /tmp/connection << 'END'
#!/bin/sh
mkfifo /tmp/$$
exec 3<> /tmp/$$ 4> /tmp/questions
while read -r question; do
    echo \"$$ $question\" >&4
    read -r answer <&3
    echo \"$answer\"
done
rm /tmp/$$
END
chmod +x /tmp/connection
@WORK@(
    count=0
    exec 3<> /tmp/questions
    while read -r who question <&3; do
@BUG@        count=$((count+1))
@KEEP@        echo \"$question $count\" > /tmp/$who
    done
) &
echo counting
exec nc -ll -p 1000 -e /tmp/connection
";

/// The file on the disk that stores each answer before its client gets it.
pub(crate) const ANSWERS: &str = "fault-tolerant.answers";
/// With `sync`, the shell's output is on the disk before the shell continues.
const MOUNT: &str = "\
mkdir /disk
mount -t ext4 -o sync /dev/vda /disk || exit
: > /disk/@ANSWERS@
";
const KEEP: &str = "        echo \"$question $count\" >> /disk/@ANSWERS@ || exit\n";

/// The request that a guest with the bug does not survive.
pub(crate) const FATAL: &str = "fatal";

impl GuestConfig {
    /// Loads a Debian machine.
    pub(crate) fn load(&self) -> Result<Loaded> {
        Work::check(self.work, self.has_disk)?;
        let (mount, keep, drivers) = match self.has_disk {
            true => (MOUNT, KEEP, &["virtio_pci", "virtio_blk", "ext4"][..]),
            false => ("", "", &[][..]),
        };
        let bug = format!("        [ \"$question\" != {FATAL} ] || echo c > /proc/sysrq-trigger\n");
        let script = SCRIPT
            .replace("@BUG@", if self.has_bug { &bug } else { "" })
            .replace("@MOUNT@", mount)
            .replace("@KEEP@", keep)
            .replace("@ANSWERS@", ANSWERS)
            .replace("@WORK@", &self.work.map_or_else(String::new, Work::script));
        let ram = kernel::allocate_ram(self.memory)?;
        let (processors, seed) = (self.processors, random(self.seed));
        let addressing = Addressing::Manual;
        let start = load_cloud(&ram, processors, &script, drivers, addressing, seed)?;
        Ok(Loaded {
            ram,
            start,
            processors,
        })
    }
}

/// Derives a seed for the guest's random numbers.
fn random(seed: u64) -> [u8; 32] {
    let mut bytes = [0; 32];
    for (part, number) in bytes.as_chunks_mut::<8>().0.iter_mut().zip(1_u64..) {
        // The guest holds no secrets, so this need not be secure.
        part.copy_from_slice(&seed.wrapping_mul(number).to_le_bytes());
    }
    bytes
}
