//! Implements the traits through which virtio transports use the device.

use std::collections::VecDeque;
use std::io;

use virtqueue::vm_memory::GuestMemory;
use virtqueue::{Device, Handled, Identity, Request, Round, VirtioDevice};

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

/// A terminal without input, which passes its output to a function.
pub(crate) struct Screen<F> {
    show: F,
    input: VecDeque<u8>,
}

impl<F> Screen<F> {
    pub(crate) fn new(show: F) -> Self {
        let input = VecDeque::new();
        Self { show, input }
    }
}

impl<F: FnMut(&[u8])> Terminal for Screen<F> {
    fn show(&mut self, text: &[u8]) {
        (self.show)(text);
    }

    fn has_input(&self) -> bool {
        false
    }

    fn input(&mut self) -> &mut VecDeque<u8> {
        &mut self.input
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
    /// [`configure`](Device::configure) shows them.
    fn write_config(&mut self, offset: u64, data: &[u8]) {
        let _ = self.write_config(offset, data);
    }

    fn reset(&mut self) {
        self.reset();
    }
}

impl<T: Terminal> Device<T> for VirtioConsole {
    fn identity(&self) -> Identity {
        Identity {
            device_type: Self::DEVICE_TYPE,
            class: [0x07, 0x80, 0x00],
            queues: Self::QUEUES,
            queue_size: 128,
            config_length: u16::try_from(Self::CONFIG_LENGTH).unwrap_or(0),
        }
    }

    fn is_ready(&self, queue: u16, terminal: &T) -> bool {
        match queue {
            TRANSMIT => self.transmitter.is_ready(terminal),
            _ => !self.receiver.input.is_empty(),
        }
    }

    fn begin_round(&mut self, round: &mut Round, terminal: &mut T) {
        if round.queue() != TRANSMIT {
            return self.receiver.take_from(terminal);
        }
        self.transmitter.begin_round(round, terminal);
        if self.delays_interrupts {
            self.transmitter.delay_interrupt(round);
        }
    }

    fn handle<M: GuestMemory + ?Sized>(
        &mut self,
        request: Request<'_, M>,
        terminal: &mut T,
    ) -> Handled {
        match request.queue() {
            TRANSMIT => self.transmitter.take(request, terminal, &mut self.counts),
            _ => self.receiver.deliver(request, &mut self.counts),
        }
    }

    fn end_round(&mut self, round: &Round, terminal: &mut T) {
        match round.queue() {
            TRANSMIT => self
                .transmitter
                .end_round(round, terminal, &mut self.counts),
            _ => self.receiver.waits_for_buffers = round.timing.has_kicks_enabled,
        }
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
