//! Makes a block's unit: from a stored template, from that of another address, or from a new one.

use std::rc::Rc;

use smallvec::SmallVec;

use super::cache::Translator;
use super::links::Link;
use super::profiling;
#[cfg(debug_assertions)]
use super::relocation_check::Origin;
use super::unit::Unit;
use crate::check::Violation;
use crate::codegen::conditions::{Conditions, Generated, Profile};
use crate::codegen::entry_check::with_entry_check;
use crate::codegen::lower::Lowering;
use crate::codegen::site::Site;
use crate::codegen::template::{Instance, Region, Template};
use crate::codegen::unit::{Mode, UnitId};
use crate::exec::block::Block;
use crate::memory::layout::UnitPages;
use crate::memory::pages::PAGE;
use crate::memory::ram::HostPage;
use crate::store::record::{self, Query};

/// Maximum number of links before all code is dropped, as their numbers are part of the code.
const LINKS_MAX: usize = 1 << 22;

impl Translator {
    pub(crate) fn conditions(&self, mode: Mode, is_unshared: bool) -> Conditions {
        Conditions {
            mode,
            policy: self.policy(is_unshared),
            has_vex: self.has_vex,
        }
    }

    /// Like `conditions`, with the pins of the second tier.
    pub(super) fn conditions_of(&self, block: &Block, mode: Mode, is_unshared: bool) -> Conditions {
        let mut conditions = self.conditions(mode, is_unshared);
        conditions.policy.hot_pins = self.hot_units.pins(block, mode).filter(|_| !is_unshared);
        conditions
    }

    /// Places host code for `block`; `None` if the code cache is full or the code is rejected. The
    /// store is only used if the block's `page` is given.
    pub(crate) fn place(
        &mut self,
        block: &Rc<Block>,
        (mode, is_unshared): (Mode, bool),
        pages: UnitPages,
        page: Option<HostPage>,
    ) -> Option<UnitId> {
        let conditions = self.conditions_of(block, mode, is_unshared);
        // The second tier depends on the samples of this run.
        let page = page.filter(|_| conditions.policy.hot_pins.is_none() && !block.is_trace);
        let profile = Profile {
            taken: block.taken(),
            trapping: block.trapping(),
            is_called: block.is_called() && !is_unshared,
        };
        let (offset, rip) = ((block.gpa() % PAGE) as u16, block.rip());
        let query = page.map(|page| Query {
            page,
            offset,
            rip,
            conditions,
        });
        if let Some(stored) = query.and_then(|query| self.load(block, query, profile)) {
            // Only code that the checker accepts is compared: the rest may be damaged on purpose.
            let copy = cfg!(debug_assertions).then(|| stored.clone());
            match self.insert(block, stored, pages) {
                Ok(unit) => {
                    copy.inspect(|copy| self.assert_is_as_new(block, copy));
                    self.store.as_ref().inspect(|store| store.count_load());
                    return unit;
                }
                Err(violation) => log::debug!("a stored translation is rejected: {violation}"),
            }
        }
        let generated = self.copy_or_generate(block, conditions, profile);
        if let Some((store, query)) = self.store.as_ref().zip(query) {
            let encode = |out: &mut _| record::encode(&block.ops.source(), &generated, out);
            store.file().add(query.key(), encode);
        }
        let placed = self.insert(block, generated, pages);
        placed
            .map_err(|violation| self.reject(block, mode, violation))
            .ok()?
    }

    /// The stored translation of exactly this block.
    fn load(&mut self, block: &Rc<Block>, query: Query, profile: Profile) -> Option<Generated> {
        if let Some((owner, loaded)) = self.loaded.take()
            && Rc::ptr_eq(&owner, block)
            && loaded.template.rip == query.rip
            && loaded.suits(query.conditions, profile)
        {
            return Some(loaded);
        }
        self.store
            .as_ref()?
            .file()
            .find(query.key(), &mut self.record, |record| {
                let (source, stored) = query.decode(record)?;
                (stored.suits(query.conditions, profile) && source == block.ops.source())
                    .then_some(stored)
            })
    }

    /// Copies the translation of these bytes at another address, if there is one.
    fn copy_or_generate(
        &self,
        block: &Block,
        conditions: Conditions,
        profile: Profile,
    ) -> Generated {
        if let Some(mut copy) = block
            .relocatable()
            .filter(|it| it.suits(conditions, profile))
            .cloned()
            && copy.template.relocate(block.rip())
        {
            self.assert_is_as_new(block, &copy);
            return copy;
        }
        let template = self.generate(block, conditions, profile);
        let generated = Generated {
            template,
            conditions,
            profile,
        };
        if block.is_moved() && block.relocatable().is_none() && self.can_move(&generated.template) {
            block.set_relocatable(generated.clone());
        }
        generated
    }

