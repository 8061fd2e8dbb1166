//! Address translation as described in the manuals: slow, one rule after the other, and structured
//! differently from the walker. It first collects the entries for the address, then checks the
//! whole list.
#![expect(
    clippy::cast_possible_truncation,
    reason = "indexes and keys are few bits"
)]

use crate::x86::{Access, AccessKind, Pdptes, Privilege, Processor, Registers, Vendor};

/// Memory as a list of pieces, each with its start address and bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Image(pub Vec<(u64, Vec<u8>)>);

/// The result of an access.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// The access is allowed.
    Mapped(Mapped),
    /// The access raises #PF.
    PageFault {
        /// The error code.
        error_code: u32,
        /// The faulting address.
        cr2: u64,
    },
    /// The address is not canonical, so the access raises #GP or #SS.
    NonCanonical,
    /// An entry is outside memory.
    Absent {
        /// The level of its table.
        level: u8,
        /// The entry's address.
        at: u64,
    },
}

/// A successful translation.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Mapped {
    /// The guest physical address.
    pub gpa: u64,
    /// The page size in bytes.
    pub size: u64,
    /// R/W is set at every level.
    pub writable: bool,
    /// U/S is set at every level.
    pub user: bool,
    /// No level forbids execution.
    pub executable: bool,
    /// The page is global.
    pub global: bool,
    /// The leaf's dirty flag.
    pub dirty: bool,
    /// The protection key.
    pub key: u8,
}

/// The processor, its registers, and one access.
#[derive(Clone, Copy, Debug)]
pub struct WalkRequest {
    /// The CPU's vendor and features.
    pub processor: Processor,
    /// The paging registers.
    pub registers: Registers,
    /// The linear address.
    pub gva: u64,
    /// The kind and privilege of the access.
    pub access: Access,
    /// Whether accessed and dirty flags are set.
    pub marking: bool,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Mode {
    Bits32,
    Pae,
    Long { levels: u8 },
}

/// An entry that takes part in the translation.
#[derive(Clone, Copy, Debug)]
struct Used {
    level: u8,
    at: Option<u64>,
    value: u64,
}

impl WalkRequest {
    /// Translates the address, and updates the flags in `image`.
    pub fn translate_in(&self, image: &mut Image) -> Outcome {
        let Some(mode) = self.mode() else {
            return Outcome::Mapped(self.mapping_without_paging());
        };
        if let Mode::Long { levels } = mode {
            let highest = 11 + 9 * levels;
            let sign = is_bit_set(self.gva, highest);
            if (highest..64).any(|bit| is_bit_set(self.gva, bit) != sign) {
                return Outcome::NonCanonical;
            }
        }
        match self.collect_entries(mode, image) {
            Ok(used) => self.check_access(mode, &used, image),
            Err(outcome) => outcome,
        }
    }

    fn mode(&self) -> Option<Mode> {
        let Registers { cr0, cr4, efer, .. } = self.registers;
        if !is_bit_set(cr0, 31) {
            return None;
        }
        Some(
            match (
                is_bit_set(cr4, 5),
                is_bit_set(efer, 10),
                is_bit_set(cr4, 12),
            ) {
                (false, _, _) => Mode::Bits32,
                (true, false, _) => Mode::Pae,
                (true, true, false) => Mode::Long { levels: 4 },
                (true, true, true) => Mode::Long { levels: 5 },
            },
        )
    }

    fn mapping_without_paging(&self) -> Mapped {
        Mapped {
            gpa: self.gva % (1 << 32),
            size: 4096,
            writable: true,
            user: true,
            executable: true,
            global: false,
            dirty: true,
            key: 0,
        }
    }

