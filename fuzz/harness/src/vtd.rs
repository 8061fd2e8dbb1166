//! A configured IOMMU whose driver damages registers, tables and the invalidation queue, with
//! arbitrary requests from devices.

mod tables;

use ::vtd::ats::PageRequest;
use ::vtd::registers::*;
use ::vtd::shadow::Shadow;
use ::vtd::{
    AccessKind, Capabilities, DomainId, EVENTS_MAX, Event, Features, Iova, Pasid, Request, Scope,
    SourceId, Unit,
};
use arbitrary::{Result, Unstructured};

use crate::Reached;
use crate::damage::{damaged, rarely_damaged};
use crate::memory::Memory;

const GOALS: &[&str] = &[
    "legacy mode",
    "second stage",
    "first stage",
    "nested",
    "pass-through",
    "device TLB filled",
    "fault recorded",
    "invalidation",
    "interrupt remapped",
    "interrupt posted",
    "page request",
    "shadow mapping",
];

pub(crate) struct Machine {
    pub(crate) unit: Unit,
    memory: Memory,
    scalable: bool,
    shadow: Shadow,
    mapped: Mapped,
    /// Shadowing a large range takes thousands of table walks, so few inputs may do it, and once.
    may_shadow_all: bool,
    reached: Reached,
}

/// Drives a unit with `data`.
pub fn vtd(data: &[u8]) -> Reached {
    let mut u = Unstructured::new(data);
    let mut machine = Machine::new(&mut u);
    machine.run(&mut u, usize::MAX);
    machine.check();
    let (counters, mut reached) = (machine.unit.counters(), machine.reached);
    reached.add("fault recorded", counters.faults_recorded);
    reached.add("invalidation", counters.descriptors);
    reached.add(
        "interrupt remapped",
        counters.interrupts_remapped - counters.interrupts_posted,
    );
    reached.add("interrupt posted", counters.interrupts_posted);
    reached.add("page request", counters.page_requests);
    reached
}

impl Machine {
    /// Enables translation, queued invalidation, interrupt remapping and all interrupts.
    pub(crate) fn new(u: &mut Unstructured<'_>) -> Self {
        // The length decides, because the fuzzer would keep a flag set that adds coverage.
        let may_shadow_all = u.len() % 64 == 63;
        let [flags, sizes]: [u8; 2] = u.arbitrary().unwrap_or_default();
        let flag = |bit: u8| flags >> bit & 1 != 0;
        let scalable = flag(0);
        let mut capabilities = if scalable || flag(1) {
            Capabilities::scalable()
        } else {
            Capabilities::legacy()
        };
        capabilities.features.set(Features::CACHING_MODE, flag(2));
        capabilities
            .features
            .set(Features::COLLAPSE_FAULTS, flag(3));
        capabilities.fault_records = u16::from(sizes % 8) + 1;
        capabilities.iotlb_entries = 4 << (sizes / 8 % 7);
        capabilities.domain_bits = 4;
        capabilities.address_mask_max = if flag(6) { 52 } else { 18 };
        let mut machine = Self {
            unit: Unit::new(capabilities),
            memory: Memory::zeroed(),
            scalable,
            shadow: Shadow::new(SourceId(0), if flag(4) { 64 } else { 4 }),
            mapped: Mapped::default(),
            may_shadow_all,
            reached: Reached::new(GOALS),
        };
        tables::write(&machine.memory, scalable);
        for (register, value) in [
            (RTADDR, tables::ROOT | u64::from(scalable) << 10),
            (
                IQA,
                tables::INVALIDATIONS | if scalable { IQA_DW } else { 0 },
            ),
            (
                IRTA,
                tables::INTERRUPTS | if flag(5) { IRTA_EIME } else { 0 } | 9,
            ),
            (PQA, tables::PAGE_REQUESTS),
            (FECTL, 0),
            (IECTL, 0),
            (PECTL, 0),
        ] {
            machine.write_quad(register, value);
        }
        machine.enable();
        machine
    }

