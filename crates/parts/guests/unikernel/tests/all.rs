//! Boots images that link this crate. Their sources are in `examples/unikernels/images`.

mod calls;
mod images;
mod random_numbers;
#[path = "../../../../../examples/unikernels/tests/without_lto.rs"]
mod without_lto;
mod without_pci;
