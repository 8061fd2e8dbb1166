//! Source compatibility tests, written against the crate name and public API of releases df08319
//! and f8814f3. They compile unchanged with those releases, so a failure here means that a change
//! breaks downstream code. Fix the crate, not this file.

use std::collections::VecDeque;
use std::io::{self, Write};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use machine::kernel::{self, KernelImage};
use machine::{
    AdapterKind, AssignError, AssignedConfig, AssignedDevice, Board, BoardConfig, CONFIGURATION,
    Capabilities, Chipset, CpuModel, DbtEngine, Device, DeviceMemory, DmaRange, Engine,
    EngineChoice, IommuConfig, NetworkConfig, NoMemory, Outcome, Signalling, Stop, UserNetwork,
    Wire, layout,
};

/// Builds a firmware image that prints "hello" on the serial port and writes 3 to the debug-exit
/// port.
fn firmware() -> KernelImage {
    let mut code = vec![0xba, 0xf8, 0x03]; // mov dx, 0x3f8
    for byte in *b"hello" {
        code.extend([0xb0, byte, 0xee]); // mov al, byte; out dx, al
    }
    code.extend([0xb0, 3, 0xe6, 0xf4, 0xf4]); // mov al, 3; out 0xf4, al; hlt
    let mut rom = vec![0; 64 << 10];
    rom[0xff00..0xff00 + code.len()].copy_from_slice(&code);
    rom[0xfff0..0xfff3].copy_from_slice(&[0xe9, 0x0d, 0xff]); // jmp 0xff00
    KernelImage {
        name: "hello".into(),
        bytes: rom,
    }
}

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

/// A network backend that forwards frames to user networking and counts them.
struct Tapped(UserNetwork, u64);

impl Wire for Tapped {
    fn send(&mut self, frame: &[u8], now: u64) {
        self.1 += 1;
        self.0.send(frame, now);
    }

    fn advance(&mut self, now: u64, frames: &mut VecDeque<Vec<u8>>) {
        self.0.advance(now, frames);
    }

    fn next_deadline(&self) -> Option<u64> {
        self.0.next_deadline()
    }
}

/// An assigned PCI function that behaves as if it had been unplugged.
struct Unplugged;

impl AssignedDevice for Unplugged {
    fn window(&self, _: usize) -> u64 {
        0
    }

    fn read(
        &mut self,
        region: usize,
        _: u64,
        data: &mut [u8],
        _: &dyn DeviceMemory,
    ) -> io::Result<()> {
        assert_eq!(region, CONFIGURATION);
        data.fill(0xff);
        Ok(())
    }

    fn write(&mut self, _: usize, _: u64, _: &[u8], _: &dyn DeviceMemory) -> io::Result<()> {
        Ok(())
    }

    fn set_signalling(&mut self, _: Signalling) -> io::Result<()> {
        Ok(())
    }

    fn unmask_pin(&mut self) -> io::Result<()> {
        Ok(())
    }

    fn poll(&mut self, _: &mut Vec<u16>, _: &dyn DeviceMemory) -> io::Result<()> {
        Ok(())
    }

    fn maps_memory(&self) -> bool {
        false
    }

    fn map(&mut self, _: &DmaRange) -> io::Result<()> {
        Ok(())
    }

    fn unmap(&mut self, _: &DmaRange) -> io::Result<()> {
        Ok(())
    }
}

#[test]
fn firmware_boots_through_the_api_of_release_df08319() {
    const RAM: u64 = 16 << 20;
    let screen = Screen::default();
    let (ram, start) = kernel::load_firmware(RAM, &firmware()).unwrap();
    let network = NetworkConfig {
        adapter: AdapterKind::E1000,
        mac: [2, 0, 0, 0, 0, 1],
        ram: ram.clone(),
        wire: Box::new(Tapped(UserNetwork::new(), 0)),
        service_ns: 0,
        messages: true,
        planted_dma: None,
    };
    let mut board = Board::new(BoardConfig {
        chipset: Chipset::M1,
        processors: 1,
        ram: RAM,
        unix_seconds: 1_000_000_000,
        ns_per_instruction: 2,
        test_device: None,
        disk: Some(vec![0; 512]),
        firmware_files: vec![("opt/name".into(), b"value".to_vec())],
        console: Box::new(screen.clone()),
        network: Some(network),
        x2apic: true,
        iommu: Some(IommuConfig {
            capabilities: Capabilities::legacy(),
            ram: ram.clone(),
        }),
    });
    let absent = board.assign(AssignedConfig {
        device: Box::new(Unplugged),
        ram: ram.clone(),
    });
    assert!(matches!(absent, Err(AssignError::Absent)));
    assert!(!NoMemory.read(0, &mut [0]));

    assert!(!EngineChoice::Dbt.decide().kvm);
    let mut cpu = DbtEngine::new(&ram, &start, Chipset::M1, CpuModel::Default).unwrap();
    cpu.make_repeatable();
    let mut engine = Engine::Dbt(Box::new(cpu));
    let stop = engine.run(&mut board, Duration::from_secs(60)).unwrap();

    assert_eq!(stop, Stop::Outcome(Outcome::DebugExit(3)));
    assert_eq!(*screen.0.lock().unwrap(), b"hello");
    assert_eq!(layout::COM1, 0x3f8);
    let exits: Vec<_> = board.exits().collect();
    let of = |device: Device| exits.iter().find(|(found, _)| *found == device).unwrap().1;
    assert_eq!((of(Device::Com1).reads, of(Device::Com1).writes), (0, 5));
    assert_eq!(of(Device::DebugExit).writes, 1);
    assert_eq!(Device::Com1.name(), "COM1");
    let Engine::Dbt(cpu) = engine else {
        panic!("another engine")
    };
    assert_eq!(cpu.cost().instructions, 14);
}

#[test]
#[expect(deprecated, reason = "the program does not know that")]
fn ata_disk_api_of_release_f8814f3_still_works() {
    use machine::{DiskError, DiskImage};
    use pc_devices::{SECTOR, Sectors};

    let folder = tempfile::tempdir().unwrap();
    let path = folder.path().join("disk.img");
    std::fs::write(&path, [7; 2 * SECTOR + 1]).unwrap();
    let mut disk = DiskImage::open(&path).unwrap();
    let mut twin = disk.clone();
    let mut sector = [0; SECTOR];
    assert!(disk.write(1, &[1; SECTOR]) && disk.read(1, &mut sector));
    assert_eq!(sector, [1; SECTOR]);
    assert!(twin.read(1, &mut sector) && !twin.read(3, &mut sector));
    assert_eq!((twin.count(), sector), (3, [7; SECTOR]));
    let folder = DiskImage::open(folder.path());
    assert!(matches!(folder, Err(DiskError::File { .. })));
    for disk in [disk, vec![0; SECTOR].into()] {
        let mut board = Board::new(BoardConfig::new(1 << 20, Box::new(io::sink())));
        board.attach_disk(disk);
    }
}
