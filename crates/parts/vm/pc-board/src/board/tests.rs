use std::io;

use pc_chipset::{Chipset, PortIo};

use crate::{AdapterKind, Board, BoardConfig, NetworkConfig, UserNetwork};

fn board() -> Board {
    Board::new(BoardConfig::new(128 << 20, Box::new(io::sink())))
}

#[test]
fn ide_config_space_has_channel_enable_bits() {
    let mut board = board();
    board.attach_ata(vec![0; 512].into());
    let mut timing = |value: Option<u16>| {
        board.port_write(0xcf8, &0x8000_0940_u32.to_le_bytes());
        if let Some(value) = value {
            board.port_write(0xcfc, &value.to_le_bytes());
        }
        let mut data = [0; 4];
        board.port_read(0xcfc, &mut data);
        u32::from_le_bytes(data)
    };
    assert_eq!(
        timing(None),
        0x8000,
        "the first channel, as firmware leaves it"
    );
    assert_eq!(timing(Some(0xa307)), 0xa307);
}

#[test]
fn nics_get_disjoint_bars() {
    let ram = guest_boot::kernel::allocate_ram(1 << 20).unwrap();
    let mut board = board();
    for last in 0..2 {
        let network = NetworkConfig {
            adapter: AdapterKind::E1000,
            mac: [2, 0, 0, 0, 0, last],
            ram: ram.clone(),
            wire: Box::new(UserNetwork::new()),
            service_ns: 0,
            messages: true,
            planted_dma: None,
        };
        board.add_network(network).unwrap();
    }
    let mut windows = [6_u32, 7].map(|slot| {
        board.port_write(0xcf8, &(0x8000_0010 | slot << 11).to_le_bytes());
        let mut window = [0; 4];
        board.port_read(0xcfc, &mut window);
        u32::from_le_bytes(window)
    });
    windows.sort_unstable();
    assert!(
        windows[0] > 0 && windows[1] - windows[0] >= 1 << 17,
        "{windows:x?}"
    );
}

#[test]
fn nic_is_rejected_on_chipset_without_pci() {
    let ram = guest_boot::kernel::allocate_ram(1 << 20).unwrap();
    let mut config = BoardConfig::new(1 << 20, Box::new(io::sink()));
    config.chipset = Chipset::Legacy;
    config.network = Some(NetworkConfig::new(&ram, Box::new(UserNetwork::new())));
    let error = Board::try_new(config).unwrap_err();
    assert_eq!(
        error.to_string(),
        "a network: only a board with ACPI has that"
    );
}
