//! Builds all integration tests as one binary, so that shared code is compiled once.

mod address_space;
mod arm;
mod canonical;
mod composed;
mod direct;
#[cfg(target_arch = "x86_64")]
mod kvm;
#[cfg(target_arch = "x86_64")]
mod kvm_faults;
mod merged;
mod model;
mod nested;
mod nested_model;
mod rights;
mod shadow;
mod shadow_allocations;
mod shadow_checker;
mod shadow_events;
mod shadow_mutations;
mod stages;
mod tlb;
mod two_stages;
mod vtd;
mod walk;

mod support {
    #[cfg(target_arch = "x86_64")]
    pub(crate) mod guest;
    pub(crate) mod shadowed;
    pub(crate) mod tables;
}
