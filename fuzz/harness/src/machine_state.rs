//! Fuzzes restore with mutated snapshots, as from a forged file or a hostile peer. Each must be
//! rejected or yield a VM that can run.

mod change;
mod driver;

use std::cell::RefCell;
use std::collections::BTreeMap;

use arbitrary::{Result, Unstructured};
use machine::devices::{
    VirtioDisk, VirtioEntropy, VirtioShare, VirtioSlot, VirtioTerminal, disk_image, virtio_9p,
};
use machine::engines::CpuModel;
use machine::iommu::Capabilities;
use machine::kernel::{self, ElfEntry, Guest, Loader};
use machine::network::{AdapterKind, UserNetwork};
use machine::snapshot::SavedState;
use machine::x86_dbt::{Clock, InterruptSource, Mmio, PortIo};
use machine::{Machine, greeting};
use virtio_net::NetFeatures;

use crate::Reached;

const GOALS: &[&str] = &["forged state ran", "state refused"];

const RAM: u64 = 4 << 20;
/// VM configurations: one vCPU with virtio-net, or two with an IOMMU, an e1000 and the test
/// devices.
const KINDS: u8 = 2;

/// Restores a snapshot mutated by `data`, and resumes it.
pub fn machine_state(data: &[u8]) -> Reached {
    Reached::collect(GOALS, data, restore)
}

thread_local! {
    /// One cached VM per configuration, with its initial state: creation costs more than a hundred
    /// restores.
    static MACHINES: RefCell<BTreeMap<u8, (Machine, SavedState)>> = const { RefCell::new(BTreeMap::new()) };
}

fn restore(u: &mut Unstructured<'_>, reached: &mut Reached) -> Result<()> {
    let kind = u.int_in_range(0..=KINDS - 1)?;
    MACHINES.with_borrow_mut(|machines| {
        let (machine, good) = machines.entry(kind).or_insert_with(|| {
            let mut machine = machine(kind);
            let good = machine
                .save_state()
                .expect("a machine between two instructions");
            (machine, good)
        });
        // A valid snapshot must restore from any VM state.
        machine.restore_state(good).expect("as it was saved");
        let bytes = change::changed(u, &good.bytes())?;
        let forged = SavedState::from_bytes(&bytes);
        if forged.is_ok_and(|state| machine.restore_state(&state).is_ok()) {
            reached.add("forged state ran", true);
            exercise_vm(machine, u)?;
        } else {
            reached.add("state refused", true);
        }
        Ok(())
    })
}

/// A machine with one of each device, whose drivers have started.
fn machine(kind: u8) -> Machine {
    let several = kind != 0;
    let ram = kernel::allocate_ram(RAM).expect("memory");
    let guest = Guest {
        kernel: &polling_kernel(),
        initrd: None,
        command_line: "",
        entry: ElfEntry::Auto,
        acpi: None,
    };
    let start = Loader::new(guest).load(&ram).expect("it fits");
    let test_device = several.then(|| ram.clone());
    let mut builder = Machine::loaded(ram, start)
        .cpu(CpuModel::Max)
        .network_to(UserNetwork::new())
        .board(move |config| {
            config.test_device = test_device;
            config.disk = Some(vec![0x5a; 8 << 10]);
            let network = config.network.as_mut().expect("asked for");
            network.service_ns = 100 * u64::from(kind);
        })
        .device(|board, ram| {
            let disk = disk_image::DiskImage::from(vec![7; 64 << 10]);
            let folder = virtio_9p::Folder::open(env!("CARGO_MANIFEST_DIR"), true);
            let share = VirtioShare::new("share", folder.expect("a folder")).expect("a short tag");
            let terminal = VirtioTerminal::new(Box::new(std::io::sink()));
            board.plug(|socket| VirtioSlot::new(VirtioDisk::new(disk), ram, socket))?;
            board.plug(|socket| VirtioSlot::new(share, ram, socket))?;
            board.plug(|socket| VirtioSlot::new(VirtioEntropy::seeded([1; 32]), ram, socket))?;
            board.plug(|socket| VirtioSlot::new(terminal, ram, socket))?;
            Ok(())
        });
    builder = if several {
        let remapping = builder.iommu(Capabilities::scalable());
        remapping.processors(2).adapter(AdapterKind::E1000).svm()
    } else {
        builder.adapter(AdapterKind::Virtio(NetFeatures::ALL))
    };
    let mut machine = builder.build().expect("there is room");
    driver::start_all(machine.board_mut());
    machine.run_for(500);
    machine
}

/// Exercises the restored VM with guest, device and host operations.
fn exercise_vm(machine: &mut Machine, u: &mut Unstructured<'_>) -> Result<()> {
    for _ in 0..u.int_in_range(1..=6)? {
        let (engine, board) = machine.parts_mut();
        match u.int_in_range(0..=6)? {
            0 => {
                engine.run_for(board, 300);
            }
            1 => {
                let deadline = board.next_deadline().unwrap_or(0);
                let now = board.now();
                board.skip_idle_to(deadline.max(now.saturating_add(1_000_000)));
            }
            2 => {
                board.interrupt_pending();
                board.acknowledge();
                board.take_nmi();
                board.tsc();
            }
            3 => {
                let port = *u.choose(&PORTS)?;
                let mut data = [u.arbitrary()?, 0];
                board.port_write(port, &data[..1]);
                board.port_read(port, &mut data);
            }
            4 => driver::access(u, board)?,
            5 => {
                board.push_input(b"typed");
                board.press_power_button();
            }
            _ => {
                // Saving may fail because the VM is busy.
                let _ = SavedState::of(engine, board);
            }
        }
        while board.take_written().is_some() {}
    }
    Ok(())
}

/// Reads from a few devices for ever.
fn polling_kernel() -> kernel::KernelImage {
    let mut kernel = greeting("room for the code that comes here");
    let code = [
        0xe4, 0x40, // again: in al, 0x40
        0xe4, 0x71, // in al, 0x71
        0x66, 0xba, 0xfd, 0x03, 0xec, // mov dx, 0x3fd; in al, dx
        0x66, 0xba, 0x08, 0x06, 0xed, // mov dx, 0x608; in eax, dx
        0x48, 0x01, 0xc3, // add rbx, rax
        0xeb, 0xed, // jmp again
    ];
    kernel.bytes[120..120 + code.len()].copy_from_slice(&code);
    kernel
}

const PORTS: [u16; 24] = [
    0x20, 0x21, 0xa1, 0x40, 0x42, 0x43, 0x60, 0x61, 0x64, 0x70, 0x71, 0x92, 0x1f0, 0x1f7, 0x3f8,
    0x3f9, 0x3fa, 0x3fd, 0x511, 0x600, 0x602, 0x608, 0xcf8, 0xcfc,
];