    /// Walks the page tables, and returns the entries used. Each entry that references a table is
    /// marked as accessed when the walk passes it.
    fn collect_entries(&self, mode: Mode, image: &mut Image) -> Result<Vec<Used>, Outcome> {
        let mut used = Vec::new();
        let mut table = extract_bits(self.registers.cr3, 12, 51) << 12;
        let mut level = match mode {
            Mode::Bits32 => 2,
            Mode::Pae => 3,
            Mode::Long { levels } => levels,
        };
        if mode == Mode::Bits32 {
            table %= 1 << 32;
        }
        if mode == Mode::Pae {
            table = extract_bits(self.registers.cr3, 5, 31) << 5;
        }
        loop {
            let (size, index) = match (mode, level) {
                (Mode::Bits32, 2) => (4, extract_bits(self.gva, 22, 31)),
                (Mode::Bits32, _) => (4, extract_bits(self.gva, 12, 21)),
                (Mode::Pae, 3) => (8, extract_bits(self.gva, 30, 31)),
                (_, 5) => (8, extract_bits(self.gva, 48, 56)),
                (_, 4) => (8, extract_bits(self.gva, 39, 47)),
                (_, 3) => (8, extract_bits(self.gva, 30, 38)),
                (_, 2) => (8, extract_bits(self.gva, 21, 29)),
                (_, _) => (8, extract_bits(self.gva, 12, 20)),
            };
            let at = table + index * size;
            let (at, value) = match (mode, level, self.registers.pdptes) {
                (Mode::Pae, 3, Pdptes::Latched(pdptes)) => (None, pdptes[index as usize]),
                _ => match image.read(at, size as usize) {
                    Some(value) => (Some(at), value),
                    None => return Err(Outcome::Absent { level, at }),
                },
            };
            if !is_bit_set(value, 0) {
                return Err(self.page_fault(false, false, false));
            }
            let reserved = self.reserved_bits(mode, level, value);
            if reserved.iter().any(|&n| is_bit_set(value, n)) {
                return Err(self.page_fault(true, true, false));
            }
            used.push(Used { level, at, value });
            if level == 1 || self.maps_page(mode, level, value) {
                return Ok(used);
            }
            if let (Some(at), true) = (at, self.marking && !(mode == Mode::Pae && level == 3)) {
                image.set_bits(at, &[5]);
            }
            table = extract_bits(value, 12, if mode == Mode::Bits32 { 31 } else { 51 }) << 12;
            level -= 1;
        }
    }

    fn maps_page(&self, mode: Mode, level: u8, value: u64) -> bool {
        match (mode, level) {
            (Mode::Bits32, 2) => is_bit_set(value, 7) && is_bit_set(self.registers.cr4, 4),
            (Mode::Pae, 2) | (Mode::Long { .. }, 2 | 3) => is_bit_set(value, 7),
            _ => false,
        }
    }

    /// Returns the positions of the reserved bits of an entry, which must be zero.
    fn reserved_bits(&self, mode: Mode, level: u8, value: u64) -> Vec<u8> {
        let m = self.processor.maxphyaddr;
        let mut reserved: Vec<u8> = Vec::new();
        match mode {
            Mode::Bits32 => {
                if level == 2 && self.maps_page(mode, level, value) {
                    if self.processor.pse36 {
                        let m = m.min(40);
                        reserved.extend(m - 19..=21);
                    } else {
                        reserved.extend(13..=21);
                    }
                }
            }
            Mode::Pae => {
                reserved.extend(m..=62);
                if level == 3 {
                    reserved.extend([1, 2, 5, 6, 7, 8, 63]);
                }
            }
            Mode::Long { .. } => reserved.extend(m..=51),
        }
        if mode != Mode::Bits32 && !is_bit_set(self.registers.efer, 11) {
            reserved.push(63);
        }
        if let Mode::Long { .. } = mode {
            if level >= 4 {
                reserved.push(7);
                if self.processor.vendor == Vendor::Amd {
                    reserved.push(8);
                }
            }
            if level == 3 && !self.processor.gib_pages {
                reserved.push(7);
            }
        }
        if mode != Mode::Bits32 && self.maps_page(mode, level, value) {
            reserved.extend(13..=if level == 2 { 20 } else { 29 });
        }
        reserved
    }

