//! Running the guest on shadow page tables.

use x86_dbt::guest_paging::shadow::Config;
use x86_dbt::internal::mmu::ShadowError;

use super::DbtEngine;

impl DbtEngine {
    /// Enables [shadow paging](x86_dbt::internal::mmu::Mmu::set_shadow_paging) with `config`. With
    /// `None`, the guest's page tables are used directly. This setting is not stored in snapshots,
    /// and restoring a snapshot does not change it.
    ///
    /// Call this after all other settings, because a later setting that conflicts with shadow
    /// paging panics. Recording, replay and replication also panic, since a restored guest may not
    /// repeat the saved run.
    ///
    /// # Errors
    ///
    /// Fails if the engine has several vCPUs, threads, native execution, SVM, VMX or [outside
    /// writes](Self::expect_outside_writes), or if `config` is out of range.
    pub fn set_shadow_paging(&mut self, config: Option<Config>) -> Result<(), ShadowError> {
        if config.is_some() {
            if self.direct.is_some() {
                return Err(ShadowError::Native);
            }
            // Drop the standby vCPUs, because shadow paging would treat them as additional
            // processors.
            self.ahead = None;
        }
        self.processors
            .bsp_mut()
            .mmu_mut()
            .set_shadow_paging(config)
    }

    /// Reapplies the shadow paging setting to the BSP, which may have been replaced.
    pub(super) fn reapply_shadow_paging(&mut self, config: Option<Config>) {
        if self.processors.bsp_mut().mmu().shadow_config() != config
            && let Err(error) = self.set_shadow_paging(config)
        {
            panic!("{error}");
        }
    }
}
