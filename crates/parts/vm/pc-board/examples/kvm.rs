//! A VMM in one file. KVM provides the vCPU, memory, irqchip and PIT; the board provides all other
//! devices.
//!
//! `cargo run --release -p pc-board --example kvm -- [KERNEL [INITRD [COMMAND LINE]]]` boots Linux
//! with a network, or a guest that says hello.

use std::error::Error;
use std::ffi::{c_int, c_void};
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};
use std::{env, fs, io, thread};

use kvm_bindings::{
    KVM_IRQ_ROUTING_IRQCHIP, KVM_IRQCHIP_IOAPIC, KVM_IRQCHIP_PIC_MASTER, KVM_IRQCHIP_PIC_SLAVE,
    KVM_MAX_CPUID_ENTRIES, KVM_PIT_SPEAKER_DUMMY, KvmIrqRouting, kvm_irq_routing_entry,
    kvm_irq_routing_entry__bindgen_ty_1, kvm_irq_routing_irqchip, kvm_msi, kvm_pit_config,
    kvm_userspace_memory_region,
};
use kvm_ioctls::{Kvm, VcpuExit, VcpuFd, VmFd};
use libc::{EINTR, siginfo_t};
use pc_board::guest_boot::kernel::{ElfEntry, Guest, KernelImage, Loader, Ram, allocate_ram};
use pc_board::guest_boot::{PciRoot, greeting};
use pc_board::{
    Board, BoardConfig, Console, Mmio, NetworkConfig, Outcome, PortIo, UserNetwork, describe,
};
use vm_memory::{GuestMemoryBackend, GuestMemoryRegion, MemoryRegionAddress};
use vmm_sys_util::signal::{Killable, SIGRTMIN, register_signal_handler};

fn main() -> Result<ExitCode, Box<dyn Error>> {
    let mut arguments = env::args().skip(1);
    let kernel = match arguments.next() {
        Some(path) => KernelImage::read(Path::new(&path))?,
        None => greeting("hello from the board\n"),
    };
    let initrd = arguments.next().map(fs::read).transpose()?;
    let command_line = arguments.next().unwrap_or_else(|| "console=ttyS0".into());

    let guest = thread::spawn(move || {
        let outcome = boot(
            &kernel,
            initrd.as_deref(),
            &command_line,
            Box::new(io::stdout()),
        );
        outcome.map_err(|error| error.to_string())
    });
    // Interrupt `KVM_RUN` periodically so that devices such as the NIC can make progress.
    register_signal_handler(SIGRTMIN(), wake_up)?;
    while !guest.is_finished() {
        thread::sleep(TICK);
        guest.kill(SIGRTMIN())?;
    }
    match guest.join().expect("the guest's thread does not panic")? {
        Outcome::PowerOff | Outcome::Reset | Outcome::DebugExit(0) => Ok(ExitCode::SUCCESS),
        outcome => Err(format!("the guest ended with {outcome:?}").into()),
    }
}

extern "C" fn wake_up(_: c_int, _: *mut siginfo_t, _: *mut c_void) {}

fn boot(
    kernel: &KernelImage,
    initrd: Option<&[u8]>,
    command_line: &str,
    console: Console,
) -> Result<Outcome, Box<dyn Error>> {
    let ram = allocate_ram(RAM)?;
    let tables = describe(1, PciRoot::Shown, None).bytes();
    let start = Loader::new(Guest {
        kernel,
        initrd,
        command_line,
        entry: ElfEntry::Auto,
        acpi: Some(&tables),
    })
    .load(&ram)?;
    let mut board = Board::new(BoardConfig::new(RAM, console));
    board.add_network(NetworkConfig::new(&ram, Box::new(UserNetwork::new())))?;

    let kvm = Kvm::new()?;
    let vm = kvm.create_vm()?;
    vm.set_tss_address(TSS)?;
    vm.create_irq_chip()?;
    vm.create_pit2(kvm_pit_config {
        flags: KVM_PIT_SPEAKER_DUMMY,
        ..kvm_pit_config::default()
    })?;
    vm.set_gsi_routing(&gsi_routing()?)?;
    register_guest_memory(&vm, &ram)?;
    let mut vcpu = vm.create_vcpu(0)?;
    vcpu.set_cpuid2(&kvm.get_supported_cpuid(KVM_MAX_CPUID_ENTRIES)?)?;
    kvm_host::vcpu::set_start_state(&vcpu, &start)?;
    run(&vm, &mut vcpu, &mut board)
}