    /// Runs at most `steps` steps.
    pub(crate) fn run(&mut self, u: &mut Unstructured<'_>, steps: usize) {
        for _ in 0..steps {
            if u.is_empty() || self.step(u).is_err() {
                break;
            }
        }
    }

    /// Also loads the table addresses, which empties the caches.
    fn enable(&mut self) {
        self.write_quad(GCMD, (SRTP | SIRTP | TE | QIE | IRE).into());
    }

    fn read_quad(&mut self, register: u64) -> u64 {
        let mut bytes = [0; 8];
        self.unit.read(register, &mut bytes);
        u64::from_le_bytes(bytes)
    }

    fn write_quad(&mut self, register: u64, value: u64) {
        self.unit
            .write(&*self.memory, register, &value.to_le_bytes());
    }

    fn step(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        match u.int_in_range(0..=15_u8)? {
            0..=3 => self.dma(u)?,
            4..=5 => self.submit(u)?,
            6..=7 => self.interrupt(u)?,
            8 => self.translate_for_a_device(u)?,
            9 => self.ask_for_a_page(u)?,
            10 => self.take_events(),
            11..=12 => tables::damage(u, &self.memory)?,
            13 => self.access_a_register(u)?,
            14 => self.damage_a_register(u)?,
            _ => self.update_shadow(Scope::Pages {
                domain: DomainId(1),
                address: Iova(address(u)? & !0xfff),
                bytes: 0x1000,
            }),
        }
        Ok(())
    }

    fn damage_a_register(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        const REGISTERS: &[u64] = &[
            RTADDR, IRTA, IQA, IQT, PQA, PQH, PQT, PRS, CCMD, IVA, IOTLB, FSTS, ICS, GCMD,
        ];
        let register = *u.choose(REGISTERS)?;
        let value = damaged(u, self.read_quad(register))?;
        self.write_quad(register, value);
        if u.arbitrary()? {
            self.enable();
        }
        Ok(())
    }

    fn access_a_register(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let offset = if u.ratio(1, 8)? {
            u.arbitrary()?
        } else {
            u.int_in_range(0..=0x90_u64)? * 4
        };
        let length = *u.choose(&[4, 8, 8, 1, 3])?;
        let data = u.bytes(length)?;
        self.unit.write(&*self.memory, offset, data);
        self.unit.read(offset, &mut [0; 8][..length]);
        Ok(())
    }

    fn submit(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let tail = self.read_quad(IQT) & 0xff0;
        self.memory
            .set_words(tables::INVALIDATIONS + tail, tables::descriptor(u)?);
        let width = if self.scalable { 32 } else { 16 };
        self.write_quad(IQT, (tail + width) % 0x1000);
        Ok(())
    }

    fn request(&self, u: &mut Unstructured<'_>) -> Result<Request> {
        Ok(Request {
            source_id: SourceId(id(u)?),
            pasid: if u.ratio(1, 3)? {
                Pasid::new(id(u)?.into())
            } else {
                None
            },
            address: Iova(address(u)?),
            kind: *u.choose(&[AccessKind::Read, AccessKind::Write, AccessKind::ReadWrite])?,
            privileged: u.arbitrary()?,
        })
    }

    /// Checks that a successful translation has the requested permissions, avoids the interrupt
    /// range and succeeds again.
    fn dma(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let request = self.request(u)?;
        let Ok(found) = self.unit.translate(&*self.memory, &request) else {
            return Ok(());
        };
        assert!(found.read || request.kind == AccessKind::Write);
        assert!(found.write || request.kind == AccessKind::Read);
        assert!(found.contiguous() > 0);
        if self.unit.is_translation_enabled() {
            assert_ne!(found.address >> 20, 0xfee);
            let again = self.unit.translate(&*self.memory, &request);
            assert_eq!(again.map(|found| found.address), Ok(found.address));
            let pasid = request
                .pasid
                .map_or_else(|| request.source_id.0.into(), Pasid::number);
            if !self.scalable {
                self.reached.add("legacy mode", found.inside_bits == 12);
            } else if let Some(goal) = tables::PASID_TYPES.get(pasid as usize) {
                self.reached.add(goal, true);
            }
        }
        Ok(())
    }