    /// Decides whether the access is permitted, and marks the leaf.
    fn check_access(&self, mode: Mode, used: &[Used], image: &mut Image) -> Outcome {
        let leaf = *used.last().expect("a walk uses at least one entry");
        // Skip the PDPTE of PAE paging, because it has no permission bits (SDM 4.4.1).
        let rights: Vec<u64> = used
            .iter()
            .filter(|used| !(mode == Mode::Pae && used.level == 3))
            .map(|used| used.value)
            .collect();
        let writable = rights.iter().all(|&value| is_bit_set(value, 1));
        let user = rights.iter().all(|&value| is_bit_set(value, 2));
        let executable = mode == Mode::Bits32 || !rights.iter().any(|&value| is_bit_set(value, 63));

        let Registers {
            cr0,
            cr4,
            pkru,
            pkrs,
            ..
        } = self.registers;
        let (wp, pge) = (is_bit_set(cr0, 16), is_bit_set(cr4, 7));
        let (smep, smap, pke, pks) = (
            is_bit_set(cr4, 20),
            is_bit_set(cr4, 21),
            is_bit_set(cr4, 22),
            is_bit_set(cr4, 24),
        );
        let Access {
            kind,
            privilege,
            ac,
        } = self.access;
        let user_mode = privilege == Privilege::User;
        let explicit = privilege != Privilege::ImplicitSupervisor;
        let write = kind == AccessKind::Write;
        let data = kind != AccessKind::Fetch;

        // SDM 4.6.1.
        let smap_forbids = smap && !(explicit && ac);
        let allowed = match (user_mode, user, kind) {
            (false, false, AccessKind::Read) => true,
            (false, true, AccessKind::Read) => !smap_forbids,
            (false, false, AccessKind::Write) => !wp || writable,
            (false, true, AccessKind::Write) => !smap_forbids && (!wp || writable),
            (false, false, AccessKind::Fetch) => executable,
            (false, true, AccessKind::Fetch) => !smep && executable,
            (true, false, _) => false,
            (true, true, AccessKind::Read) => true,
            (true, true, AccessKind::Write) => writable,
            (true, true, AccessKind::Fetch) => executable,
        };

        // SDM 4.6.2.
        let long = matches!(mode, Mode::Long { .. });
        let key = if long && (pke || pks) {
            extract_bits(leaf.value, 59, 62)
        } else {
            0
        };
        let pair = match (long, user) {
            (true, true) if pke => pkru >> (2 * key) & 3,
            (true, false) if pks => pkrs >> (2 * key) & 3,
            _ => 0,
        };
        let access_disabled = pair & 1 == 1;
        let write_disabled = pair & 2 == 2 && (wp || user_mode);
        let key_forbids = data && (access_disabled || write && write_disabled);

        if !allowed || key_forbids {
            return self.page_fault(true, false, key_forbids);
        }
        if self.marking {
            let at = leaf.at.expect("a PDPTE maps no page");
            image.set_bits(at, if write { &[5, 6] } else { &[5] });
        }
        let (gpa, size) = self.gpa_and_page_size(mode, leaf);
        Outcome::Mapped(Mapped {
            gpa,
            size,
            writable,
            user,
            executable,
            global: is_bit_set(leaf.value, 8) && pge,
            dirty: is_bit_set(leaf.value, 6) || write && self.marking,
            key: key as u8,
        })
    }

    fn gpa_and_page_size(&self, mode: Mode, leaf: Used) -> (u64, u64) {
        let shift = match (mode, leaf.level) {
            (_, 1) => 12,
            (Mode::Bits32, _) => 22,
            (_, 2) => 21,
            _ => 30,
        };
        let size = 1 << shift;
        let mut page = extract_bits(leaf.value, shift, 51) << shift;
        if shift == 22 {
            page = extract_bits(leaf.value, 22, 31) << 22 | extract_bits(leaf.value, 13, 20) << 32;
        }
        (page + self.gva % size, size)
    }

    /// SDM 4.7.
    fn page_fault(&self, present: bool, reserved: bool, key: bool) -> Outcome {
        let Registers { cr4, efer, .. } = self.registers;
        let fetch = self.access.kind == AccessKind::Fetch;
        let reports_fetch = is_bit_set(cr4, 20) || is_bit_set(cr4, 5) && is_bit_set(efer, 11);
        let flags = [
            present,
            self.access.kind == AccessKind::Write,
            self.access.privilege == Privilege::User,
            reserved,
            fetch && reports_fetch,
            key,
        ];
        let error_code = (0..).zip(flags).map(|(n, flag)| u32::from(flag) << n).sum();
        Outcome::PageFault {
            error_code,
            cr2: self.gva,
        }
    }
}

impl Image {
    fn bytes_at(&mut self, at: u64, size: usize) -> Option<&mut [u8]> {
        self.0.iter_mut().find_map(|(base, bytes)| {
            let offset = usize::try_from(at.checked_sub(*base)?).ok()?;
            bytes.get_mut(offset..offset.checked_add(size)?)
        })
    }

    fn read(&mut self, at: u64, size: usize) -> Option<u64> {
        let bytes = self.bytes_at(at, size)?;
        Some(
            bytes
                .iter()
                .rev()
                .fold(0, |value, &byte| value << 8 | u64::from(byte)),
        )
    }

    /// Sets the given bits of the entry at `at`. All of them must be in its lowest byte.
    fn set_bits(&mut self, at: u64, numbers: &[u8]) {
        let bytes = self.bytes_at(at, 1).expect("the entry was read");
        for number in numbers {
            bytes[0] |= 1 << number;
        }
    }
}

fn is_bit_set(value: u64, number: u8) -> bool {
    value >> number & 1 == 1
}

/// Bits `low` to `high`, inclusive.
fn extract_bits(value: u64, low: u32, high: u32) -> u64 {
    (value >> low) & (u64::MAX >> (63 - (high - low)))
}
