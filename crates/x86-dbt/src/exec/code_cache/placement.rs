//! Installs a block's host code, which is loaded from the store, relocated from another address, or
//! generated.

use std::rc::Rc;

use smallvec::SmallVec;

use super::cache::Translator;
use super::links::Link;
use super::profiling;
#[cfg(debug_assertions)]
use super::relocation_check::Origin;
use super::unit::Unit;
use crate::check::Violation;
use crate::codegen::entry_check::with_entry_check;
use crate::codegen::lower::Lowering;
use crate::codegen::site::Site;
use crate::codegen::template::{Instance, Region, Template};
use crate::codegen::translation_key::{CachedTemplate, Profile, TranslationKey};
use crate::codegen::unit::{Mode, UnitId};
use crate::exec::block::Block;
use crate::memory::layout::UnitPages;
use crate::memory::pages::PAGE;
use crate::memory::ram::HostPage;
use crate::store::record::{self, Query};

/// Maximum number of links. Link indices are embedded in host code, so reaching this limit flushes
/// the code cache.
const LINKS_MAX: usize = 1 << 22;

impl Translator {
    pub(crate) fn translation_key(&self, mode: Mode, is_unshared: bool) -> TranslationKey {
        TranslationKey {
            mode,
            policy: self.policy(is_unshared),
            has_vex: self.has_vex,
            is_amd: self.is_amd,
        }
    }

    /// Like `translation_key`, but includes the block's pins if it has been promoted to the second
    /// tier.
    pub(super) fn key_for_block(
        &self,
        block: &Block,
        mode: Mode,
        is_unshared: bool,
    ) -> TranslationKey {
        let mut translation_key = self.translation_key(mode, is_unshared);
        translation_key.policy.hot_pins = self.hot_units.pins(block, mode).filter(|_| !is_unshared);
        translation_key
    }

    /// Installs host code for `block`. Returns `None` if the code cache is full or the code is
    /// rejected. The store is only used if the block's `page` is given.
    pub(crate) fn install_unit(
        &mut self,
        block: &Rc<Block>,
        (mode, is_unshared): (Mode, bool),
        pages: UnitPages,
        page: Option<HostPage>,
    ) -> Option<UnitId> {
        let translation_key = self.key_for_block(block, mode, is_unshared);
        // Second-tier code depends on this vCPU's profiling samples, so it bypasses the store.
        let page = page.filter(|_| translation_key.policy.hot_pins.is_none() && !block.is_trace);
        let profile = Profile {
            taken: block.taken(),
            trapping: block.trapping(),
            is_call_target: block.is_call_target() && !is_unshared,
        };
        let (offset, rip) = ((block.gpa() % PAGE) as u16, block.rip());
        let query = page.map(|page| Query {
            page,
            offset,
            rip,
            translation_key,
        });
        if let Some(stored) = query.and_then(|query| self.load(block, query, profile)) {
            // Compare only after the checker has accepted the code, since a record may be corrupt.
            let copy = cfg!(debug_assertions).then(|| stored.clone());
            match self.insert(block, stored, pages) {
                Ok(unit) => {
                    copy.inspect(|copy| self.assert_matches_fresh_translation(block, copy));
                    self.store.as_ref().inspect(|store| store.count_load());
                    return unit;
                }
                Err(violation) => log::debug!("a stored translation is rejected: {violation}"),
            }
        }
        let generated = self.copy_or_generate(block, translation_key, profile);
        if let Some((store, query)) = self.store.as_ref().zip(query) {
            let encode = |out: &mut _| record::encode(&block.ops.source(), &generated, out);
            store.file().add(query.key(), encode);
        }
        let installed = self.insert(block, generated, pages);
        installed
            .map_err(|violation| self.reject(block, mode, violation))
            .ok()?
    }

    /// Loads a translation from the store, if one matches the block's code exactly.
    fn load(
        &mut self,
        block: &Rc<Block>,
        query: Query,
        profile: Profile,
    ) -> Option<CachedTemplate> {
        if let Some((owner, loaded)) = self.loaded.take()
            && Rc::ptr_eq(&owner, block)
            && loaded.template.rip == query.rip
            && loaded.is_compatible(query.translation_key, profile)
        {
            return Some(loaded);
        }
        self.store
            .as_ref()?
            .file()
            .find(query.key(), &mut self.record, |record| {
                let (source, stored) = query.decode(record)?;
                (stored.is_compatible(query.translation_key, profile)
                    && source == block.ops.source())
                .then_some(stored)
            })
    }

