//! Interrupt messages between I/O APICs, MSI-capable devices and local APICs.
//!
//! References: Intel SDM (September 2023), volume 3, 11.6 (interprocessor interrupts) and
//! 11.11 (message signalled interrupts).

/// How a message is delivered (SDM 11.6.1).
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum DeliveryMode {
    /// The vector is delivered to every destination processor.
    Fixed,
    /// The vector is delivered to the destination processor with the lowest priority.
    LowestPriority,
    /// System management interrupt.
    Smi,
    /// Non-maskable interrupt.
    Nmi,
    /// INIT.
    Init,
    /// Start-up; the vector is the page of the first instruction.
    StartUp,
    /// The vector is read from an 8259A.
    ExtInt,
}

impl DeliveryMode {
    /// Decodes the three-bit field; `None` for the reserved code 3.
    #[must_use]
    pub fn from_bits(bits: u8) -> Option<Self> {
        Some(match bits & 7 {
            0 => Self::Fixed,
            1 => Self::LowestPriority,
            2 => Self::Smi,
            4 => Self::Nmi,
            5 => Self::Init,
            6 => Self::StartUp,
            7 => Self::ExtInt,
            _ => return None,
        })
    }
}

/// Edge-triggered or level-triggered.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Trigger {
    /// Edge-triggered: delivered once, and its EOI is not broadcast.
    Edge,
    /// Level-triggered: the EOI is broadcast to the I/O APICs.
    Level,
}

/// The destination local APICs of a message.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Destination {
    /// The APIC with this id.
    Physical(u32),
    /// A logical destination. In xAPIC mode it has 8 bits and is matched against LDR and DFR. In
    /// x2APIC mode it has 32 bits.
    Logical(u32),
    /// Every APIC.
    Broadcast,
}

impl Destination {
    /// Decodes the eight-bit destination of xAPIC, I/O APIC and MSI.
    #[must_use]
    pub fn from_byte(id: u8, logical: bool) -> Self {
        match (logical, id) {
            // A destination of all ones is a broadcast in both physical and logical mode (SDM
            // 11.6.2.1 and 11.6.2.2).
            (_, 0xff) => Self::Broadcast,
            (false, id) => Self::Physical(id.into()),
            (true, id) => Self::Logical(id.into()),
        }
    }

    /// Decodes the 32-bit destination of x2APIC.
    #[must_use]
    pub fn from_word(id: u32, logical: bool) -> Self {
        match (logical, id) {
            (_, u32::MAX) => Self::Broadcast,
            (false, id) => Self::Physical(id),
            (true, id) => Self::Logical(id),
        }
    }
}

/// The destination shorthand of an interprocessor interrupt.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum Shorthand {
    /// No shorthand: the destination field selects the processors.
    None,
    /// Only the sender.
    OnlySelf,
    /// All processors.
    AllIncludingSelf,
    /// All processors except the sender.
    AllExcludingSelf,
}

/// An interrupt message for local APICs.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct Message {
    /// The vector, 0 to 255. Below 16, a fixed or lowest-priority message is an error.
    pub vector: u8,
    /// The delivery mode.
    pub delivery: DeliveryMode,
    /// The destination, unless there is a shorthand.
    pub destination: Destination,
    /// Shorthand; only interprocessor interrupts have one.
    pub shorthand: Shorthand,
    /// Edge-triggered or level-triggered.
    pub trigger: Trigger,
}

/// Decodes a message signalled interrupt (SDM 11.11.1 and 11.11.2).
///
/// Returns `None` if the address is outside of `0xfee0_0000` to `0xfeef_ffff`, the delivery mode is
/// reserved, or it is a level message for deassertion.
#[must_use]
pub fn msi_message(address: u64, data: u32) -> Option<Message> {
    if address >> 20 != 0xfee {
        return None;
    }
    let [vector, mode, ..] = data.to_le_bytes();
    let level = data & MSI_LEVEL != 0;
    if level && data & MSI_ASSERT == 0 {
        return None;
    }
    let logical = address & MSI_LOGICAL != 0;
    let [_, low, high, ..] = address.to_le_bytes();
    let id = low >> 4 | high << 4;
    let delivery = match DeliveryMode::from_bits(mode)? {
        // With the redirection hint (RH) and a logical destination, the message goes to the
        // processor with the lowest interrupt priority.
        DeliveryMode::Fixed if address & MSI_REDIRECT != 0 && logical => {
            DeliveryMode::LowestPriority
        }
        delivery => delivery,
    };
    Some(Message {
        vector,
        delivery,
        destination: Destination::from_byte(id, logical),
        shorthand: Shorthand::None,
        trigger: if level { Trigger::Level } else { Trigger::Edge },
    })
}

const MSI_LOGICAL: u64 = 1 << 2;
const MSI_REDIRECT: u64 = 1 << 3;
const MSI_ASSERT: u32 = 1 << 14;
const MSI_LEVEL: u32 = 1 << 15;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn msi_decodes_vector_and_destination() {
        let message = msi_message(0xfee0_5000, 0x0041).unwrap();
        assert_eq!(message.vector, 0x41);
        assert_eq!(message.destination, Destination::Physical(5));
        assert_eq!(message.delivery, DeliveryMode::Fixed);
        assert_eq!(message.trigger, Trigger::Edge);
    }

    #[test]
    fn the_destination_spans_address_bits_19_to_12() {
        let message = msi_message(0xfeea_b004, 0x31).unwrap();
        assert_eq!(message.destination, Destination::Logical(0xab));
        assert_eq!(
            msi_message(0xfeef_f000, 0x31).unwrap().destination,
            Destination::Broadcast
        );
    }

    #[test]
    fn msi_with_redirection_hint_and_logical_destination_uses_lowest_priority() {
        let message = msi_message(0xfee0_300c, 0x31).unwrap();
        assert_eq!(message.delivery, DeliveryMode::LowestPriority);
    }

    #[test]
    fn invalid_msi_is_rejected() {
        assert_eq!(msi_message(0xfed0_0000, 0x31), None);
        assert_eq!(msi_message(0x1_fee0_0000, 0x31), None);
        assert_eq!(
            msi_message(0xfee0_0000, 0x0331),
            None,
            "reserved delivery mode"
        );
        assert_eq!(msi_message(0xfee0_0000, 0x8031), None, "level deassert");
    }
}
