//! The requirements of virtio 1.3, 4.1. The crate `virtio-mmio` tests those of chapters 2 and 3 on
//! both transports.

use virtio_pci::pci_config::MsiMessage;
use virtio_pci::virtqueue::features::RING_RESET;
use virtio_pci::virtqueue::{HostRing, Notify};
use virtio_pci::{InvalidState, MakeRing, VirtioPci};

use crate::{Machine, Memory, VERSION_1};

const NO_VECTOR: u32 = 0xffff;

impl Machine {
    fn with_queue_reset() -> Self {
        let mut machine = Self::new();
        let identity = *machine.transport.transport_mut().identity();
        let memory = machine.memory.clone();
        let ring: MakeRing<HostRing<Memory>> =
            Box::new(move |config| HostRing::new(config, memory.clone()));
        (machine.transport, machine.function) = VirtioPci::with_queue_reset(identity, true, ring);
        machine
    }

    /// Returns the offset of the first capability whose header satisfies `is_wanted`.
    fn capability(&self, is_wanted: impl Fn([u8; 4]) -> bool) -> usize {
        let header = |at: u8| self.function.u32(at.into()).to_le_bytes();
        let mut at = header(0x34)[0];
        while !is_wanted(header(at)) {
            at = header(at)[1];
            assert_ne!(at, 0, "the capability is missing");
        }
        at.into()
    }

    /// Returns the length of a virtio capability, and the offset and length of its structure.
    fn structure(&self, kind: u8) -> [u32; 3] {
        let at = self.capability(|header| header[0] == 9 && header[3] == kind);
        let word = |offset| self.function.u32(at + offset);
        [word(0) >> 16 & 0xff, word(8), word(12)]
    }

    /// Enables MSI-X, whose vectors start masked. Each message's data is its vector.
    pub(crate) fn enable_msix(&mut self) {
        let at = self.capability(|header| header[0] == 0x11);
        self.function.write(4, &[6]);
        self.function.write(u16::try_from(at + 3).unwrap(), &[0x80]);
        for vector in 0..3 {
            self.set(0x4008 + 16 * u64::from(vector), vector, 4);
        }
    }

    /// Unmasks all vectors, and returns those that send a message.
    fn messages(&mut self) -> Vec<u32> {
        for vector in 0..3 {
            self.set(0x400c + 16 * vector, 0, 4);
        }
        let mut vectors = Vec::new();
        let send = &mut |message: MsiMessage| vectors.push(message.data);
        assert!(!self.transport.interrupt(&self.function, send));
        vectors
    }
}

#[test]
fn function_has_the_ids_of_a_modern_device() {
    let function = Machine::new().function;
    assert_eq!(function.u32(0), (0x1040 + 42) << 16 | 0x1af4);
    assert!(function.u32(8) & 0xff >= 1 && function.u32(0x2c) >> 16 >= 0x40);
}

#[test]
fn capabilities_describe_aligned_structures_of_sufficient_length() {
    let mut machine = Machine::new();
    assert_eq!(machine.structure(1), [16, 0, 0x38]);
    assert_eq!(Machine::with_queue_reset().structure(1), [16, 0, 0x3c]);
    assert_eq!(machine.structure(2), [20, 0x3000, 8]);
    assert_eq!(machine.structure(3), [16, 0x1000, 1]);
    assert_eq!(machine.structure(4), [16, 0x2000, 4]);
    assert_eq!(machine.structure(5)[0], 20);
    let notify = machine.capability(|header| header[0] == 9 && header[3] == 2);
    machine.set(0x16, 1, 2);
    assert_eq!(machine.get(0x1e, 2) * machine.function.u32(notify + 16), 4);
}

#[test]
fn halves_of_an_address_are_independent() {
    let mut machine = Machine::new();
    for field in [0x20, 0x28, 0x30] {
        machine.set(field + 4, 1, 4);
        machine.set(field, 2, 4);
        assert_eq!([field, field + 4].map(|at| machine.get(at, 4)), [2, 1]);
        machine.set(field + 4, 3, 4);
        assert_eq!([field, field + 4].map(|at| machine.get(at, 4)), [2, 3]);
    }
}

