//! Devices with more queues than a bitmask has bits, or than a page has MSI-X vectors.

use virtio_pci::virtqueue::testing;

use super::*;

impl Machine {
    fn with_queues(queues: u16) -> Self {
        let mut machine = Self::new();
        let identity = Identity {
            queues,
            ..*machine.transport.transport_mut().identity()
        };
        let rings = machine.memory.clone();
        let make_ring: virtio_pci::MakeRing<_> =
            Box::new(move |config: &_| HostRing::new(config, rings.clone()));
        (machine.transport, machine.function) =
            VirtioPci::with_queue_reset(identity, true, make_ring);
        machine
    }

    /// Starts all queues, each with a vector whose message has the queue's index as its data.
    fn start_all(&mut self, queues: u16) {
        // The MSI-X capability has the id 0x11 (PCI 3.0, 6.8.2).
        let mut capability = self.function.u32(0x34) & 0xff;
        while self.function.u32(capability as usize) & 0xff != 0x11 {
            capability = self.function.u32(capability as usize) >> 8 & 0xff;
        }
        let table = u64::from(self.function.u32(capability as usize + 4));
        let table_end = table + 16 * (u64::from(queues) + 1);
        assert!(table_end <= self.function.bar(0).unwrap().size);
        self.function.write(4, &[6]);
        self.function
            .write(u16::try_from(capability).unwrap() + 3, &[0x80]);
        // The features are `VERSION_1` and `RING_RESET`.
        for (register, value, length) in [(0x08, 1, 4), (0x0c, 0x101, 4), (0x14, 0xb, 1)] {
            self.set(register, value, length);
        }
        for queue in 0..u32::from(queues) {
            for (word, value) in [(0, 0xfee0_0000), (8, queue), (12, 0)] {
                self.set(table + 16 * u64::from(queue + 1) + word, value, 4);
            }
            let config = *testing::config(0, 16, 0x200 * u64::from(queue)).config();
            self.set(0x16, queue, 2);
            self.set(0x1a, queue + 1, 2);
            for (register, area) in [
                (0x20, config.descriptors),
                (0x28, config.driver),
                (0x30, config.device),
            ] {
                self.set(register, area.try_into().unwrap(), 4);
            }
            self.set(0x1c, 1, 2);
        }
        self.set(0x14, 0xf, 1);
    }

    fn interrupted_queues(&mut self) -> Vec<u16> {
        let mut queues = Vec::new();
        self.transport.interrupt(&self.function, &mut |message| {
            queues.push(message.data.try_into().unwrap());
        });
        queues
    }
}

#[test]
fn each_queue_has_its_own_kick_interrupt_and_reset() {
    for queues in [63, 64, 255, 256, 1024] {
        let mut machine = Machine::with_queues(queues);
        machine.start_all(queues);
        assert_eq!(machine.get(0x12, 2), u32::from(queues));
        for queue in 0..queues {
            machine.set(machine.transport.notify_offset(queue), 0, 2);
            assert_eq!(machine.transport.take_kicked(), 1 << queue.min(63));
            machine.transport.after(queue, Some(Notify::Send));
            assert_eq!(machine.interrupted_queues(), [queue]);
        }
        machine.set(0x16, u32::from(queues) - 2, 2);
        machine.set(0x3a, 1, 2);
        assert_eq!(machine.get(0x3a, 2), 0);
        let stopped = (0..queues).filter(|&queue| machine.transport.queue(queue).is_none());
        assert_eq!(stopped.collect::<Vec<_>>(), [queues - 2]);
    }
}

#[test]
fn restore_loses_no_kick_or_interrupt_of_a_high_queue() {
    let mut machine = Machine::with_queues(256);
    machine.start_all(256);
    machine.set(machine.transport.notify_offset(200), 0, 2);
    machine.transport.after(255, Some(Notify::Send));
    let state = machine.transport.state().unwrap();

    let mut restored = Machine::with_queues(256);
    restored.function = machine.function.clone();
    restored.transport.restore(&state).unwrap();
    restored.transport.transport_mut().clear_restored_kicks();
    assert_ne!(
        restored.transport.take_kicked() & Identity::queue_bit(200),
        0
    );
    assert_eq!(restored.interrupted_queues(), (62..256).collect::<Vec<_>>());
}

#[test]
#[should_panic = "1025 queues exceed the limit of 1024"]
fn more_queues_are_refused() {
    Machine::with_queues(1025);
}
