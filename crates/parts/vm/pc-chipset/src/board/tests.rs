use super::*;
use crate::memory::Ram;
use pc_platform::{Clock, InterruptSource, Mmio, PortIo};
use std::io;
use std::sync::{Arc, Mutex};

/// Captures console output.
#[derive(Clone, Default)]
struct Shared(Arc<Mutex<Vec<u8>>>);

impl io::Write for Shared {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.0.lock().unwrap().extend(bytes);
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

fn board(chipset: Chipset) -> (Board, Shared) {
    let output = Shared::default();
    let board = Board::new(BoardConfig {
        chipset,
        processors: 1,
        ram: 128 << 20,
        unix_seconds: 1_000_000_000,
        ns_per_instruction: 10,
        firmware_files: Vec::new(),
        console: Box::new(output.clone()),
        x2apic: true,
        iommu: None,
    });
    (board, output)
}

fn write_port(board: &mut Board, port: u16, value: u8) {
    board.port_write(port, &[value]);
}

fn inb(board: &mut Board, port: u16) -> u8 {
    let mut data = [0];
    board.port_read(port, &mut data);
    data[0]
}

fn init_pic(board: &mut Board) {
    for (port, value) in [(0x20, 0x11), (0x21, 0x30), (0x21, 4), (0x21, 1)] {
        write_port(board, port, value);
    }
    for (port, value) in [(0xa0, 0x11), (0xa1, 0x38), (0xa1, 2), (0xa1, 1)] {
        write_port(board, port, value);
    }
}

/// Channel 0 at 100 Hz, as Linux programs it.
fn init_pit(board: &mut Board) {
    for (port, value) in [(0x43, 0x34), (0x40, 0x9c), (0x40, 0x2e)] {
        write_port(board, port, value);
    }
}

fn lapic_write(board: &mut Board, offset: u64, value: u32) {
    board.mmio_write(0xfee0_0000 + offset, &value.to_le_bytes());
}

fn ioapic_route(board: &mut Board, pin: u8, entry: u32) {
    for (select, value) in [(0x11 + 2 * pin, 0), (0x10 + 2 * pin, entry)] {
        board.mmio_write(0xfec0_0000, &u32::from(select).to_le_bytes());
        board.mmio_write(0xfec0_0010, &value.to_le_bytes());
    }
}

#[test]
fn pit_interrupts_at_deadline_in_both_chipsets() {
    for chipset in [Chipset::Legacy, Chipset::Acpi] {
        let (mut board, _) = board(chipset);
        init_pic(&mut board);
        init_pit(&mut board);
        let mut ticks = 0;
        let mut retired = 0;
        while board.now() < 1_000_000_000 {
            retired = board.deadline();
            board.set_retired(retired);
            if board.interrupt_pending() {
                assert_eq!(board.acknowledge(), Some(0x30));
                write_port(&mut board, 0x20, 0x20);
                ticks += 1;
            }
        }
        // Expect 100 ticks. Programming the timer causes one edge, and the last of the next 100
        // arrives 16 microseconds too late to be counted.
        assert_eq!(ticks, 100, "{chipset:?}");
        assert!(retired > 99_000_000);
    }
}

#[test]
fn idle_time_is_skipped_to_the_next_interrupt() {
    let (mut board, _) = board(Chipset::Legacy);
    assert!(!board.skip_idle(), "nothing is programmed");
    init_pic(&mut board);
    init_pit(&mut board);
    while board.interrupt_pending() {
        board.acknowledge();
        write_port(&mut board, 0x20, 0x20);
    }
    assert!(board.skip_idle());
    assert!(board.interrupt_pending());
    assert_eq!(board.now() / 1_000_000, 10);
}

#[test]
fn the_ioapic_routes_the_timer_through_pin_2() {
    let (mut board, _) = board(Chipset::Acpi);
    write_port(&mut board, 0x21, 0xff);
    write_port(&mut board, 0xa1, 0xff);
    ioapic_route(&mut board, 2, 0x30);
    init_pit(&mut board);
    assert!(board.skip_idle());
    assert_eq!(board.acknowledge(), Some(0x30));
    lapic_write(&mut board, 0xb0, 0);
    assert!(board.skip_idle());
    assert_eq!(board.acknowledge(), Some(0x30));
}

#[test]
fn the_local_apic_timer_wakes_an_idle_processor() {
    let (mut board, _) = board(Chipset::Acpi);
    lapic_write(&mut board, 0x3e0, 0b1011);
    lapic_write(&mut board, 0x320, 0xec);
    lapic_write(&mut board, 0x380, 12_345);
    assert!(board.skip_idle());
    assert_eq!((board.now(), board.acknowledge()), (12_345, Some(0xec)));
    // TSC deadline, through MSRs.
    lapic_write(&mut board, 0xb0, 0);
    lapic_write(&mut board, 0x320, 0x4_00ec);
    assert!(board.msr_write(0x6e0, 50_000));
    assert!(board.skip_idle());
    assert_eq!((board.tsc(), board.acknowledge()), (50_000, Some(0xec)));
}

#[test]
fn legacy_chipset_has_no_apic() {
    let (mut board, _) = board(Chipset::Legacy);
    assert_eq!(board.msr_read(0x1b), None);
    let mut data = [0; 4];
    board.mmio_read(0xfee0_0030, &mut data);
    assert_eq!(data, [0xff; 4]);
    assert_eq!(inb(&mut board, 0x608), 0xff);
}

#[test]
fn serial_port_prints_output_and_raises_interrupt() {
    let (mut board, output) = board(Chipset::Acpi);
    init_pic(&mut board);
    "hello"
        .bytes()
        .for_each(|byte| write_port(&mut board, 0x3f8, byte));
    assert_eq!(*output.0.lock().unwrap(), b"hello");
    write_port(&mut board, 0x3f9, 1);
    board.push_input(b"a");
    assert_eq!(board.acknowledge(), Some(0x34));
    assert_eq!(inb(&mut board, 0x3f8), b'a');
}

#[test]
fn acpi_power_off_requires_s5_sleep_type() {
    let (mut board, _) = board(Chipset::Acpi);
    board.port_write(0x604, &0x3400u16.to_le_bytes());
    assert_eq!(board.outcome(), Some(Outcome::PowerOff));
    assert_eq!(board.deadline(), 0, "the processor returns at once");
}

#[test]
fn all_reset_ports_reset_vm() {
    for (port, value) in [(0x64, 0xfe), (0x92, 0x01), (0xcf9, 0x06)] {
        let (mut board, _) = board(Chipset::Acpi);
        write_port(&mut board, port, value);
        assert_eq!(board.outcome(), Some(Outcome::Reset), "{port:#x}");
    }
}

#[test]
fn the_power_button_raises_the_sci() {
    let (mut board, _) = board(Chipset::Acpi);
    init_pic(&mut board);
    board.port_write(0x602, &0x0100u16.to_le_bytes());
    board.press_power_button();
    assert_eq!(board.acknowledge(), Some(0x39));
    // The SCI is level-triggered, so it fires again after each EOI until the status bit is cleared.
    write_port(&mut board, 0xa0, 0x20);
    write_port(&mut board, 0x20, 0x20);
    assert!(board.interrupt_pending());
    board.port_write(0x600, &0x0100u16.to_le_bytes());
    assert!(!board.interrupt_pending());
}

#[test]
fn debug_port_writes_are_reported() {
    let (mut board, _) = board(Chipset::Legacy);
    board.set_retired(7);
    write_port(&mut board, 0x3f0, 123);
    write_port(&mut board, 0x402, b'!');
    write_port(&mut board, 0xf4, 3);
    assert_eq!(board.booted_at(), Some(70));
    assert_eq!(board.take_debug_output(), b"!");
    assert_eq!(board.outcome(), Some(Outcome::DebugExit(3)));
}

#[test]
fn exits_are_counted_by_device() {
    let (mut board, _) = board(Chipset::Legacy);
    inb(&mut board, 0x71);
    write_port(&mut board, 0x70, 0);
    inb(&mut board, 0x2f9);
    let exits: Vec<_> = board.exits().collect();
    assert_eq!(
        exits,
        [
            (
                DeviceKind::Mc146818,
                Exits {
                    reads: 1,
                    writes: 1
                }
            ),
            (
                DeviceKind::UnassignedPort,
                Exits {
                    reads: 1,
                    writes: 0
                }
            )
        ]
    );
    for (index, device) in DeviceKind::ALL.into_iter().enumerate() {
        assert_eq!(device as usize, index);
    }
}

#[test]
fn clock_jump_takes_bounded_work() {
    let (mut board, _) = board(Chipset::Legacy);
    init_pic(&mut board);
    // Use the shortest period, then skip an hour.
    for (port, value) in [(0x43, 0x34), (0x40, 2), (0x40, 0)] {
        write_port(&mut board, port, value);
    }
    board.skip_idle_to(3_600_000_000_000);
    assert!(board.next_deadline().unwrap() > 3_600_000_000_000);
}

#[test]
fn host_bridge_coexists_with_reset_register() {
    let (mut board, _) = board(Chipset::Acpi);
    board.port_write(0xcf8, &0x8000_0000u32.to_le_bytes());
    let mut id = [0; 4];
    board.port_read(0xcfc, &mut id);
    assert_eq!(u32::from_le_bytes(id), 0x1237_8086);
    assert_eq!(board.outcome(), None);
    board.port_write(0xcf9, &[6]);
    assert_eq!(board.outcome(), Some(Outcome::Reset));
}

/// A board with an IOMMU and the `edu` device, and its RAM.
fn board_with_iommu() -> (Board, Ram) {
    let ram = guest_boot::kernel::allocate_ram(1 << 20).unwrap();
    let mut board = Board::new(BoardConfig {
        chipset: Chipset::Acpi,
        processors: 1,
        ram: 1 << 20,
        unix_seconds: 0,
        ns_per_instruction: 10,
        firmware_files: Vec::new(),
        console: Box::new(io::sink()),
        x2apic: true,
        iommu: Some(IommuConfig {
            capabilities: vtd::Capabilities::legacy(),
            ram: ram.clone(),
        }),
    });
    board.add_test_devices(&ram);
    (board, ram)
}

fn iommu_write(board: &mut Board, register: u64, value: u32) {
    board.mmio_write(crate::layout::IOMMU + register, &value.to_le_bytes());
}

fn iommu_read(board: &mut Board, register: u64) -> u32 {
    let mut data = [0; 4];
    board.mmio_read(crate::layout::IOMMU + register, &mut data);
    u32::from_le_bytes(data)
}

/// Makes the `edu` device write eight zero bytes to `address`.
fn edu_dma(board: &mut Board, address: u64) {
    let edu = u64::from(crate::layout::EDU_MEMORY);
    for (register, value) in [(0x80, 0x4_0000), (0x88, address), (0x90, 8), (0x98, 3)] {
        board.mmio_write(edu + register, &value.to_le_bytes());
    }
}

#[test]
fn iommu_blocks_dma_and_raises_fault() {
    use vm_memory::{Bytes, GuestAddress};
    use vtd::registers::{FEADDR, FECTL, FEDATA, FRCD, GCMD, RTADDR, SRTP, TE};

    let (mut board, ram) = board_with_iommu();
    let words = || [0x5000, 0x6000].map(|at| ram.read_obj::<u64>(GuestAddress(at)).unwrap());
    for at in [0x5000, 0x6000] {
        ram.write_obj(u64::MAX, GuestAddress(at)).unwrap();
    }
    lapic_write(&mut board, 0xf0, 0x1ff);
    // Enable memory decoding and bus mastering on 00:04.0.
    board.port_write(0xcf8, &0x8000_2004_u32.to_le_bytes());
    board.port_write(0xcfc, &6_u16.to_le_bytes());
    edu_dma(&mut board, 0x5000);
    assert_eq!(words(), [0, u64::MAX], "as it is, until it is enabled");
    assert_eq!(board.take_written(), Some((0x5000, 8)));

    for (register, value) in [(FEDATA, 0x61), (FEADDR, 0xfee0_0000), (FECTL, 0)] {
        iommu_write(&mut board, register, value);
    }
    iommu_write(&mut board, RTADDR, 0x1_0000);
    iommu_write(&mut board, GCMD, SRTP);
    iommu_write(&mut board, GCMD, TE);
    edu_dma(&mut board, 0x6000);
    assert_eq!(words(), [0, u64::MAX]);
    assert_eq!(board.take_written(), None);
    assert_eq!(board.acknowledge(), Some(0x61));
    assert_eq!(iommu_read(&mut board, FRCD + 8), 0x20, "who");
    assert_eq!(iommu_read(&mut board, FRCD + 12), 1 << 31 | 1, "why");
}

#[test]
fn ioapic_interrupts_are_remapped() {
    use vm_memory::{Bytes, GuestAddress};
    use vtd::registers::{GCMD, IRE, IRTA, SIRTP};

    let (mut board, ram) = board_with_iommu();
    lapic_write(&mut board, 0xf0, 0x1ff);
    write_port(&mut board, 0x21, 0xff);
    write_port(&mut board, 0xa1, 0xff);
    init_pit(&mut board);
    // Entry 1: vector 0x52, for the I/O APIC's source id alone.
    let entry = [0x52_0001, 1 << 18 | u64::from(crate::layout::IOAPIC_SOURCE)];
    for (at, word) in (0x2_0010..).step_by(8).zip(entry) {
        ram.write_obj::<u64>(word, GuestAddress(at)).unwrap();
    }
    iommu_write(&mut board, IRTA, 0x2_0007);
    iommu_write(&mut board, GCMD, SIRTP);
    iommu_write(&mut board, GCMD, IRE);
    // The compatibility format is blocked. The remappable format uses the table entry's vector.
    ioapic_route(&mut board, 2, 0x30);
    assert!(board.skip_idle());
    assert_eq!(board.acknowledge(), None);
    board.mmio_write(0xfec0_0000, &0x15_u32.to_le_bytes());
    board.mmio_write(0xfec0_0010, &(1_u32 << 17 | 1 << 16).to_le_bytes());
    assert!(board.skip_idle());
    assert_eq!(board.acknowledge(), Some(0x52));
}

#[test]
fn port_access_advances_clock() {
    let (mut board, _) = board(Chipset::Acpi);
    inb(&mut board, 0x80);
    write_port(&mut board, 0x80, 0);
    assert_eq!(board.now(), 2_000);
    board.set_port_time(0);
    inb(&mut board, 0x80);
    assert_eq!(board.now(), 2_000);
}

/// Claims the given ports and optionally a PCI function.
struct Listener(Vec<(u16, u16)>, bool);

impl SlotDevice for Listener {
    fn name(&self) -> &'static str {
        "listener"
    }