/// Runs the guest until it stops the VM.
fn run(vm: &VmFd, vcpu: &mut VcpuFd, board: &mut Board) -> Result<Outcome, Box<dyn Error>> {
    board.use_host_controllers();
    let started = Instant::now();
    loop {
        board.skip_idle_to(u64::try_from(started.elapsed().as_nanos())?);
        for (line, level) in board.take_line_changes() {
            vm.set_irq_line(line, level)?;
        }
        for message in board.take_messages() {
            let (low, high) = (message.address & 0xffff_ffff, message.address >> 32);
            vm.signal_msi(kvm_msi {
                address_lo: u32::try_from(low)?,
                address_hi: u32::try_from(high)?,
                data: message.data,
                ..kvm_msi::default()
            })?;
        }
        if let Some(outcome) = board.outcome() {
            return Ok(outcome);
        }
        let (exit, width) = match kvm_host::vcpu::run(vcpu) {
            Err(error) if error.errno() == EINTR => continue,
            exit => exit?,
        };
        match exit {
            VcpuExit::IoIn(port, data) => {
                let accesses = data.chunks_mut(width);
                accesses.for_each(|access| board.port_read(port, access));
            }
            VcpuExit::IoOut(port, data) => {
                let accesses = data.chunks(width);
                accesses.for_each(|access| board.port_write(port, access));
            }
            VcpuExit::MmioRead(address, data) => board.mmio_read(address, data),
            VcpuExit::MmioWrite(address, data) => board.mmio_write(address, data),
            VcpuExit::Shutdown => return Ok(Outcome::Reset),
            exit => return Err(format!("KVM stopped with {exit:?}").into()),
        }
    }
}

/// Maps guest memory into the VM. `ram` must outlive `vm`.
#[expect(unsafe_code, reason = "KVM takes host addresses")]
fn register_guest_memory(vm: &VmFd, ram: &Ram) -> Result<(), Box<dyn Error>> {
    for (slot, region) in (0..).zip(ram.iter()) {
        let region = kvm_userspace_memory_region {
            slot,
            guest_phys_addr: region.start_addr().0,
            memory_size: region.len(),
            userspace_addr: region.get_host_address(MemoryRegionAddress(0))?.addr() as u64,
            flags: 0,
        };
        // SAFETY: the addresses are those of a mapping that `boot` keeps longer than `vm`.
        unsafe { vm.set_user_memory_region(region) }?;
    }
    Ok(())
}

/// KVM's default GSI routing, except that the PIT uses I/O APIC pin 2, as the ACPI tables state.
fn gsi_routing() -> Result<KvmIrqRouting, Box<dyn Error>> {
    let wire = |line, irqchip, pin| kvm_irq_routing_entry {
        gsi: line,
        type_: KVM_IRQ_ROUTING_IRQCHIP,
        u: kvm_irq_routing_entry__bindgen_ty_1 {
            irqchip: kvm_irq_routing_irqchip { irqchip, pin },
        },
        ..kvm_irq_routing_entry::default()
    };
    // IRQ 2 is the PIC cascade.
    let lines = || (0..24).filter(|&line| line != 2);
    let old = lines()
        .take_while(|&line| line < 16)
        .map(|line| match line {
            0..8 => wire(line, KVM_IRQCHIP_PIC_MASTER, line),
            _ => wire(line, KVM_IRQCHIP_PIC_SLAVE, line - 8),
        });
    let new = lines().map(|line| wire(line, KVM_IRQCHIP_IOAPIC, if line == 0 { 2 } else { line }));
    let wires: Vec<_> = old.chain(new).collect();
    KvmIrqRouting::from_entries(&wires).map_err(|error| format!("{error:?}").into())
}

const RAM: u64 = 256 << 20;
const TICK: Duration = Duration::from_millis(4);
/// The three TSS pages that KVM needs on Intel CPUs, at an address unused by RAM and devices.
const TSS: usize = 0xfeff_d000;

#[cfg(test)]
mod tests {
    use std::io::Write;
    use std::sync::{Arc, Mutex};

    use soft_kvm as _;

    use super::*;

    #[derive(Clone, Default)]
    struct Screen(Arc<Mutex<Vec<u8>>>);

    impl Write for Screen {
        fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
            self.0.lock().unwrap().extend(bytes);
            Ok(bytes.len())
        }

        fn flush(&mut self) -> io::Result<()> {
            Ok(())
        }
    }

    #[test]
    fn guest_prints_and_exits() {
        let screen = Screen::default();
        let outcome = boot(&greeting("hello, KVM"), None, "", Box::new(screen.clone()));
        assert_eq!(outcome.unwrap(), Outcome::DebugExit(0));
        assert_eq!(*screen.0.lock().unwrap(), b"hello, KVM");
    }
}
