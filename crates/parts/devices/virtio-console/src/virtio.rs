//! Implements the traits through which virtio transports use the device.

use std::collections::VecDeque;
use std::io;

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{DeviceQueue, Identity, Notify, QueueError, Ring, Serve, VirtioDevice};

use crate::device::{RECEIVE, TRANSMIT, VirtioConsole};
use crate::features::ConsoleFeatures;

/// The user's end of the console.
pub trait Terminal {
    /// Shows output of the guest.
    fn show(&mut self, text: &[u8]);

    /// Shows a byte from an emergency write (section 5.3.4). A driver may use emergency writes
    /// before it has set up any queue.
    fn show_emergency(&mut self, byte: u8) {
        self.show(&[byte]);
    }

    /// Returns whether input should be delivered now. Linux discards input that arrives before a
    /// program reads from the console, and such a program usually writes some output first.
    fn has_input(&self) -> bool;

    /// The pending input; the device removes as much from the front as it can deliver.
    fn input(&mut self) -> &mut VecDeque<u8>;

    /// Returns whether the terminal can accept more output. While it cannot, output stays in the
    /// guest's queue.
    fn has_room(&self) -> bool {
        true
    }

    /// Returns whether the terminal is connected. Guests are told about this for
    /// [ports](crate::Port).
    fn is_connected(&self) -> bool {
        true
    }

    /// Called when a program in the guest has opened or closed the [port](crate::Port).
    fn opened(&mut self, _is_open: bool) {}

    /// Returns why output was lost since the last call, for instance because of a full disk.
    fn take_error(&mut self) -> Option<io::Error> {
        None
    }
}

impl VirtioDevice for VirtioConsole {
    fn offered(&self) -> u64 {
        self.offered().0
    }

    fn negotiate(&mut self, features: u64) -> bool {
        self.negotiate(ConsoleFeatures(features))
    }

    fn read_config(&self, offset: u64, data: &mut [u8]) {
        self.read_config(offset, data);
    }

    /// Writes to the configuration space. Emergency writes are ignored here, because
    /// [`configure`](Serve::configure) shows them.
    fn write_config(&mut self, offset: u64, data: &[u8]) {
        let _ = self.write_config(offset, data);
    }

    fn reset(&mut self) {
        self.reset();
    }
}

impl<T: Terminal> Serve<T> for VirtioConsole {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            class: [0x07, 0x80, 0x00],
            queues: Self::QUEUES,
            queue_size: 128,
            config_length: u16::try_from(Self::CONFIG_LENGTH).unwrap_or(0),
        }
    }

    fn serve<R: Ring, M: GuestMemory + ?Sized>(
        &mut self,
        index: u16,
        queue: &mut DeviceQueue<R>,
        memory: &M,
        terminal: &mut T,
        now: u64,
    ) -> Result<Notify, QueueError> {
        if usize::from(index) == TRANSMIT {
            let counts = &mut self.counts;
            if self.delays_interrupts {
                let transmitter = &mut self.transmitter;
                return transmitter
                    .write_to_delaying_interrupt(terminal, queue, memory, counts, now);
            }
            return self.transmitter.write_to(terminal, queue, memory, counts);
        }
        self.receiver.take_from(terminal);
        self.receive(queue, memory)
    }

    fn wants(&self, terminal: &T) -> u64 {
        let input = terminal.has_input() && self.input_room() > 0;
        let is_owed = self.transmitter.owed_since.is_some();
        let output = is_owed || self.transmit_is_pending() && terminal.has_room();
        u64::from(input) << RECEIVE | u64::from(output) << TRANSMIT
    }

    fn next_deadline(&self) -> Option<u64> {
        self.transmitter.interrupt_deadline()
    }

    fn take_configuration_change(&mut self) -> bool {
        std::mem::take(&mut self.changed)
    }

    fn configure(&mut self, offset: u64, data: &[u8], terminal: &mut T) {
        if let Some(byte) = self.write_config(offset, data) {
            terminal.show_emergency(byte);
        }
    }
}