    fn claims(&mut self) -> Claims {
        let claims = if self.1 {
            Claims::function(pci_config::ConfigSpace::new(pci_config::Header::default()))
        } else {
            Claims::default()
        };
        claims.and_ports(&self.0)
    }

    fn read(&mut self, _: Place, data: &mut [u8], _: &mut Context<'_>) {
        data.fill(0x5a);
    }

    fn write(&mut self, _: Place, _: &[u8], _: &mut Context<'_>) {}

    fn finish(&mut self) -> io::Result<()> {
        Err(io::ErrorKind::StorageFull.into())
    }
}

#[test]
fn failed_add_releases_resources() {
    let (mut board, _) = board(Chipset::Acpi);
    let functions = board.pci.bus.all.iter().count();
    for is_function in [false, true] {
        // The first case overlaps the CMOS clock's ports, and the second claims a range twice.
        for last in [(0x70, 1), (0x2e8, 2)] {
            let refused = board.plug(|_| Listener(vec![(0x2e8, 8), last], is_function));
            assert!(
                matches!(refused, Err(PlugError::Ports { .. })),
                "{refused:?}"
            );
            assert_eq!(inb(&mut board, 0x2e8), 0xff, "nobody listens");
            assert_eq!(board.pci.bus.all.iter().count(), functions);
        }
    }
    board.plug(|_| Listener(vec![(0x2e8, 8)], true)).unwrap();
    assert_eq!(inb(&mut board, 0x2e8), 0x5a);
}

#[test]
fn invalid_config_is_rejected() {
    let refused = |change: &dyn Fn(&mut BoardConfig)| {
        let mut config = BoardConfig::new(1 << 20, Box::new(io::sink()));
        change(&mut config);
        Board::try_new(config).map(|_| ()).unwrap_err().to_string()
    };
    let text = refused(&|config| config.firmware_files = vec![("n".repeat(56), Vec::new())]);
    assert!(text.contains("longer than 55 bytes"), "{text}");
    assert!(refused(&|config| config.ns_per_instruction = 0).contains("1 ns"));
    let text = refused(&|config| (config.chipset, config.processors) = (Chipset::Legacy, 2));
    assert_eq!(text, "several processors: only a board with ACPI has that");
}

#[test]
fn host_errors_are_reported_per_device() {
    let (mut board, _) = board(Chipset::Acpi);
    for port in [0x2e8, 0x3e8] {
        board.plug(|_| Listener(vec![(port, 8)], false)).unwrap();
    }
    assert!(board.take_failures().is_empty());
    let texts = board
        .finish()
        .iter()
        .map(ToString::to_string)
        .collect::<Vec<_>>();
    assert_eq!(
        texts,
        [
            "listener 1: no storage space",
            "listener 2: no storage space"
        ]
    );
}

#[test]
fn new_generation_id_raises_sci() {
    use crate::GenerationId;
    use crate::layout::GENERATION_ID;
    use vm_memory::{Bytes, GuestAddress};

    let ram = guest_boot::kernel::allocate_ram(2 << 20).unwrap();
    let (mut board, _) = board(Chipset::Acpi);
    init_pic(&mut board);
    board
        .plug(|socket| GenerationId::new([1; 16], &ram, socket))
        .unwrap();
    // The guest's driver enables the event.
    board.port_write(0x622, &(1_u16 << 5).to_le_bytes());
    assert!(!board.interrupt_pending());
    board.with_device(|generation: &mut GenerationId| generation.renew([2; 16]));
    assert_eq!(board.acknowledge(), Some(0x39));
    assert_eq!(
        ram.read_obj::<u64>(GuestAddress(GENERATION_ID)).unwrap(),
        0x0202_0202_0202_0202
    );
    let mut status = [0; 4];
    board.port_read(0x620, &mut status);
    assert_eq!(status, [1 << 5, 0, 1 << 5, 0]);
    board.port_write(0x620, &[1 << 5]);
    assert_eq!(board.lines(), 0);
}
