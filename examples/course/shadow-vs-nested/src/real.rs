//! Runs a real kernel in x86-dbt, and simulates each design as if it ran this guest.
//!
//! The processor reports each TLB miss, load of CR3, INVLPG and write to a page table when it
//! happens. All designs receive the same events, and none affects the guest.

use std::cell::RefCell;
use std::path::Path;
use std::rc::Rc;

use anyhow::{Context as _, Result, bail};
use guest_paging::ept;
use guest_paging::nested::{BackingMemory, Layer, Purpose, Stage, StageAccess, Trace};
use guest_paging::tlb::{Invpcid, Tag, Tlb};
use guest_paging::vm_memory::{GuestAddress, GuestMemoryMmap};
use guest_paging::x86::{self, Access, AccessKind, Context, PagingMode, Privilege};
use guest_paging::{Exchange, Gpa, Gva, Observer, PinnedMemory, Reference, TableMemory, Unbacked};
use machine::engines::{IdleTime, PagingObserver};

use crate::load::Linux;
use crate::machine as model;
use crate::machine::Cost;
use crate::nested::{capabilities, fill};
use crate::on_shadow::run_to_power_off;
use crate::shadowed::{AccessOutcome, Shadowed};
use crate::{Args, shadow_policies};

/// Boots the kernel, runs it until it powers off, and returns the cost of each design.
pub(crate) fn costs(kernel: &Path, args: &Args) -> Result<(String, Vec<(&'static str, Cost)>)> {
    let bytes = u64::from(args.memory) << 20;
    let linux = Linux::read(kernel, args)?;
    if linux.is_32_bit() {
        bail!("only 64-bit kernels can be observed; run this one with --shadow");
    }
    let mut machine = linux.boot()?.time(IdleTime::CatchUp).build()?;
    let ram = machine.ram().clone();
    // Lives as long as the program, because the observer must outlive all borrows.
    let ram: &'static GuestMemoryMmap = Box::leak(Box::new(ram));
    let designs = Rc::new(RefCell::new(Designs::new(ram, bytes >> 12)?));
    let (engine, _) = machine.parts_mut();
    engine.observe_paging(Box::new(EventForwarder(Rc::clone(&designs))));
    run_to_power_off(&mut machine)?;
    let mut designs = designs.borrow_mut();
    let costs = designs.costs();
    for (name, shadowed) in &mut designs.shadows {
        shadowed.check().with_context(|| (*name).to_owned())?;
    }
    if designs.wrong != 0 {
        bail!(
            "{} translations of shadows differ from the guest's",
            designs.wrong
        );
    }
    let name = kernel.file_name().context("a file")?.to_string_lossy();
    let title = format!(
        "{name}, {} M instructions, {} misses of x86-dbt's TLB, {} frames with tables, {} exits to devices",
        machine.cost().instructions / 1_000_000,
        designs.misses,
        designs.tables.count,
        designs.shadows[0].1.device_exits(),
    );
    Ok((title, costs))
}

struct Designs {
    memory: PinnedMemory<'static>,
    shadows: Vec<(&'static str, Shadowed<'static>)>,
    /// For each of `shadows`, whether it must emulate the current write.
    emulating: Vec<bool>,
    nested: Nested,
    tables: Tables,
    misses: u64,
    /// Translations through the shadow that differ from a walk of the guest's tables at that time.
    wrong: u64,
}

impl Designs {
    fn new(ram: &'static GuestMemoryMmap, frames: u64) -> Result<Self> {
        let mut shadows = Vec::new();
        for (name, config, announced) in shadow_policies(frames)? {
            shadows.push((name, Shadowed::new(ram, config, announced)?));
        }
        Ok(Self {
            memory: PinnedMemory::new(ram)?,
            emulating: vec![false; shadows.len()],
            shadows,
            nested: Nested::new(ram, frames)?,
            tables: Tables {
                known: vec![false; usize::try_from(frames)?],
                news: Vec::new(),
                count: 0,
            },
            misses: 0,
            wrong: 0,
        })
    }

    fn costs(&self) -> Vec<(&'static str, Cost)> {
        let device_exits = self.shadows[0].1.device_exits();
        let mut costs: Vec<_> = self
            .shadows
            .iter()
            .map(|(name, shadowed)| (*name, crate::machine::Machine::cost(shadowed)))
            .collect();
        let nested = Cost {
            exits: device_exits,
            references: self.nested.references,
            monitor_bytes: self.nested.table_bytes,
            ..Cost::default()
        };
        costs.push(("nested", nested));
        costs
    }

    fn missed(&mut self, context: &Context, gva: Gva, access: Access) {
        if context.mode() == PagingMode::Off {
            return;
        }
        // The frames that the walk reads are tables from now on.
        let walked = x86::probe(&self.memory, context, gva, access, &mut self.tables);
        let address = walked.ok().map(|found| found.gpa);
        let to_table =
            access.kind == AccessKind::Write && address.is_some_and(|gpa| self.tables.has(gpa));
        // Writes to a watched frame are never cached in the TLB, so each one is reported.
        self.misses += u64::from(!to_table);
        for ((_, shadowed), emulating) in self.shadows.iter_mut().zip(&mut self.emulating) {
            *emulating = to_table && shadowed.announces();
            if *emulating {
                continue;
            }
            match shadowed.missed(gva, access) {
                AccessOutcome::Emulate => *emulating = to_table,
                // Guest physical and host physical addresses are the same.
                AccessOutcome::At(at) => self.wrong += u64::from(address != Some(Gpa(at))),
                AccessOutcome::Elsewhere => {}
            }
        }
        self.nested.missed(context, gva, access);
    }
}

/// The frames that walks have read.
struct Tables {
    known: Vec<bool>,
    news: Vec<u64>,
    count: u64,
}

impl Tables {
    fn has(&self, gpa: Gpa) -> bool {
        let frame = usize::try_from(gpa.0 >> 12).ok();
        frame.is_some_and(|frame| self.known.get(frame) == Some(&true))
    }
}

impl Observer for Tables {
    fn reference(&mut self, reference: Reference) {
        let frame = usize::try_from(reference.at.0 >> 12).ok();
        if let Some(known) = frame.and_then(|frame| self.known.get_mut(frame))
            && !*known
        {
            *known = true;
            self.count += 1;
            self.news.push(reference.at.0 & !0xfff);
        }
    }
}

/// Forwards the processor's events to all designs.
struct EventForwarder(Rc<RefCell<Designs>>);

impl PagingObserver for EventForwarder {
    fn missed(&mut self, context: &Context, gva: Gva, access: Access) {
        self.0.borrow_mut().missed(context, gva, access);
    }

    fn root_loaded(&mut self, context: &Context) {
        let mut designs = self.0.borrow_mut();
        for (_, shadowed) in &mut designs.shadows {
            shadowed.load_root(context);
        }
        designs.nested.flush(false);
    }

    fn registers_changed(&mut self, context: &Context) {
        let mut designs = self.0.borrow_mut();
        if context.mode() != PagingMode::Off {
            for (_, shadowed) in &mut designs.shadows {
                shadowed.take_registers(context);
            }
        }
        designs.nested.flush(true);
    }

    fn page_flushed(&mut self, _: &Context, gva: Gva) {
        let mut designs = self.0.borrow_mut();
        for (_, shadowed) in &mut designs.shadows {
            shadowed.flush_page(gva);
        }
        designs.nested.flush_page(gva);
    }

    fn written(&mut self, _: &Context, gpa: u64, len: u64) {
        let designs = &mut *self.0.borrow_mut();
        for ((_, shadowed), emulating) in designs.shadows.iter_mut().zip(&designs.emulating) {
            if *emulating {
                shadowed.emulated(gpa, len);
            }
        }
    }

    fn take_watched(&mut self) -> Vec<u64> {
        std::mem::take(&mut self.0.borrow_mut().tables.news)
    }
}

/// The guest with an EPT, which is stored where the guest has no memory.
struct Nested {
    memory: CombinedMemory,
    ept: ept::Context,
    tlb: Tlb,
    references: u64,
    table_bytes: u64,
}

impl Nested {
    fn new(ram: &'static GuestMemoryMmap, frames: u64) -> Result<Self> {
        let root = EPT_BASE >> 12;
        let tables = frames.div_ceil(512);
        let directories = tables.div_ceil(512);
        let table_bytes = (2 + directories + tables) << 12;
        let size = usize::try_from(table_bytes)?;
        let own = GuestMemoryMmap::from_ranges(&[(GuestAddress(EPT_BASE), size)])?;
        let first = root + 2 + directories;
        fill(&own, root, 1, root + 1, 7)?;
        fill(&own, root + 1, directories, root + 2, 7)?;
        fill(&own, root + 2, tables, first, 7)?;
        fill(&own, first, frames, 0, 0x37)?;
        let own: &'static GuestMemoryMmap = Box::leak(Box::new(own));
        Ok(Self {
            memory: CombinedMemory {
                guest: PinnedMemory::new(ram)?,
                own: PinnedMemory::new(own)?,
            },
            ept: ept::Context::new(&capabilities(), EPT_BASE | 3 << 3 | 6)
                .expect("the EPTP selects 4 or 5 levels"),
            tlb: model::tlb(),
            references: 0,
            table_bytes,
        })
    }

    fn missed(&mut self, context: &Context, gva: Gva, access: Access) {
        let trace = Trace::default();
        let stack = Stage::new(1, &self.ept, BackingMemory::new(&self.memory, 1), &trace);
        let walks = self.tlb.counters().full_walks;
        let mut listener = &trace;
        let walked = self
            .tlb
            .translate(&stack, context, TAG, gva, access, &mut listener);
        if let Ok(translation) = walked
            && self.tlb.counters().full_walks != walks
        {
            let access = StageAccess {
                kind: access.kind,
                purpose: Purpose::Translated,
                user_address: access.privilege == Privilege::User,
            };
            // The address of a device has no translation; these exits are counted separately.
            let _device = stack.descend(translation.gpa, access);
        }
        self.references += trace.take().len() as u64;
    }

    fn flush(&mut self, globals: bool) {
        let what = if globals {
            Invpcid::AllContexts
        } else {
            Invpcid::SingleContext(0)
        };
        self.tlb.invpcid(TAG, what);
    }

    fn flush_page(&mut self, gva: Gva) {
        self.tlb.invlpg(TAG, gva);
    }
}

/// Guest memory at the low addresses, and the hypervisor's above it.
struct CombinedMemory {
    guest: PinnedMemory<'static>,
    own: PinnedMemory<'static>,
}

impl CombinedMemory {
    fn of(&self, at: Gpa) -> &PinnedMemory<'static> {
        if at.0 < EPT_BASE {
            &self.guest
        } else {
            &self.own
        }
    }
}

impl TableMemory for CombinedMemory {
    type Error = Unbacked;

    fn load_u32(&self, at: Gpa) -> Result<u32, Unbacked> {
        self.of(at).load_u32(at)
    }

    fn load_u64(&self, at: Gpa) -> Result<u64, Unbacked> {
        self.of(at).load_u64(at)
    }

    fn compare_exchange_u32(&self, at: Gpa, current: u32, new: u32) -> Exchange<u32, Unbacked> {
        self.of(at).compare_exchange_u32(at, current, new)
    }

    fn compare_exchange_u64(&self, at: Gpa, current: u64, new: u64) -> Exchange<u64, Unbacked> {
        self.of(at).compare_exchange_u64(at, current, new)
    }
}

const EPT_BASE: u64 = 1 << 36;
const TAG: Tag = Tag {
    vpid: 1,
    pcid: 0,
    nested_root: EPT_BASE,
};