    pub(super) fn generate(
        &self,
        block: &Block,
        conditions: Conditions,
        profile: Profile,
    ) -> Template {
        let Conditions { mode, policy, .. } = conditions;
        let guest = self.guest_code(block, mode, profile.taken);
        let lowered = Lowering::new(&guest, mode, UnitId(0), policy).run();
        let called = profile.is_called.then_some(mode);
        with_entry_check(lowered, called, block.second_page().is_some(), block.rip())
    }

    /// With debug assertions, detects an input of translation that the conditions lack.
    fn assert_is_as_new(&self, block: &Block, reused: &Generated) {
        debug_assert_eq!(
            reused.template,
            self.generate(block, reused.conditions, reused.profile),
            "{:02x?}",
            block.bytes()
        );
    }

    fn can_move(&self, template: &Template) -> bool {
        // Coverage uses linear addresses.
        Region::of(template.rip) == Some(Region::Programs)
            && !template.is_fixed
            && !self.counts_edges
    }

    /// Checks and registers an instance; `None` if the code cache is full.
    fn insert(
        &mut self,
        block: &Rc<Block>,
        generated: Generated,
        pages: UnitPages,
    ) -> Result<Option<UnitId>, Violation> {
        let (mut template, Conditions { mode, policy, .. }) =
            (generated.template, generated.conditions);
        let (hot, cold) = template.lengths();
        let has_numbers = self.units.len() < Site::UNITS_MAX
            && self.links.len() + template.links.len() <= LINKS_MAX;
        let Some(at) = self.code.room(hot, cold).filter(|_| has_numbers) else {
            return Ok(None);
        };
        let id = UnitId(self.units.len() as u32);
        let instance = Instance {
            at,
            id,
            first_link: self.links.len() as u32,
            pages,
            is_relocatable: self.can_move(&template) && block.page.can_move(),
        };
        let mut unchecked = template.instantiate(mode, instance);
        if self.is_corrupted(block) {
            const HLT: u8 = 0xf4;
            unchecked.hot.fill(HLT);
        }
        self.code.insert(unchecked)?;
        let links = template.links.iter();
        self.links
            .extend(links.map(|link| Link::new(id, link.distance, link.kind)));
        self.stats.units += 1;
        self.by_width[mode.bits().ilog2() as usize - 4] += 1;
        self.stats.instructions += block.ops.len() as u64;
        self.stats.left_to_interpreter += u64::from(template.untranslated);
        self.stats.code_bytes += (hot + cold) as u64;
        self.units.push(Unit {
            block: Rc::clone(block),
            mode,
            is_unshared: policy.is_unshared,
            pages,
            moved_by: 0,
            incoming: SmallVec::new(),
            is_recent: true,
            wrong_targets: 0,
            heat: Vec::new(),
            is_relocatable: instance.is_relocatable,
            #[cfg(debug_assertions)]
            origin: Origin {
                profile: generated.profile,
                instance,
            },
        });
        let code = self.code.address(id);
        profiling::report(code, hot, block.linear());
        profiling::report(code + (at.cold - at.hot) as usize, cold, block.linear());
        if policy.is_unshared {
            block.set_unshared_unit(Some(id));
        } else {
            block.set_unit(mode, Some(id));
        }
        if block.page.can_move() {
            block.page.units().borrow_mut().push(id);
        }
        Ok(Some(id))
    }

    fn is_corrupted(&self, block: &Block) -> bool {
        cfg!(debug_assertions) && self.corrupted == Some(block.linear())
    }

    /// Leaves `block` to the interpreter, because of a bug in the code generator.
    #[cold]
    fn reject(&mut self, block: &Block, mode: Mode, violation: Violation) {
        block.is_rejected.set(true);
        self.rejected += 1;
        let (linear, bytes) = (block.linear(), block.bytes());
        let message = format!(
            "the translation of {bytes:02x?} at {linear:#x} in {mode:?} is rejected: {violation}"
        );
        // A guest that has found such a bug must not fill the host's log.
        if self.rejected.is_power_of_two() {
            log::error!("{message}. The code is interpreted; please report this bug");
        }
        if cfg!(any(debug_assertions, fuzzing)) && !self.is_corrupted(block) {
            panic!("{message}");
        }
    }
}