#[test]
fn driver_features_read_back_and_an_invalid_size_does_not() {
    let mut machine = Machine::new();
    assert!(machine.start(VERSION_1 | 1));
    for (select, bits) in [(0, 1), (1, 1), (2, 0)] {
        machine.set(0x08, select, 4);
        assert_eq!(machine.get(0x0c, 4), bits);
    }
    machine.set(0x16, 0, 2);
    for (size, presented) in [(8, 8), (6, 0)] {
        machine.set(0x18, size, 2);
        assert_eq!(machine.get(0x18, 2), presented);
    }
}

#[test]
fn window_in_configuration_space_reaches_the_registers() {
    let mut machine = Machine::new();
    let at = machine.capability(|header| header[0] == 9 && header[3] == 5);
    let at = u16::try_from(at).unwrap();
    for (field, value) in [(8, 0x2002), (12, 2), (16, 0xaaaa_1234_u32)] {
        machine.function.write(at + field, &value.to_le_bytes());
    }
    (machine.transport).write_window(at + 16, &machine.function, &mut machine.device);
    assert_eq!(machine.device.configuration, [0, 0, 0x34, 0x12]);
    machine.device.configuration[2] = 0x56;
    (machine.transport).read_window(at + 16, &mut machine.function, &mut machine.device);
    assert_eq!(machine.function.u32(usize::from(at) + 16) & 0xffff, 0x1256);
}

#[test]
fn events_map_to_any_existing_vector_until_a_reset() {
    let mut machine = Machine::new();
    machine.enable_msix();
    let control = machine.capability(|header| header[0] == 0x11);
    assert_eq!(machine.function.u32(control) >> 16 & 0x7ff, 2);
    assert!(machine.start(VERSION_1));
    for vector in [0, 1, 3, NO_VECTOR, 2] {
        let mapped = if vector < 3 { vector } else { NO_VECTOR };
        for register in [0x10, 0x1a] {
            machine.set(register, vector, 2);
            assert_eq!(machine.get(register, 2), mapped);
        }
        machine.transport.after(1, Some(Notify::Send));
        machine.transport.configuration_changed();
        let expected = vec![vector; if vector < 3 { 2 } else { 0 }];
        assert_eq!(machine.messages(), expected);
    }
    machine.set(0x14, 0, 1);
    machine.set(0x16, 1, 2);
    assert_eq!([0x10, 0x1a].map(|at| machine.get(at, 2)), [NO_VECTOR; 2]);
}

#[test]
fn configuration_change_sets_the_isr_bit_with_msix() {
    let mut machine = Machine::new();
    machine.enable_msix();
    assert!(machine.start(VERSION_1));
    machine.set(0x10, 0, 2);
    machine.set(0x1a, 1, 2);
    machine.transport.after(1, Some(Notify::Send));
    assert_eq!((machine.messages(), machine.get(0x1000, 1)), (vec![1], 0));
    machine.transport.configuration_changed();
    assert_eq!((machine.messages(), machine.get(0x1000, 1)), (vec![0], 2));
    assert_eq!(machine.get(0x1000, 1), 0);
}

#[test]
fn queue_reset_drops_a_pending_message_unless_its_vector_is_shared() {
    for (config_vector, expected) in [(0, vec![]), (1, vec![1])] {
        let mut machine = Machine::with_queue_reset();
        machine.enable_msix();
        assert!(machine.start(VERSION_1 | RING_RESET));
        machine.set(0x10, config_vector, 2);
        machine.set(0x1a, 1, 2);
        machine.transport.after(1, Some(Notify::Send));
        assert_eq!(machine.interrupt(), (false, 0));
        machine.set(0x3a, 1, 2);
        assert_eq!(
            (machine.get(0x1a, 2), machine.messages()),
            (NO_VECTOR, expected)
        );
    }
}

#[test]
fn state_with_queue_reset_needs_a_function_that_offers_it() {
    let mut machine = Machine::with_queue_reset();
    assert!(machine.start(VERSION_1 | RING_RESET));
    let saved = machine.transport.state().unwrap();
    let refused = Machine::new().transport.restore(&saved);
    assert!(matches!(refused, Err(InvalidState::QueueReset)));
    Machine::with_queue_reset()
        .transport
        .restore(&saved)
        .unwrap();
}
