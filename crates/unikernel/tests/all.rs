//! Boots images that link this crate. Their sources are in `crates/unikernels/images`.

mod calls;
mod images;
mod random_numbers;
#[path = "../../unikernels/tests/without_lto.rs"]
mod without_lto;
mod without_pci;
