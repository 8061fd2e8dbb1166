//! The x2APIC registers and `IA32_APIC_BASE`, accessed with RDMSR and WRMSR.
//!
//! Three things are not compared. KVM ignores the reserved bits of TPR, EOI, SVR, the LVT and the
//! divider, while the SDM (11.12.1.3) requires #GP, so only valid values are written there. The
//! version register contains the number of LVT entries. And KVM preserves the registers while the
//! APIC is disabled, whereas the SDM (11.4.3) resets them.

use apic::{LocalApic, Output, Pending, deliver, msi_message};
use proptest::prelude::*;

use super::machine::{Host, LAPIC, Oracle, read_apic_register};
use super::{CONFIG, run};

#[derive(Clone, Debug)]
enum Step {
    Read(u32),
    Write(u32, u64),
    /// An MSI. Holds the vector, and whether the interrupt is level-triggered.
    Msi(u32, bool),
    /// The processor accepts all pending interrupts.
    Accept,
}

fn step(tpr_mask: u8) -> impl Strategy<Value = Step> {
    let vector = 16u64..=255;
    let lvt = [
        0x0007_00ff,
        0x0001_07ff,
        0x0001_07ff,
        0x0001_a7ff,
        0x0001_a7ff,
        0x0001_00ff,
    ];
    let lvt = prop::sample::select(lvt.into_iter().enumerate().collect::<Vec<(usize, u64)>>());
    let lvt = (lvt, any::<u64>(), vector.clone()).prop_map(|((entry, mask), bits, vector)| {
        let entry = u32::try_from(entry).unwrap();
        Step::Write(0x832 + entry, bits & mask & !0xff | vector)
    });
    // A physical or logical IPI, to this processor, to all or to none.
    let destination = prop::sample::select(vec![0u64, 1, 2, 0xffff_ffff, 0x0001_0001]);
    let icr = (vector.clone(), destination, 0u64..=2, any::<bool>()).prop_map(
        |(vector, destination, shorthand, logical)| {
            let low = vector | u64::from(logical) << 11 | shorthand << 18;
            Step::Write(0x830, destination << 32 | low)
        },
    );
    // Registers that are read-only, write-only or absent, and invalid values.
    let anywhere = 0x800u32..=0x83f;
    let absent = vec![
        0x800u32, 0x801, 0x804, 0x807, 0x809, 0x80c, 0x80e, 0x829, 0x82f, 0x831, 0x83a, 0x83d,
    ];
    let read_only = vec![
        0x802u32, 0x803, 0x80a, 0x80d, 0x810, 0x81f, 0x820, 0x827, 0x839,
    ];
    let refused = prop_oneof![
        prop::sample::select([absent, read_only].concat())
            .prop_map(|register| Step::Write(register, 0)),
        (anywhere.clone(), 0u32..32, any::<u32>())
            .prop_filter("ICR has 64 bits", |(register, ..)| *register != 0x830)
            .prop_map(|(register, bit, low)| Step::Write(
                register,
                1 << (32 + bit) | u64::from(low)
            )),
        // Set one of ICR's reserved bits (31:20, 17:16 and 13). The delivery status bit (12) is not
        // tested.
        prop::sample::select(vec![13u32, 16, 17, 20, 31])
            .prop_map(|bit| Step::Write(0x830, 0x40 | 1 << bit)),
        (8u32..32).prop_map(|bit| Step::Write(0x83f, 0x40 | 1 << bit)),
        (0u32..32).prop_map(|bit| Step::Write(0x828, 1 << bit)),
    ];
    prop_oneof![
        4 => anywhere.prop_map(Step::Read),
        4 => Just(Step::Write(0x80b, 0)),
        2 => any::<u8>().prop_map(move |tpr| Step::Write(0x808, (tpr & tpr_mask).into())),
        1 => (vector.clone(), prop::bool::weighted(0.8))
            .prop_map(|(spurious, on)| Step::Write(0x80f, spurious | u64::from(on) << 8)),
        2 => lvt,
        3 => icr,
        2 => vector.clone().prop_map(|vector| Step::Write(0x83f, vector)),
        1 => (0u64..16).prop_map(|divide| Step::Write(0x83e, divide & 0b1011)),
        1 => Just(Step::Write(0x828, 0)),
        3 => refused,
        3 => (16u32..=255, any::<bool>()).prop_map(|(vector, level)| Step::Msi(vector, level)),
        4 => Just(Step::Accept),
    ]
}

