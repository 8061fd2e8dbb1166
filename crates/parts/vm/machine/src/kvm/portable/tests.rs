use guest_boot::kernel::allocate_ram;
use pc_board::BoardConfig;
use pc_devices::I8254State;

use super::*;

#[test]
fn pdptes_are_read_from_cr3() {
    let ram = allocate_ram(1 << 20).unwrap();
    let start = StartState::real_mode(0x1000, 0);
    let mut engine = DbtEngine::new(&ram, &start, Chipset::Acpi, CpuModel::Default).unwrap();
    let mut cpu = engine.processor().save();
    assert_eq!(read_pdptes(&ram, &cpu).unwrap(), None);
    // Enable PAE paging outside long mode. The low five bits of CR3 are flags, not part of the
    // table's address.
    (cpu.state.cr0, cpu.state.cr4) = (0x8000_0011, 1 << 5);
    cpu.state.cr3 = 0x5_0028;
    let entries = [0x1001_u64, 0x2001, 0, 0x4001];
    ram.write_obj(entries, GuestAddress(0x5_0020)).unwrap();
    assert_eq!(read_pdptes(&ram, &cpu).unwrap(), Some(entries));
    cpu.state.cr3 = 0xffff_ffe0;
    assert!(read_pdptes(&ram, &cpu).is_err(), "no memory is there");
}

#[test]
fn edited_board_state_round_trips() {
    let config = BoardConfig::new(1 << 20, Box::new(std::io::sink()));
    let mut board = Board::new(config);
    let saved = board.save().unwrap();
    assert_eq!(saved.port_time(), Board::PORT_NS);
    let mut changed = saved.clone();
    changed.set_port_time(7);
    changed.interrupts_mut().pic.master.imr = 0xfe;
    let timer = changed.device_mut(TIMER).unwrap();
    let mut state: I8254State = timer.get(1).unwrap();
    state.port_61 = 2;
    *timer = Section::new(1, &state);
    assert_ne!(changed, saved);
    board.restore(&changed).unwrap();
    assert_eq!(board.save().unwrap(), changed);
}
