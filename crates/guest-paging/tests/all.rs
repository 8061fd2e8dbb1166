//! All tests in one program, so that shared code is compiled once.

mod arm;
mod composed;
mod direct;
mod kvm;
mod kvm_faults;
mod mappings;
mod merged;
mod model;
mod nested;
mod nested_model;
mod rights;
mod shadow;
mod shadow_allocations;
mod tlb;
mod two_stages;
mod vtd;
mod walk;

mod support {
    pub(crate) mod arena;
    pub(crate) mod guest;
    pub(crate) mod model;
    pub(crate) mod random;
    pub(crate) mod shadow_world;
    pub(crate) mod tables;
}