    /// Reuses the translation of the same bytes at another address if possible, and generates new
    /// code otherwise.
    fn copy_or_generate(
        &self,
        block: &Block,
        translation_key: TranslationKey,
        profile: Profile,
    ) -> CachedTemplate {
        if let Some(mut copy) = block
            .relocatable()
            .filter(|it| it.is_compatible(translation_key, profile))
            .cloned()
            && copy.template.relocate(block.rip())
        {
            self.assert_matches_fresh_translation(block, &copy);
            return copy;
        }
        let template = self.generate(block, translation_key, profile);
        let generated = CachedTemplate {
            template,
            translation_key,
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
        translation_key: TranslationKey,
        profile: Profile,
    ) -> Template {
        let TranslationKey { mode, policy, .. } = translation_key;
        let guest = self.guest_code(block, mode, profile.taken);
        let lowered = Lowering::new(&guest, mode, UnitId(0), policy).run();
        let called = profile.is_call_target.then_some(mode);
        with_entry_check(lowered, called, block.second_page().is_some(), block.rip())
    }

    /// Asserts in debug builds that `reused` equals a fresh translation. A mismatch means that code
    /// generation depends on something that is missing from the `TranslationKey`.
    fn assert_matches_fresh_translation(&self, block: &Block, reused: &CachedTemplate) {
        debug_assert_eq!(
            reused.template,
            self.generate(block, reused.translation_key, reused.profile),
            "{:02x?}",
            block.bytes()
        );
    }

    fn can_move(&self, template: &Template) -> bool {
        // Coverage IDs are derived from linear addresses, so instrumented code cannot move.
        Region::of(template.rip) == Some(Region::Programs)
            && !template.is_fixed
            && !self.counts_edges
    }

    /// Instantiates the template, verifies the host code and registers it as a unit. Returns
    /// `Ok(None)` if the code cache is full.
    fn insert(
        &mut self,
        block: &Rc<Block>,
        generated: CachedTemplate,
        pages: UnitPages,
    ) -> Result<Option<UnitId>, Violation> {
        let (mut template, TranslationKey { mode, policy, .. }) =
            (generated.template, generated.translation_key);
        let (hot, cold) = template.lengths();
        let has_free_ids = self.units.len() < Site::UNITS_MAX
            && self.links.len() + template.links.len() <= LINKS_MAX;
        let Some(at) = self.code.room(hot, cold).filter(|_| has_free_ids) else {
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
        self.units_by_width[mode.bits().ilog2() as usize - 4] += 1;
        self.stats.instructions += block.ops.len() as u64;
        self.stats.left_to_interpreter += u64::from(template.untranslated);
        self.stats.code_bytes += (hot + cold) as u64;
        self.units.push(Unit {
            block: Rc::clone(block),
            mode,
            is_unshared: policy.is_unshared,
            pages,
            relocation_delta: 0,
            incoming: SmallVec::new(),
            is_recent: true,
            wrong_targets: 0,
            trap_streaks: Vec::new(),
            has_write_pins: !block.stores_beside_code(),
            stores_beside_code: 0,
            is_relocatable: instance.is_relocatable,
            #[cfg(debug_assertions)]
            origin: Origin {
                profile: generated.profile,
                instance,
            },
            #[cfg(debug_assertions)]
            relocations: 0,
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
        cfg!(debug_assertions) && self.address_to_corrupt == Some(block.linear())
    }

    /// Falls back to interpreting `block` after the checker has rejected its translation. This
    /// indicates a bug in the code generator.
    #[cold]
    fn reject(&mut self, block: &Block, mode: Mode, violation: Violation) {
        block.is_rejected.set(true);
        self.rejected += 1;
        let (linear, bytes) = (block.linear(), block.bytes());
        let message = format!(
            "the translation of {bytes:02x?} at {linear:#x} in {mode:?} is rejected: {violation}"
        );
        // Limit the rate, so that a guest cannot flood the host's log by triggering the bug
        // repeatedly.
        if self.rejected.is_power_of_two() {
            log::error!("{message}. The code is interpreted; please report this bug");
        }
        if cfg!(any(debug_assertions, fuzzing)) && !self.is_corrupted(block) {
            panic!("{message}");
        }
    }
}
