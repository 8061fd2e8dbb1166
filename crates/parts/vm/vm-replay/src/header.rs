//! The header of a log: the requirements for replaying the run.

use std::fmt;

use twox_hash::XxHash3_64;

/// Major and minor version of written logs. Logs with a known major version and any minor version
/// can be read.
pub const VERSION: (u16, u16) = (1, 2);

const MAGIC: [u8; 8] = *b"\x89VMPLAY\n";
pub(crate) const LENGTH: usize = 80;

/// The properties that a machine needs to replay a run.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
#[cfg_attr(feature = "serde", derive(serde::Serialize, serde::Deserialize))]
pub struct Header {
    /// A hash of the VM's configuration, such as devices and disk images.
    pub configuration: [u8; 16],
    /// Seed of the VM's RNG.
    pub seed: u64,
    /// Time of day at the start, in seconds since 1970.
    pub time_of_day: u64,
    /// Nanoseconds per instruction. Other durations are allowed, but make the encoded positions
    /// longer.
    pub ns_per_tick: u64,
    /// The vendor of the host's processor, as reported by CPUID. Behaviour that processors leave
    /// undefined may depend on it.
    pub vendor: [u8; 12],
    /// The family of the host's processor.
    pub family: u32,
}

/// Why a log cannot be opened.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[non_exhaustive]
pub enum OpenError {
    /// The data does not start like a log, or is too short.
    #[error("this is not a recorded run of a machine")]
    NotALog,
    /// The log's format has a later major version.
    #[error("the log has format version {found}, and this program reads {known}")]
    Version {
        /// The version of the log.
        found: u16,
        /// The latest known version.
        known: u16,
    },
    /// The header's checksum is wrong.
    #[error("the header of the log is damaged: its checksum does not match")]
    Damaged,
}

/// A difference between a machine and the recorded one.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
#[non_exhaustive]
pub enum Difference {
    /// Devices, memory or images differ: the replay will diverge.
    Configuration,
    /// The RNG seed differs: the replay will diverge.
    Seed,
    /// The time of day at the start differs: the replay will diverge.
    TimeOfDay,
    /// The duration of an instruction differs: the replay will diverge.
    Speed,
    /// The host's processor differs: the replay is correct unless the guest uses behaviour that
    /// processors leave undefined.
    Processor,
}

impl fmt::Display for Difference {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::Configuration => "the machine is built from other devices or images",
            Self::Seed => "the machine has other random numbers",
            Self::TimeOfDay => "the machine starts at another time of day",
            Self::Speed => "instructions take another time",
            Self::Processor => {
                "the host has another kind of processor: a guest that looks at undefined flags may take another way"
            }
        })
    }
}

impl Header {
    /// Returns the differences between `machine` and the requirements of this run.
    #[must_use]
    pub fn differences(&self, machine: &Self) -> Vec<Difference> {
        let processor = |header: &Self| (header.vendor, header.family);
        let pairs = [
            (
                self.configuration != machine.configuration,
                Difference::Configuration,
            ),
            (self.seed != machine.seed, Difference::Seed),
            (
                self.time_of_day != machine.time_of_day,
                Difference::TimeOfDay,
            ),
            (self.ns_per_tick != machine.ns_per_tick, Difference::Speed),
            (processor(self) != processor(machine), Difference::Processor),
        ];
        let different = pairs.into_iter().filter(|(differs, _)| *differs);
        different.map(|(_, difference)| difference).collect()
    }

    pub(crate) fn to_bytes(&self) -> Vec<u8> {
        let mut bytes = Vec::with_capacity(LENGTH);
        bytes.extend(MAGIC);
        bytes.extend(VERSION.0.to_le_bytes());
        bytes.extend(VERSION.1.to_le_bytes());
        bytes.extend(self.family.to_le_bytes());
        bytes.extend(self.configuration);
        for value in [self.seed, self.time_of_day, self.ns_per_tick] {
            bytes.extend(value.to_le_bytes());
        }
        bytes.extend(self.vendor);
        bytes.extend([0; 4]);
        bytes.extend(XxHash3_64::oneshot(&bytes).to_le_bytes());
        bytes
    }

    /// Returns the header and the minor version of a log.
    pub(crate) fn read(log: &[u8]) -> Result<(Self, u16), OpenError> {
        let bytes: &[u8; LENGTH] = log.first_chunk().ok_or(OpenError::NotALog)?;
        if bytes[..8] != MAGIC {
            return Err(OpenError::NotALog);
        }
        let found = u16::from_le_bytes(array(bytes, 8));
        if found != VERSION.0 {
            let known = VERSION.0;
            return Err(OpenError::Version { found, known });
        }
        if XxHash3_64::oneshot(&bytes[..72]) != u64::from_le_bytes(array(bytes, 72)) {
            return Err(OpenError::Damaged);
        }
        let header = Self {
            configuration: array(bytes, 16),
            seed: u64::from_le_bytes(array(bytes, 32)),
            time_of_day: u64::from_le_bytes(array(bytes, 40)),
            ns_per_tick: u64::from_le_bytes(array(bytes, 48)),
            vendor: array(bytes, 56),
            family: u32::from_le_bytes(array(bytes, 12)),
        };
        Ok((header, u16::from_le_bytes(array(bytes, 10))))
    }
}

/// Returns `N` bytes at an offset that is known to be valid.
fn array<const N: usize>(bytes: &[u8; LENGTH], at: usize) -> [u8; N] {
    std::array::from_fn(|index| bytes[at + index])
}
