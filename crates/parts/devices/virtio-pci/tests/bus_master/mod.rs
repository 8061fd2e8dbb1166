//! Bus Master Enable in the PCI command register.

use crate::{Machine, VERSION_1, driver, request};

const MEMORY: u8 = 1 << 1;
const BUS_MASTER: u8 = 1 << 2;

impl Machine {
    fn set_command(&mut self, bits: u8) {
        self.function.write(4, &[bits]);
        (self.transport).write_window(4, &self.function, &mut self.device);
    }

    fn request_and_kick(&mut self) {
        request(&mut driver(self));
        self.set(0x3004, 1, 2);
    }

    fn restored(&self) -> Self {
        let mut twin = Self::with_memory(self.memory.clone());
        twin.function.restore(&self.function.state()).unwrap();
        let state = self.transport.state().unwrap();
        twin.transport.restore(&state).unwrap();
        twin
    }

    fn assert_no_dma(&mut self) {
        let transport = &mut self.transport;
        assert_eq!((transport.kicked(), transport.take_kicked()), (0, 0));
        assert!(transport.queue(1).is_none() && transport.transport_mut().take_queue(1).is_none());
    }
}

#[test]
fn requests_and_messages_wait_while_the_bit_is_cleared_also_after_a_restore() {
    let mut machine = Machine::new();
    machine.enable_msix();
    assert!(machine.start(VERSION_1));
    machine.set(0x10, 0, 2);
    machine.set(0x400c, 0, 4);
    let mut machine = machine.restored();
    machine.set_command(MEMORY);
    machine.request_and_kick();
    for mut machine in [machine.restored(), machine] {
        machine.assert_no_dma();
        machine.transport.configuration_changed();
        assert_eq!(machine.interrupt(), (false, 0));
        machine.assert_no_dma();
        machine.set_command(MEMORY | BUS_MASTER);
        assert_eq!(machine.interrupt(), (false, 1));
        assert_eq!(machine.serve(), 1);
    }
}

#[test]
fn driver_that_starts_without_the_bit_is_served() {
    for has_predecessor in [false, true] {
        let mut machine = Machine::new();
        if has_predecessor {
            machine.set_command(MEMORY | BUS_MASTER);
            assert!(machine.start(VERSION_1));
            machine.set_command(MEMORY);
            machine.assert_no_dma();
        }
        assert!(machine.start(VERSION_1));
        machine.set_command(MEMORY);
        machine.request_and_kick();
        assert_eq!(machine.transport.state().unwrap().pending, (0, 0b10));
        for mut machine in [machine.restored(), machine] {
            assert_eq!(machine.interrupt(), (false, 0));
            assert_eq!(machine.serve(), 1);
        }
    }
}