/// The result of a step, or `None` if the step raised #GP.
type Answer = Option<u64>;

fn step_model(lapics: &mut [LocalApic; 1], step: &Step) -> Answer {
    match *step {
        Step::Read(index) => lapics[0].read_msr(index).ok(),
        Step::Write(index, value) => {
            if let Some(Output::Message(message)) = lapics[0].write_msr(index, value).ok()? {
                deliver(&message, lapics, Some(0));
            }
            Some(0)
        }
        Step::Msi(vector, level) => {
            let message = msi_message(LAPIC, msi_data(vector, level)).expect("an interrupt");
            deliver(&message, lapics, None);
            Some(0)
        }
        Step::Accept => {
            while let Some(pending) = lapics[0].acknowledge() {
                assert!(
                    matches!(pending, Pending::Vector(_)),
                    "LINT0 is never raised"
                );
            }
            Some(0)
        }
    }
}

fn step_oracle(oracle: &mut Oracle, step: &Step) -> Answer {
    match *step {
        Step::Read(index) => oracle.read_msr(index),
        Step::Write(index, value) => oracle.write_msr(index, value).then_some(0),
        Step::Msi(vector, level) => {
            oracle.signal(LAPIC, msi_data(vector, level));
            Some(0)
        }
        Step::Accept => {
            oracle.accept();
            Some(0)
        }
    }
}

fn msi_data(vector: u32, level: bool) -> u32 {
    vector | u32::from(level) << 14 | u32::from(level) << 15
}

/// Returns the offset and value of each register that the test compares: TPR, SVR, ISR, TMR, IRR,
/// the LVT and the divider.
fn compared_registers(page: &[u8; 1024]) -> Vec<(usize, u32)> {
    let compared = [0x80, 0xf0, 0x3e0]
        .into_iter()
        .chain((0x100..0x280).step_by(16))
        .chain((0x320..0x380).step_by(16));
    compared
        .map(|at| (at, read_apic_register(page, at)))
        .collect()
}

#[test]
fn kvm_and_the_model_agree_in_x2apic_mode() {
    let Some(host) = Host::open() else { return };
    run(100, step(host.tpr_mask()), |steps| {
        let (mut lapics, mut oracle) = ([LocalApic::new(CONFIG)], Oracle::new(&host));
        let enter = [Step::Write(0x1b, LAPIC | 0xd00), Step::Write(0x80f, 0x1ff)];
        for (index, step) in enter.iter().chain(steps).enumerate() {
            let ours = step_model(&mut lapics, step);
            let theirs = step_oracle(&mut oracle, step);
            // Skip reads of ESR, the version and the timer count, where KVM differs from the model.
            if !matches!(step, Step::Read(0x803 | 0x828 | 0x839)) {
                prop_assert_eq!(ours, theirs, "the answer to step {}: {:x?}", index, step);
            }
            prop_assert_eq!(
                compared_registers(&lapics[0].register_page()),
                compared_registers(&oracle.page()),
                "after step {}: {:x?}",
                index,
                step
            );
        }
        Ok(())
    });
}

#[test]
fn kvm_and_the_model_agree_on_changes_of_mode() {
    let Some(host) = Host::open() else { return };
    let base = (0u64..=3, any::<bool>(), 0u32..64, prop::bool::weighted(0.3)).prop_map(
        |(mode, bootstrap, bit, flip)| {
            let value = LAPIC | mode << 10 | u64::from(bootstrap) << 8;
            let flip = if flip { 1 << bit } else { 0 };
            Step::Write(0x1b, value ^ flip)
        },
    );
    let step = prop_oneof![
        3 => base.prop_filter("the widths differ", |step| {
            !matches!(step, Step::Write(_, value) if (40..52).any(|bit| value & 1 << bit != 0))
        }),
        1 => Just(Step::Read(0x1b)),
        1 => prop::sample::select(vec![0x802u32, 0x808, 0x80d]).prop_map(Step::Read),
    ];
    run(100, step, |steps| {
        let (mut lapics, mut oracle) = ([LocalApic::new(CONFIG)], Oracle::new(&host));
        for (index, step) in steps.iter().enumerate() {
            let ours = step_model(&mut lapics, step);
            let theirs = step_oracle(&mut oracle, step);
            prop_assert_eq!(ours, theirs, "the answer to step {}: {:x?}", index, step);
        }
        Ok(())
    });
}
