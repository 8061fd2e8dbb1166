//! Tests a device that implements the older `SlotDevice` trait.

use std::io;

use pc_board::pci_config::{BarKind, ConfigSpace, Header, InterruptPin, MsiMessage};
use pc_board::{
    Board, BoardConfig, Claims, Context, Outcome, Place, PortIo, Section, SlotDevice, StateError,
};

/// A test device that implements `SlotDevice`: a PCI function with an I/O BAR, a timer and saved
/// state.
#[derive(Default)]
struct Old {
    value: u8,
    due: Option<u64>,
    ends: bool,
    resumed_at: Option<u64>,
}

impl SlotDevice for Old {
    fn name(&self) -> &'static str {
        "old"
    }

    fn claims(&mut self) -> Claims {
        let mut function = ConfigSpace::new(Header {
            vendor: 0x1234,
            device: 0x5678,
            ..Header::default()
        });
        function.add_bar(0, BarKind::Io, 16).unwrap();
        function.set_interrupt_pin(InterruptPin::A);
        Claims::function(function).and_ports(&[(0x444, 1)])
    }

    fn read(&mut self, at: Place, data: &mut [u8], _: &mut Context<'_>) {
        data.fill(match at {
            Place::Window { bar: 0, .. } => 0xee,
            _ => self.value,
        });
    }

    fn write(&mut self, _: Place, data: &[u8], board: &mut Context<'_>) {
        self.value = data[0];
        self.due = Some(board.now() + 1_000_000);
        self.ends = self.value == 0xff;
    }

    fn advance(&mut self, board: &mut Context<'_>) {
        if self.due.take_if(|due| *due <= board.now()).is_some() {
            self.value += 1;
        }
    }

    fn next_deadline(&self) -> Option<u64> {
        self.due
    }

    fn interrupt(&mut self, _: &mut Context<'_>, _: &mut dyn FnMut(MsiMessage)) -> bool {
        self.value == 8
    }

    fn take_outcome(&mut self) -> Option<Outcome> {
        self.ends.then_some(Outcome::PowerOff)
    }

    fn access_ns(&self, port_ns: u64) -> u64 {
        port_ns * 7
    }

    fn after_config_read(&mut self, register: u16, data: &mut [u8]) {
        if register == 0x40 {
            data.fill(0x77);
        }
    }

    fn finish(&mut self) -> io::Result<()> {
        Err(io::ErrorKind::StorageFull.into())
    }

    fn resume(&mut self, board: &mut Context<'_>) {
        self.resumed_at = Some(board.now());
    }

    fn save(&mut self) -> Result<Section, StateError> {
        Ok(Section::new(1, &(self.value, self.due)))
    }

    fn restore(&mut self, saved: &Section) -> Result<(), StateError> {
        (self.value, self.due) = saved.get(1)?;
        Ok(())
    }
}

fn board() -> Board {
    let mut board = Board::new(BoardConfig::new(1 << 20, Box::new(io::sink())));
    board.add(Old::default()).unwrap();
    board
}

fn read(board: &mut Board, port: u16) -> u8 {
    let mut byte = [0];
    board.port_read(port, &mut byte);
    byte[0]
}

/// Reads a register of the device's configuration space.
fn config(board: &mut Board, register: u8) -> [u8; 4] {
    board.port_write(0xcf8, &[register, 0x30, 0, 0x80]);
    let mut value = [0; 4];
    board.port_read(0xcfc, &mut value);
    value
}

#[test]
fn slot_device_supports_ports_bar_timer_and_irq() {
    let mut board = board();
    let began = board.now();
    board.port_write(0x444, &[7]);
    assert_eq!(board.now() - began, 7 * Board::PORT_NS);
    assert_eq!(read(&mut board, 0x444), 7);
    assert_eq!(board.lines() >> 11 & 1, 0);
    board.skip_idle_to(began + 2_000_000);
    assert_eq!(read(&mut board, 0x444), 8, "the timer has fired");
    assert_eq!(board.lines() >> 11 & 1, 1);

    assert_eq!(config(&mut board, 0), [0x34, 0x12, 0x78, 0x56]);
    assert_eq!(config(&mut board, 0x40), [0x77; 4]);
    let [low, high, ..] = config(&mut board, 0x10);
    config(&mut board, 4);
    board.port_write(0xcfc, &[1, 0]);
    let window = u16::from_le_bytes([low & !3, high]);
    assert_eq!(read(&mut board, window), 0xee);
}

#[test]
fn slot_device_can_stop_vm_and_be_downcast() {
    let mut board = board();
    assert_eq!(board.device::<Old>().unwrap().value, 0);
    board.port_write(0x444, &[0xff]);
    assert_eq!(board.outcome(), Some(Outcome::PowerOff));
    // A stop request also takes effect after a host event.
    let mut board = self::board();
    board.with_device(|old: &mut Old| old.ends = true).unwrap();
    assert_eq!(board.outcome(), Some(Outcome::PowerOff));
}

#[test]
fn restore_and_finish_are_forwarded_to_slot_device() {
    let mut first = board();
    first.port_write(0x444, &[5]);
    let mut second = board();
    second.restore(&first.save().unwrap()).unwrap();
    let old: &Old = second.device().unwrap();
    assert_eq!((old.value, old.resumed_at), (5, Some(first.now())));
    let failures = second.finish();
    assert_eq!(failures[0].to_string(), "old 1: no storage space");
}