    fn interrupt(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        // The remappable format, with a handle.
        let handle = u64::from(id(u)?);
        let [offset] = rarely_damaged(u, [handle << 5 | 0x10])?;
        let address = 0xfee0_0000 | offset & 0xf_ffff;
        let _ = self
            .unit
            .remap(&*self.memory, SourceId(id(u)?), address, u.arbitrary()?);
        Ok(())
    }

    fn translate_for_a_device(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let request = self.request(u)?;
        if let Ok(found) = self.unit.translate_ats(&*self.memory, &request) {
            assert!(request.kind != AccessKind::Read || !found.write);
            self.reached.add("device TLB filled", found.read);
        }
        let (source, address) = (request.source_id, request.address.0);
        let _ = self
            .unit
            .check_translated(&*self.memory, source, address, request.kind);
        Ok(())
    }

    fn ask_for_a_page(&mut self, u: &mut Unstructured<'_>) -> Result<()> {
        let request = self.request(u)?;
        let asked = PageRequest {
            source_id: request.source_id,
            pasid: request.pasid,
            address: request.address,
            read: u.arbitrary()?,
            write: u.arbitrary()?,
            privileged: request.privileged,
            group: u.arbitrary()?,
            last: u.arbitrary()?,
        };
        let _ = self.unit.request_page(&*self.memory, &asked);
        Ok(())
    }

    fn take_events(&mut self) {
        while let Some(event) = self.unit.next_event() {
            if let Event::MappingsChanged(scope) = event {
                self.update_shadow(scope);
            }
        }
        self.unit.process(&*self.memory);
    }

    fn update_shadow(&mut self, scope: Scope) {
        let is_small = matches!(
            scope,
            Scope::Pages {
                bytes: ..=0x8000,
                ..
            }
        );
        if is_small || std::mem::take(&mut self.may_shadow_all) {
            let _ = self
                .shadow
                .update(&mut self.unit, &*self.memory, scope, &mut self.mapped);
            assert_eq!(self.mapped.0, self.shadow.mappings().count());
            self.reached.add("shadow mapping", self.mapped.0 > 0);
        }
    }

    fn check(&self) {
        let state = self.unit.state();
        assert!(state.events.len() <= EVENTS_MAX + 16);
        let restored = Unit::restore(*self.unit.capabilities(), &state);
        assert!(
            restored.is_ok(),
            "a unit can restore its own state: {restored:?}"
        );
    }
}

/// A source ID, PASID or interrupt handle, mostly one that the tables have.
fn id(u: &mut Unstructured<'_>) -> Result<u16> {
    match u.arbitrary::<u8>()? {
        240.. => u.arbitrary(),
        byte => Ok((byte % 4).into()),
    }
}

/// An I/O virtual address, mostly a mapped one.
fn address(u: &mut Unstructured<'_>) -> Result<u64> {
    let base = *u.choose(&[0, 0, 0, 0, 1 << 21, 1 << 30, 0xfee0_0000])?;
    let page = u.int_in_range(0..=16_u64)?;
    rarely_damaged(u, [base | page << 12]).map(|[address]| address)
}

/// Counts mappings.
#[derive(Default)]
struct Mapped(usize);

impl ::vtd::shadow::MappingObserver for Mapped {
    fn map(&mut self, _: Iova, _: ::vtd::shadow::Mapping) {
        self.0 += 1;
    }

    fn unmap(&mut self, _: Iova, _: ::vtd::shadow::Mapping) {
        self.0 -= 1;
    }
}
