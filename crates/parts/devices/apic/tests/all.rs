//! The integration tests. They form one binary, so that shared code is compiled once.

mod kvm_oracle;
mod state;
mod virtual_apic;
